//! Projects of the kind that people publish, brought up, changed in ten ways each and brought up again: the same
//! containers are recreated as by docker compose. The projects are in `projects/`, each with its changes below it:
//!
//! ```text
//! #: text => its replacement :: what is recreated; again: what is only started again; more: new; fewer: gone
//! ```
//!
//! Changes add up. What docker compose 5.5 does otherwise stands behind `# docker compose:`.

use crate::Scenario;
use crate::programs::{DATABASE, PAGES, build, import};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use skep_conformance::Host;
use skep_conformance::client::{environment, success};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ("changed_projects_are_replaced_where_they_changed", some),
    ("twenty_projects_are_replaced_where_they_changed", others),
];

/// Tried in every run: shared namespaces, fixed addresses, links.
const FIRST: [&str; 3] = ["gateway", "broker", "workers"];

fn some(host: &mut Host) -> Result<()> {
    images(host, false)?;
    FIRST.iter().try_for_each(|name| project(host, &directory().join(name).with_extension("yaml")))
}

fn others(host: &mut Host) -> Result<()> {
    images(host, true)?;
    let mut files: Vec<PathBuf> = fs::read_dir(directory())?.map(|entry| Ok(entry?.path())).collect::<Result<_>>()?;
    files.sort();
    let is_other = |file: &&PathBuf| !FIRST.iter().any(|name| file.file_stem().is_some_and(|stem| stem == *name));
    files.iter().filter(is_other).try_for_each(|file| project(host, file))
}

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("projects")
}

fn images(host: &Host, all: bool) -> Result<()> {
    host.import_busybox()?;
    host.ok(&["tag", "busybox", "busybox:1"])?;
    import(host, "SKEP_TEST_REDIS_TAR", "redis")?;
    import(host, "SKEP_TEST_NGINX_TAR", "nginx-base")?;
    build(host, "nginx", PAGES)?;
    if all {
        import(host, "SKEP_TEST_PYTHON_TAR", "python")?;
        import(host, "SKEP_TEST_POSTGRESQL_TAR", "postgresql-base")?;
        build(host, "postgres", DATABASE)?;
    }
    host.ok(&["tag", "nginx", "nginx:2"]).map(drop)
}

/// One project from its first `up` to its `down`.
fn project(host: &Host, file: &Path) -> Result<()> {
    let name = file.file_stem().and_then(|stem| stem.to_str()).context("a file has a name")?;
    let whole = fs::read_to_string(file)?;
    let (text, changes) = whole.split_once("# changes\n").with_context(|| format!("{name} has no changes"))?;
    let mut text = text.to_owned();
    let directory = host.scratch().join("projects").join(name);
    for part in ["lists", "web"] {
        fs::create_dir_all(directory.join(part))?;
    }
    fs::write(directory.join("password"), "one")?;
    fs::write(directory.join("web/Dockerfile"), "FROM nginx\nRUN echo first > /pages/index.html\n")?;
    let compose = |args: &[&str]| {
        let mut command = Command::new(environment("SKEP_TEST_SKEP"));
        command.arg("compose").args(args).current_dir(&directory).stdin(Stdio::null());
        command.env("DOCKER_HOST", format!("unix://{}", host.socket()));
        success(&command.output()?).with_context(|| format!("{name}: skep compose {}", args.join(" ")))
    };
    let up = |text: &str| -> Result<Containers> {
        fs::write(directory.join("compose.yaml"), text)?;
        compose(&["up", "-d", "-y"])?;
        containers(host, name)
    };
    let mut before = up(&text)?;
    for line in changes.lines().filter_map(|line| line.strip_prefix("#: ")) {
        let (change, expected) = line.split_once(" :: ").with_context(|| format!("{name}: {line}"))?;
        let expected = expected.split(" # ").next().unwrap_or_default().trim();
        let (from, to) = change.split_once(" =>").with_context(|| format!("{name}: {line}"))?;
        let from = from.replace("\\n", "\n");
        let to = to.strip_prefix(' ').unwrap_or(to).replace("\\n", "\n");
        ensure!(text.contains(&from), "{name} has no {from}");
        text = text.replacen(&from, &to, 1);
        let after = up(&text).with_context(|| format!("after {change}"))?;
        let found = difference(&before, &after);
        ensure!(found == expected, "{name}: after {change}: {found} instead of {expected}");
        before = after;
    }
    compose(&["--profile", "*", "down", "-v", "-t", "1"])?;
    let left = host.ok(&["ps", "-aq"])?;
    ensure!(left.is_empty(), "{name}: left after down: {left}");
    Ok(())
}

/// Service and number.
type Key = (String, String);
/// Maps a service and number to the container's ID and last start time.
type Containers = BTreeMap<Key, (String, String)>;

fn containers(host: &Host, project: &str) -> Result<Containers> {
    let filter = format!("label=com.docker.compose.project={project}");
    let ids = host.ok(&["ps", "-aq", "--no-trunc", "--filter", &filter])?;
    let args: Vec<&str> = ["inspect"].into_iter().chain(ids.lines()).collect();
    let all: Value = serde_json::from_str(&host.ok(&args)?)?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let one = |container: &Value| {
        let label = |name: &str| text(&container["Config"]["Labels"][format!("com.docker.compose.{name}")]);
        let key = (label("service"), label("container-number"));
        (key, (text(&container["Id"]), text(&container["State"]["StartedAt"])))
    };
    Ok(all.as_array().into_iter().flatten().map(one).collect())
}

/// Describes which containers changed, such as `web db; again: cache`, or `-` if none did.
fn difference(before: &Containers, after: &Containers) -> String {
    let services = |of: &Containers, meant: &dyn Fn(&Key, &(String, String)) -> bool| {
        let found: BTreeSet<&str> =
            of.iter().filter(|(key, one)| meant(key, one)).map(|((service, _), _)| service.as_str()).collect();
        found.into_iter().collect::<Vec<_>>().join(" ")
    };
    let known = |key: &Key| before.get(key);
    let parts = [
        ("", services(after, &|key, one| known(key).is_some_and(|old| old.0 != one.0))),
        ("again: ", services(after, &|key, one| known(key).is_some_and(|old| old.0 == one.0 && old.1 != one.1))),
        ("more: ", services(after, &|key, _| known(key).is_none())),
        ("fewer: ", services(before, &|key, _| !after.contains_key(key))),
    ];
    let parts: Vec<String> = parts
        .into_iter()
        .filter(|(_, names)| !names.is_empty())
        .map(|(word, names)| format!("{word}{names}"))
        .collect();
    if parts.is_empty() { "-".to_owned() } else { parts.join("; ") }
}
