//! `compose up`, `create`, `scale` and `start`: create a project from its files and run it.

use super::observed_containers::ProjectContainer;
use super::reconcile::{ReconcileOptions, reconcile_project};
use super::start_order::{list_service_containers, start_services};
use super::{ProjectContext, attached_mode, container_plan, progress, stop_and_remove, wait_conditions, watch};
use crate::CommandResult;
use crate::flags::compose::{ComposeCreateFlags, ContainerCreationFlags, ScaleFlags, StartFlags, UpFlags};
use anyhow::anyhow;
use futures_util::future::try_join_all;
use skep_compose::{Dependency, DependsOnCondition};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

pub(super) async fn bring_up_project(context: &ProjectContext<'_>, flags: UpFlags) -> CommandResult {
    let begin = chrono::Utc::now();
    let options = ReconcileOptions {
        named: flags.services.clone(),
        no_deps: flags.no_deps,
        recreate_deps: flags.always_recreate_deps,
        renew_volumes: flags.renew_anon_volumes,
        timeout: flags.timeout,
        making: flags.making.clone(),
    };
    for key in flags.exit_code_from.iter().chain(&flags.attach).chain(&flags.no_attach) {
        if context.service(key).is_none() {
            return Err(anyhow!("no such service: {key}").into());
        }
    }
    if flags.watch && !context.services().iter().any(|service| !service.watch.is_empty()) {
        return Err(watch::no_watch_rules_error().into());
    }
    let chosen = reconcile_project(context, &options).await?;
    if flags.no_start || context.is_dry_run() {
        return Ok(());
    }
    if flags.wait || flags.detach {
        start_services(context, &chosen, !flags.no_deps).await?;
        return if flags.wait { wait_for_services(context, &chosen, flags.wait_timeout).await } else { Ok(()) };
    }
    let mut signals = attached_mode::StopSignals::catch()?;
    tokio::select! {
        started = start_services(context, &chosen, !flags.no_deps) => started?,
        () = signals.next() => {
            let containers = list_service_containers(context, &chosen).await?;
            // The daemon may be starting these, and then stops them afterwards.
            for one in containers.iter().filter(|one| !one.is_running()) {
                stop_and_remove::stop_container(context.client, &one.id, &one.name, flags.timeout).await?;
            }
            let ids = containers.into_iter().map(|one| one.id).collect();
            return attached_mode::stop_gracefully(context, flags.timeout, &ids, &mut signals).await;
        }
    }
    progress::end_live_display();
    let containers = list_service_containers(context, &chosen).await?;
    let shown = containers
        .iter()
        .filter(|one| should_show_container_logs(context, &flags, one))
        .map(|one| one.id.clone())
        .collect();
    let first_end = match (&flags.exit_code_from, flags.abort_on_container_failure) {
        (Some(_), _) => attached_mode::ContainerExitPolicy::StopsAll,
        (None, true) => attached_mode::ContainerExitPolicy::StopsAllIfItFailed,
        (None, false) if flags.abort_on_container_exit => attached_mode::ContainerExitPolicy::StopsAll,
        (None, false) => attached_mode::ContainerExitPolicy::IsSaid,
    };
    let follow = attached_mode::AttachedModeOptions {
        since: format!("{}.{:09}", begin.timestamp(), begin.timestamp_subsec_nanos()),
        timestamps: flags.timestamps,
        prefix: !flags.no_log_prefix,
        color: !flags.no_color,
        shown,
        first_end,
        exit_code_from: flags.exit_code_from.clone(),
        timeout: flags.timeout,
    };
    if !flags.watch {
        return attached_mode::stream_logs_until_exit(context, &containers, &follow, &mut signals).await;
    }
    let rules = watch::WatchOptions { services: flags.services, quiet: flags.making.quiet_build, prune: true };
    tokio::select! {
        ended = attached_mode::stream_logs_until_exit(context, &containers, &follow, &mut signals) => ended,
        ended = watch::watch_loop(context, &rules) => ended,
    }
}

/// Whether `up` shows a container's output, based on the named services, the attach flags and the service's `attach`
/// setting.
fn should_show_container_logs(context: &ProjectContext<'_>, flags: &UpFlags, one: &ProjectContainer) -> bool {
    let is_named = flags.services.is_empty() || flags.services.contains(&one.service) || flags.attach_dependencies;
    let is_wanted = if flags.attach.is_empty() { is_named } else { flags.attach.contains(&one.service) };
    is_wanted
        && !flags.no_attach.contains(&one.service)
        && context.service(&one.service).is_none_or(|service| service.attach)
}

async fn wait_for_services(
    context: &ProjectContext<'_>,
    chosen: &BTreeSet<String>,
    seconds: Option<u64>,
) -> CommandResult {
    let until = seconds.map(|seconds| Instant::now() + Duration::from_secs(seconds));
    let containers = list_service_containers(context, chosen).await?;
    let all = containers.iter().map(|one| {
        wait_conditions::wait_for_container(context.client, one, choose_container_wait_condition(context, one), until)
    });
    try_join_all(all).await.map(drop)
}

/// Returns the state that `up --wait` waits for in a container. Normally the container must be running, and healthy if
/// it has a health check. If another service depends on it with `service_completed_successfully`, it must exit
/// successfully instead.
fn choose_container_wait_condition(
    context: &ProjectContext<'_>,
    one: &ProjectContainer,
) -> wait_conditions::AwaitedContainerState {
    let ends = |dependency: &Dependency| {
        dependency.service == one.service && dependency.condition == DependsOnCondition::Completed
    };
    let awaited = context.services().iter().any(|service| service.depends_on.iter().any(ends));
    if awaited {
        wait_conditions::AwaitedContainerState::Completed
    } else {
        wait_conditions::AwaitedContainerState::Ready
    }
}

pub(super) async fn create_containers(context: &ProjectContext<'_>, flags: ComposeCreateFlags) -> CommandResult {
    let options = ReconcileOptions { named: flags.services, making: flags.making, ..ReconcileOptions::default() };
    reconcile_project(context, &options).await.map(drop)
}

pub(super) async fn scale_services(context: &ProjectContext<'_>, flags: ScaleFlags) -> CommandResult {
    let named: Vec<String> = container_plan::parse_scale_flags(&flags.numbers)?.into_keys().collect();
    let making = ContainerCreationFlags { scale: flags.numbers, ..ContainerCreationFlags::default() };
    let options = ReconcileOptions { named, no_deps: flags.no_deps, making, ..ReconcileOptions::default() };
    let chosen = reconcile_project(context, &options).await?;
    if context.is_dry_run() {
        return Ok(());
    }
    start_services(context, &chosen, !flags.no_deps).await
}

/// `compose start`: starts existing containers that are not running.
pub(super) async fn start_containers(context: &ProjectContext<'_>, flags: &StartFlags) -> CommandResult {
    let containers = context.selected_containers(&flags.services).await?;
    let without = flags.services.iter().find(|name| !containers.iter().any(|one| one.service == **name));
    if let Some(name) = without {
        return Err(anyhow!("service \"{name}\" has no container to start").into());
    }
    if containers.is_empty() {
        return Err(anyhow!("the project has no container to start: run 'compose up' first").into());
    }
    let keys: BTreeSet<String> = containers.iter().map(|one| one.service.clone()).collect();
    start_services(context, &keys, true).await?;
    if flags.wait && !context.is_dry_run() {
        return wait_for_services(context, &keys, flags.wait_timeout).await;
    }
    Ok(())
}
