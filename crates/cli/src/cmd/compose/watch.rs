//! `compose watch`: watches source files, and syncs, restarts or rebuilds services when they change.

use super::dependency_order::{self, check_services_supported};
use super::file_watcher::FileWatcher;
use super::known_files::{Changes, KnownFiles};
use super::observed_containers::ProjectContainer;
use super::progress::print_message;
use super::reconcile::{ReconcileOptions, reconcile_project};
use super::watch_rules::{self, ActionsForChangedFiles, ParsedWatchRule};
use super::{ProjectContext, hooks, lifecycle, start_order};
use crate::client::{RequestPayload, encode_path_segment};
use crate::flags::compose::{ContainerCreationFlags, RestartFlags, WatchFlags};
use crate::table_cell::format_cell;
use crate::tar_packer::TarSource;
use crate::{CommandError, CommandResult};
use anyhow::{Context as _, anyhow};
use hyper::Method;
use skep_compose::{LifecycleHook, LocalService};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Keeps a command below the kernel's limit for arguments, even with paths of the maximum length.
const PATHS_PER_COMMAND: usize = 400;

/// Options for `compose watch`.
pub(super) struct WatchOptions {
    /// The services to watch. Empty means all services that have watch rules.
    pub(super) services: Vec<String>,
    /// Whether to suppress build output.
    pub(super) quiet: bool,
    /// Whether to remove images left dangling by a rebuild.
    pub(super) prune: bool,
}

pub(super) async fn watch_project(context: &ProjectContext<'_>, flags: &WatchFlags) -> CommandResult {
    let rules = WatchOptions { services: flags.services.clone(), quiet: flags.quiet, prune: flags.prune };
    let services = watched_services(context, &rules.services)?;
    check_services_supported(&services)?;
    if !flags.no_up {
        let making =
            ContainerCreationFlags { build: true, quiet_build: flags.quiet, ..ContainerCreationFlags::default() };
        let options = ReconcileOptions { named: flags.services.clone(), making, ..ReconcileOptions::default() };
        let chosen = reconcile_project(context, &options).await?;
        start_order::start_services(context, &chosen, true).await?;
    }
    super::progress::end_live_display();
    watch_loop(context, &rules).await
}

/// Returns the error to report when none of the selected services has `develop.watch` rules.
pub(super) fn no_watch_rules_error() -> anyhow::Error {
    anyhow!("none of the selected services is configured for watch: give one a 'develop' section with 'watch'")
}

fn watched_services<'a>(context: &'a ProjectContext<'_>, named: &[String]) -> anyhow::Result<Vec<&'a LocalService>> {
    let chosen = dependency_order::select_services(context.services(), named, false)?;
    let services = context.services().iter().filter(|one| chosen.contains(&one.key) && !one.watch.is_empty());
    let services: Vec<&LocalService> = services.collect();
    if services.is_empty() { Err(no_watch_rules_error()) } else { Ok(services) }
}

/// Watches files and handles changes until interrupted. A failure to handle a change only prints a warning, since the
/// next change may fix it.
///
/// # Errors
/// The files cannot be watched.
pub(super) async fn watch_loop(context: &ProjectContext<'_>, flags: &WatchOptions) -> CommandResult {
    let mut rules = Vec::new();
    for service in watched_services(context, &flags.services)? {
        rules.extend(watch_rules::parse_rules(service, &read_dockerignore(service)?)?);
    }
    let roots: BTreeSet<PathBuf> = rules.iter().map(|rule| rule.watch.path.clone()).collect();
    let mut known = KnownFiles::scan(&roots);
    let mut watcher = FileWatcher::start(roots)?;
    print_message("Watch enabled");
    let first = rules.iter().filter(|rule| rule.watch.initial_sync).map(|rule| rule.watch.path.clone()).collect();
    handle_file_changes(context, flags, &rules, &known.update(&first)).await;
    while let Some(changed) = watcher.next_batch().await {
        handle_file_changes(context, flags, &rules, &known.update(&changed)).await;
    }
    Ok(())
}

/// Reads the `.dockerignore` of a service's build context. Empty if there is none.
fn read_dockerignore(service: &LocalService) -> anyhow::Result<String> {
    let Some(build) = service.build.as_ref().filter(|build| !build.is_remote) else { return Ok(String::new()) };
    let path = Path::new(&build.context).join(".dockerignore");
    match std::fs::read(&path) {
        Ok(text) => Ok(String::from_utf8_lossy(&text).into_owned()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(String::new()),
        Err(error) => Err(error).with_context(|| path.display().to_string()),
    }
}

async fn handle_file_changes(
    context: &ProjectContext<'_>,
    flags: &WatchOptions,
    rules: &[ParsedWatchRule],
    changes: &Changes,
) {
    for (service, work) in watch_rules::actions_for_changes(rules, &changes.paths) {
        if let Err(failure) = apply_watch_actions(context, flags, &service, &work, changes).await {
            print_message(&format!("WARNING: watch: service {service}: {failure}"));
        }
        super::progress::end_live_display();
    }
}

async fn apply_watch_actions(
    context: &ProjectContext<'_>,
    flags: &WatchOptions,
    service: &str,
    work: &ActionsForChangedFiles,
    changes: &Changes,
) -> CommandResult {
    if work.rebuild {
        print_message(&format!("Rebuilding service \"{service}\" after changes were detected..."));
        return rebuild_service(context, flags, service).await;
    }
    let mut containers = context.selected_containers(&[service.to_owned()]).await?;
    containers.retain(ProjectContainer::is_running);
    if !work.sync.is_empty() {
        print_message(&format!("Syncing service \"{service}\" after {} changes were detected", work.sync.len()));
        for one in &containers {
            sync_files(context, one, work, changes).await?;
        }
    }
    for hook in &work.exec {
        for one in &containers {
            hooks::run_hook(context.client, &one.id, &one.name, hook).await?;
        }
    }
    if work.restart {
        let restart = RestartFlags { no_deps: true, timeout: None, services: vec![service.to_owned()] };
        lifecycle::restart_services(context, &restart).await?;
        print_message(&format!("service \"{service}\" restarted"));
    }
    Ok(())
}

/// Copies changed files into a container, and removes deleted files from it.
async fn sync_files(
    context: &ProjectContext<'_>,
    one: &ProjectContainer,
    work: &ActionsForChangedFiles,
    changes: &Changes,
) -> CommandResult {
    // A directory is listed only if it has replaced a file.
    let is_file = |path: &Path| path.symlink_metadata().is_ok_and(|found| !found.is_dir());
    let (present, gone): (Vec<_>, Vec<_>) = work.sync.iter().partition(|(path, _)| is_file(path));
    let (directories, files): (Vec<_>, Vec<_>) =
        gone.into_iter().rev().partition(|(path, _)| changes.removed_directories.contains(*path));
    // Nothing is removed recursively, because a directory may also hold a volume, or what the container has written.
    for (program, entries) in [(&["rm", "-f"][..], files), (&["rmdir"], directories)] {
        if let Err(failure) = run_on_paths(context, one, program, &entries).await {
            print_message(&format!("WARNING: watch: {} keeps some of the removed paths: {failure}", one.name));
        }
    }
    let mut packs = present.into_iter().map(|(source, place)| TarSource {
        source: source.clone(),
        name: Some(place.trim_start_matches('/').into()),
        ..TarSource::default()
    });
    let Some(first) = packs.next() else { return Ok(()) };
    let (reader, packing) = TarSource { also: packs.collect(), ..first }.start_packing();
    let payload = RequestPayload::Stream { reader: Box::new(reader), content_type: "application/x-tar" };
    let path = format!("/containers/{}/archive?path=%2F", encode_path_segment(&one.id));
    packing.replace_error_if_packing_failed(context.client.send(Method::PUT, &path, &[], payload).await).map(drop)
}

/// Runs `program` as root, with the container paths of `entries` as its arguments.
async fn run_on_paths(
    context: &ProjectContext<'_>,
    one: &ProjectContainer,
    program: &[&str],
    entries: &[(&PathBuf, &String)],
) -> CommandResult {
    for some in entries.chunks(PATHS_PER_COMMAND) {
        let places = some.iter().map(|(_, place)| place.as_str());
        let command = program.iter().copied().chain(["--"]).chain(places).map(str::to_owned).collect();
        let hook = LifecycleHook { command, user: "0".into(), ..LifecycleHook::default() };
        hooks::run_hook(context.client, &one.id, &one.name, &hook).await?;
    }
    Ok(())
}

async fn rebuild_service(context: &ProjectContext<'_>, flags: &WatchOptions, service: &str) -> CommandResult {
    let before = context.selected_containers(&[service.to_owned()]).await?;
    let making = ContainerCreationFlags { build: true, quiet_build: flags.quiet, ..ContainerCreationFlags::default() };
    let options =
        ReconcileOptions { named: vec![service.to_owned()], no_deps: true, making, ..ReconcileOptions::default() };
    let chosen = reconcile_project(context, &options).await?;
    start_order::start_services(context, &chosen, false).await?;
    print_message(&format!("service \"{service}\" successfully built"));
    let images: BTreeSet<String> = before.into_iter().map(|one| one.image_id).filter(|_| flags.prune).collect();
    for id in images {
        let image = match context.client.get(&format!("/images/{}/json", encode_path_segment(&id))).await {
            Err(CommandError::Api(error)) if error.status == 404 => continue,
            other => other?,
        };
        if image["RepoTags"].as_array().into_iter().flatten().map(format_cell).next().is_some() {
            continue;
        }
        match context.client.delete(&format!("/images/{}", encode_path_segment(&id))).await {
            // The image is still in use or already removed.
            Err(CommandError::Api(error)) if matches!(error.status, 404 | 409) => {}
            other => {
                other?;
            }
        }
    }
    Ok(())
}
