//! `compose build`: builds the images of services that have a `build` section.

use super::build_and_push::{push_service_image, run_build_or_push};
use super::progress::{self, print_message};
use super::{ProjectContext, bake_file, dependency_order};
use crate::flags::compose::ComposeBuildFlags;
use crate::output::StdoutRedirectGuard;
use crate::{Client, CommandError, CommandResult};
use anyhow::{Context as _, anyhow};
use skep_compose::{BuildSpec, LocalService};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

pub(super) async fn build_service_images(context: &ProjectContext<'_>, flags: &ComposeBuildFlags) -> CommandResult {
    let files = context.compose_files()?;
    let chosen = dependency_order::select_services(&files.local.services, &flags.services, flags.with_dependencies)?;
    let buildable = |service: &&LocalService| chosen.contains(&service.key) && service.build.is_some();
    let services: Vec<&LocalService> = context.services().iter().filter(buildable).collect();
    if services.is_empty() {
        print_message("No services to build");
    }
    dependency_order::check_services_supported(&services)?;
    if flags.print {
        println!("{}", serde_json::to_string_pretty(&bake_file::services_to_bake_file(&services))?);
        return Ok(());
    }
    if context.is_dry_run() {
        services.iter().for_each(|service| progress::report_status("Image", &service.image, "Build"));
        return Ok(());
    }
    if !matches!(flags.sbom.as_str(), "" | "false") {
        print_message("WARNING: --sbom is not supported: the image gets no list of its packages");
    }
    let mut builds = ServiceImageBuilder::new(context, flags);
    for service in &services {
        builds.build_with_dependencies(service).await?;
    }
    if flags.push {
        for service in services {
            push_service_image(context.client, service, flags.quiet).await?;
        }
    }
    Ok(())
}

/// Tracks the builds of one command, so that each image is built only once even if other images depend on it.
pub(super) struct ServiceImageBuilder<'a> {
    context: &'a ProjectContext<'a>,
    flags: &'a ComposeBuildFlags,
    built: BTreeSet<&'a str>,
}

impl<'a> ServiceImageBuilder<'a> {
    pub(super) fn new(context: &'a ProjectContext<'a>, flags: &'a ComposeBuildFlags) -> Self {
        Self { context, flags, built: BTreeSet::new() }
    }

    /// Builds a service's image, after the images of the services in its `additional_contexts`.
    pub(super) async fn build_with_dependencies(&mut self, service: &LocalService) -> CommandResult {
        let services = self.context.services();
        for one in resolve_build_order(services, &service.key, &mut Vec::new())? {
            if self.built.insert(&one.key) {
                let variables = self.context.compose_files()?.project.environment();
                let inputs = BuildInputs { client: self.context.client, services, variables, flags: self.flags };
                build_service_image(&inputs, one, &[]).await?;
            }
        }
        Ok(())
    }
}

/// Returns the services to build for the service `key`, in build order: the services whose images its build uses, then
/// `key` itself. `asking` holds the services on the current recursion path, to detect cycles.
pub(crate) fn resolve_build_order<'a>(
    services: &'a [LocalService],
    key: &str,
    asking: &mut Vec<String>,
) -> anyhow::Result<Vec<&'a LocalService>> {
    let asker = asking.last().cloned().unwrap_or_default();
    let Some(service) = services.iter().find(|service| service.key == key) else {
        return Err(anyhow!("service {asker}: additional_contexts names service {key}, which is not there"));
    };
    if asking.iter().any(|other| other == key) {
        return Err(anyhow!(
            "service {asker} and service {key} are built from each other: {} -> {key}",
            asking.join(" -> ")
        ));
    }
    asking.push(key.to_owned());
    let mut order: Vec<&LocalService> = Vec::new();
    for (_, base) in service.build.iter().flat_map(|build| &build.from_services) {
        order.extend(resolve_build_order(services, base, asking)?);
    }
    asking.pop();
    order.push(service);
    Ok(order)
}

/// What the builds of one project have in common.
pub(crate) struct BuildInputs<'a> {
    pub(crate) client: &'a Client,
    /// The services whose images a build may use.
    pub(crate) services: &'a [LocalService],
    /// The project's environment, for build secrets.
    pub(crate) variables: &'a BTreeMap<String, String>,
    pub(crate) flags: &'a ComposeBuildFlags,
}

/// Builds the image of one service. `more_flags` are passed to `skep build`.
pub(crate) async fn build_service_image(
    inputs: &BuildInputs<'_>,
    service: &LocalService,
    more_flags: &[String],
) -> CommandResult {
    let BuildInputs { client, services, variables, flags } = *inputs;
    let Some(spec) = &service.build else { return Ok(()) };
    if spec.is_remote && spec.inline.is_some() {
        let text = "dockerfile_inline needs a directory as its context, not a URL";
        return Err(anyhow!("service {}: {text}", service.key).into());
    }
    let inline = spec.inline.as_deref().map(write_temp_file).transpose()?;
    let (secrets, _files) = prepare_secret_args(&spec.secrets, variables)?;
    let mut words = build_command_args(spec, flags);
    words.extend(secrets.iter().map(|secret| format!("--secret={secret}")));
    words.extend_from_slice(more_flags);
    if let Some(file) = &inline {
        words.push(format!("--file={}", file.path().display()));
    } else if !spec.dockerfile.is_empty() {
        words.push(format!("--file={}", spec.dockerfile));
    }
    for (name, base) in &spec.from_services {
        let image = services.iter().find(|service| service.key == *base).map_or(base, |service| &service.image);
        // By its id, so that `--pull` does not look for it in a registry.
        let built = client.get(&format!("/images/{image}/json")).await.ok().filter(|_| spec.pull || flags.pull);
        let image = built.as_ref().and_then(|built| built["Id"].as_str()).unwrap_or(image);
        words.push(format!("--build-context={name}=docker-image://{image}"));
    }
    words.push(spec.context.clone());
    for source in spec.cache_from.iter().filter(|source| !is_image_cache_source(source)) {
        print_message(&format!(
            "WARNING: service {}: cache_from {source} is passed over: only images are used",
            service.key
        ));
    }
    if !spec.cache_to.is_empty() {
        print_message(&format!(
            "WARNING: service {}: cache_to is passed over: the daemon keeps its cache itself",
            service.key
        ));
    }
    progress::end_live_display_and_report("Image", &service.image, "Building");
    // Keep build output off stdout, where callers expect only the output of the service's command.
    let diverted = match (flags.check, flags.quiet) {
        (true, _) => None,
        (false, true) => Some(StdoutRedirectGuard::discard_output()),
        (false, false) => Some(StdoutRedirectGuard::to_stderr()),
    };
    let built = run_build_or_push(client, words).await;
    drop(diverted);
    built.map_err(|failure| match failure {
        CommandError::Code(code) => CommandError::Code(code),
        other => CommandError::Other(anyhow!("service {}: {other}", service.key)),
    })?;
    progress::report_status("Image", &service.image, if flags.check { "Checked" } else { "Built" });
    Ok(())
}

/// Whether a `cache_from` source is an image: `NAME` or `type=registry,ref=NAME`.
fn is_image_cache_source(source: &str) -> bool {
    !source.contains('=') || source.split(',').any(|pair| pair == "type=registry")
}

/// Converts build secrets to `skep build --secret` values.
///
/// If a secret comes from a variable that is set only in an env file, its value is passed through a temporary file.
/// These files are returned too, and the caller must keep them until the build ends.
fn prepare_secret_args(
    given: &[String],
    variables: &BTreeMap<String, String>,
) -> anyhow::Result<(Vec<String>, Vec<tempfile::NamedTempFile>)> {
    let mut words = Vec::new();
    let mut files = Vec::new();
    for secret in given {
        let variable = secret.split(',').find_map(|pair| pair.strip_prefix("env="));
        let value = variable.filter(|name| std::env::var_os(name).is_none()).and_then(|name| variables.get(name));
        let (Some(name), Some(value)) = (variable, value) else {
            words.push(secret.clone());
            continue;
        };
        let file = write_temp_file(value)?;
        words.push(secret.replace(&format!("env={name}"), &format!("src={}", file.path().display())));
        files.push(file);
    }
    Ok((words, files))
}

/// Returns the `skep build` command line, without the secrets, the Dockerfile and the context.
fn build_command_args(spec: &BuildSpec, flags: &ComposeBuildFlags) -> Vec<String> {
    let mut words: Vec<String> = vec!["skep".into(), "build".into()];
    let mut add = |flag: &str, values: &[String]| {
        for value in values.iter().filter(|value| !value.is_empty()) {
            words.extend([format!("--{flag}={value}")]);
        }
    };
    add("tag", &spec.tags);
    // If a build argument is given twice, the later value wins.
    add("build-arg", &spec.arguments);
    add("build-arg", &flags.build_arg);
    add("build-context", &spec.named_contexts);
    add("label", &spec.labels);
    add("target", std::slice::from_ref(&spec.target));
    add("network", std::slice::from_ref(&spec.network));
    add("add-host", &spec.extra_hosts);
    add("platform", std::slice::from_ref(&spec.platform));
    add("shm-size", &spec.shm_bytes.map(|bytes| bytes.to_string()).into_iter().collect::<Vec<_>>());
    add("ulimit", &spec.ulimits);
    add(
        "cache-from",
        &spec.cache_from.iter().filter(|source| is_image_cache_source(source)).cloned().collect::<Vec<_>>(),
    );
    add("ssh", if flags.ssh.is_empty() { &spec.ssh } else { &flags.ssh });
    add("memory", flags.memory.as_slice());
    add("progress", std::slice::from_ref(&flags.progress));
    // The cache cannot be disabled for single stages, so disable it for all.
    let no_cache = spec.no_cache || flags.no_cache || !spec.no_cache_filter.is_empty();
    for (flag, on) in [
        ("--no-cache", no_cache),
        ("--pull", spec.pull || flags.pull),
        ("--quiet", flags.quiet),
        ("--check", flags.check),
    ] {
        if on {
            words.push(flag.into());
        }
    }
    words
}

/// Writes `text` to a temporary file that only its owner can read. The file is removed on drop.
fn write_temp_file(text: &str) -> anyhow::Result<tempfile::NamedTempFile> {
    let mut file =
        tempfile::Builder::new().prefix("skep-build-").tempfile().context("a temporary file for the build")?;
    file.write_all(text.as_bytes()).with_context(|| file.path().display().to_string())?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::SkepCli;

    #[test]
    fn a_build_becomes_a_command_line() {
        let spec = BuildSpec {
            tags: vec!["shop-web".into()],
            arguments: vec!["A=b c".into()],
            target: "last".into(),
            no_cache_filter: vec!["last".into()],
            cache_from: vec!["shop-web:old".into(), "type=local,src=/cache".into()],
            ssh: vec!["default".into()],
            ulimits: vec!["nofile=1024".into()],
            ..BuildSpec::default()
        };
        let flags = ComposeBuildFlags { build_arg: vec!["A=d".into()], ..ComposeBuildFlags::default() };
        let found = build_command_args(&spec, &flags);
        let expect = [
            "skep",
            "build",
            "--tag=shop-web",
            "--build-arg=A=b c",
            "--build-arg=A=d",
            "--target=last",
            "--ulimit=nofile=1024",
            "--cache-from=shop-web:old",
            "--ssh=default",
            "--no-cache",
        ];
        assert_eq!(found, expect);
        let parsed = SkepCli::parse_command_line(found.iter().map(String::as_str).chain(["."])).unwrap();
        assert!(matches!(parsed.verb, crate::flags::TopLevelCommand::Build(_)));
    }

    #[test]
    fn a_secret_of_a_file_of_variables_becomes_a_file() {
        let variables = BTreeMap::from([("ONLY_IN_DOTENV".to_owned(), "hidden".to_owned())]);
        let given = ["id=a,env=ONLY_IN_DOTENV".to_owned(), "id=b,src=/x".to_owned()];
        let (words, files) = prepare_secret_args(&given, &variables).unwrap();
        assert_eq!(words, [format!("id=a,src={}", files[0].path().display()), "id=b,src=/x".into()]);
        assert_eq!(std::fs::read_to_string(files[0].path()).unwrap(), "hidden");
    }

    #[test]
    fn what_an_image_is_made_from_comes_first() {
        let service = |key: &str, bases: &[&str]| {
            let from_services = bases.iter().map(|base| ("base".to_owned(), (*base).to_owned())).collect();
            let build = Some(BuildSpec { from_services, ..BuildSpec::default() });
            LocalService { key: key.into(), build, ..LocalService::default() }
        };
        let check = |services: &[LocalService], expect: Result<&[&str], &str>| {
            let found = resolve_build_order(services, "a", &mut Vec::new());
            let found = found.map(|order| order.into_iter().map(|one| one.key.as_str()).collect::<Vec<_>>());
            match (found, expect) {
                (Ok(found), Ok(expect)) => assert_eq!(found, expect),
                (Err(error), Err(expect)) => assert!(error.to_string().contains(expect), "{error}"),
                other => panic!("{other:?}"),
            }
        };
        check(&[service("a", &["b"]), service("b", &["c"]), service("c", &[])], Ok(&["c", "b", "a"]));
        check(&[service("a", &["b"])], Err("service a: additional_contexts names service b"));
        check(&[service("a", &["b"]), service("b", &["a"])], Err("from each other: a -> b -> a"));
    }
}
