//! Tests how often a persistent fault is retried and logged.

use crate::Scenario;
use crate::swarm::{all_ready, create, formed, leader};
use anyhow::{Context, Result, ensure};
use skep_conformance::{Lab, Node, Options, client, wait};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "an_unreachable_manager_is_logged_once",
        options: || Options::for_test(3),
        run: an_unreachable_manager_is_logged_once,
        every_client: false,
    },
    Scenario {
        name: "what_cannot_be_prepared_is_tried_once_a_delay",
        options: || Options::for_test(1),
        run: what_cannot_be_prepared_is_tried_once_a_delay,
        every_client: false,
    },
];

/// How long the log is watched while nothing changes.
const LOG_WATCHED: Duration = Duration::from_secs(15);
/// Number of unrelated log lines allowed while watching.
const LINES_MAX: usize = 10;

/// A wrapper script that runs the daemon without `--debug`, as users do.
const WITHOUT_DEBUG: &str =
    "#!/bin/sh\nfor word; do shift; [ \"$word\" = --debug ] || set -- \"$@\" \"$word\"; done\nexec ";

fn lines(node: &Node) -> Result<Vec<String>> {
    Ok(std::fs::read_to_string(node.log_path())?.lines().map(str::to_owned).collect())
}

/// Waits for a line with all of `words` after the first `seen` ones.
fn line_with(node: &Node, seen: usize, words: &[&str]) -> Result<()> {
    wait::until(&format!("a line with {words:?}"), || {
        let found = lines(node)?.into_iter().skip(seen).any(|line| words.iter().all(|word| line.contains(word)));
        ensure!(found, "none in the log of {}", node.name());
        Ok(())
    })
}

fn an_unreachable_manager_is_logged_once(lab: &mut Lab) -> Result<()> {
    let program = client::environment("SKEP_TEST_SKEP");
    for node in lab.nodes() {
        let quiet = node.scratch().join("quiet");
        std::fs::write(&quiet, format!("{WITHOUT_DEBUG}{} \"$@\"\n", program.display()))?;
        std::fs::set_permissions(&quiet, std::fs::Permissions::from_mode(0o755))?;
        node.stop_daemon()?;
        node.set_program(&quiet);
        node.start_daemon()?;
    }
    formed(lab, 3)?;
    let leading = leader(lab, lab.node(1))?;
    let off = lab.nodes().iter().find(|node| node.number() != leading.number()).context("another manager")?;
    let before = lines(leading)?.len();
    off.stop_daemon()?;
    let address = format!("{}:2377", off.address());
    line_with(leading, before, &["a manager cannot be reached", off.name(), &address])?;
    let told = lines(leading)?.len();
    std::thread::sleep(LOG_WATCHED);
    let new: Vec<String> = lines(leading)?.split_off(told);
    ensure!(new.len() <= LINES_MAX, "{} lines in {LOG_WATCHED:?}:\n{}", new.len(), new.join("\n"));
    off.start_daemon()?;
    line_with(leading, told, &["a manager can be reached again", off.name()])?;
    all_ready(lab, 3)
}

const DELAY: Duration = Duration::from_secs(2);
const ATTEMPTS_WATCHED: Duration = Duration::from_secs(9);

/// Adds the IDs of all current tasks to `seen`, by service.
fn note_tasks(node: &Node, seen: &mut BTreeMap<String, BTreeSet<String>>) -> Result<()> {
    let list = node.get("/tasks")?;
    for task in list.as_array().context("a list of tasks")? {
        let text = |key: &str| task[key].as_str().unwrap_or_default().to_owned();
        seen.entry(text("ServiceID")).or_default().insert(text("ID"));
    }
    Ok(())
}

fn what_cannot_be_prepared_is_tried_once_a_delay(lab: &mut Lab) -> Result<()> {
    formed(lab, 1)?;
    let node = lab.node(1);
    let delay = format!("{}s", DELAY.as_secs());
    let broken = ["--restart-delay", &delay, "--mount", "type=bind,src=/no/such/folder,dst=/d"];
    let mut names = BTreeMap::new();
    for mode in ["replicated", "global", "replicated-job", "global-job"] {
        for limit in [&[][..], &["--restart-max-attempts", "100"]] {
            let name = format!("{mode}-{}", limit.len());
            let args = [&broken[..], &["--mode", mode], limit, &["busybox", "sleep", "100"]].concat();
            let created = Instant::now();
            names.insert(create(node, &name, &args)?.lines().next().unwrap_or_default().to_owned(), (name, created));
        }
    }
    let mut seen = BTreeMap::new();
    let begin = Instant::now();
    while begin.elapsed() < ATTEMPTS_WATCHED {
        note_tasks(node, &mut seen)?;
        std::thread::sleep(wait::POLL);
    }
    let delays_since = |start: Instant| usize::try_from(start.elapsed().as_secs() / DELAY.as_secs());
    let watched = delays_since(begin)?;
    for (id, (name, created)) in names {
        let made = seen.get(&id).map_or(0, BTreeSet::len);
        // The first one, the one that is made at once, and one at the end of each delay. The task history also has those
        // from the time in which the other services were created.
        let delays = delays_since(created)?;
        ensure!((watched..=delays + 3).contains(&made), "{name}: {made} tasks in {delays} delays");
    }
    Ok(())
}
