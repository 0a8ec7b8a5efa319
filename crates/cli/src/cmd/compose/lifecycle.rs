//! Compose subcommands that change the state of existing containers.

use super::observed_containers::ProjectContainer;
use super::progress::{self, print_message, report_status};
use super::shutdown::{stop_and_remove, stop_containers};
use super::{ProjectContext, dependency_order, down, hooks, stop_and_remove, stop_timeout_query};
use crate::client::build_query_string;
use crate::cmd::ask_confirmation;
use crate::flags::compose::{DownFlags, KillFlags, RestartFlags, RmFlags, StopFlags, WaitFlags};
use crate::{CommandError, CommandResult};
use anyhow::anyhow;
use futures_util::future::{select_all, try_join_all};
use serde_json::Value;
use skep_api_types::container::WaitResponse;
use std::collections::BTreeSet;

pub(super) async fn stop_services(context: &ProjectContext<'_>, flags: &StopFlags) -> CommandResult {
    let containers = context.selected_containers(&flags.services).await?;
    stop_containers(context, &containers, flags.timeout).await
}

pub(super) async fn restart_services(context: &ProjectContext<'_>, flags: &RestartFlags) -> CommandResult {
    let mut named = flags.services.clone();
    if !named.is_empty() && !flags.no_deps {
        // Dependents with `restart: true` are restarted as well.
        let follows = |key: &str| {
            let all = context.services().iter();
            let dependents = all
                .filter(|one| one.depends_on.iter().any(|dependency| dependency.restart && dependency.service == key));
            dependents.map(|one| one.key.clone()).collect::<Vec<_>>()
        };
        let more: BTreeSet<String> = named.iter().flat_map(|key| follows(key)).collect();
        named.extend(more.into_iter().filter(|key| !flags.services.contains(key)));
    }
    let containers = context.selected_containers(&named).await?;
    let mut waves = dependency_order::group_in_stop_order(
        &dependency_order::build_dependency_graph(context, &containers),
        &containers,
    );
    waves.reverse();
    for wave in waves {
        try_join_all(wave.into_iter().map(|one| async move {
            report_status("Container", &one.name, "Restarting");
            if one.is_running() {
                hooks::run_pre_stop_hooks(context, &one.service, &one.id, &one.name).await?;
            }
            let path = format!("/containers/{}/restart{}", one.id, stop_timeout_query(flags.timeout));
            context.client.post(&path, Value::Null).await?;
            if !context.is_dry_run() {
                hooks::run_post_start_hooks(context, one).await?;
            }
            report_status("Container", &one.name, "Started");
            Ok::<(), CommandError>(())
        }))
        .await?;
    }
    Ok(())
}

pub(super) async fn kill_services(context: &ProjectContext<'_>, flags: &KillFlags) -> CommandResult {
    let mut containers = context.selected_containers(&flags.services).await?;
    if flags.remove_orphans || context.loaded.settings.is_enabled("COMPOSE_REMOVE_ORPHANS") {
        let orphans = super::container_plan::find_orphan_containers(
            &context.service_keys_including_disabled(),
            &context.list_containers().await?,
        );
        stop_and_remove(context, &orphans, Some(0), false).await?;
    }
    containers.retain(ProjectContainer::is_running);
    if containers.is_empty() {
        println!("No container to kill");
        return Ok(());
    }
    try_join_all(containers.iter().map(|one| async move {
        report_status("Container", &one.name, "Killing");
        let path = format!("/containers/{}/kill{}", one.id, build_query_string(&[("signal", &flags.signal)]));
        context.client.post(&path, Value::Null).await?;
        report_status("Container", &one.name, "Killed");
        Ok::<(), CommandError>(())
    }))
    .await
    .map(drop)
}

/// Applies a parameterless API action, such as `pause`, to every running container of the services in `named`. `words`
/// holds the two progress labels, such as `Pausing` and `Paused`.
pub(super) async fn post_action_to_running_containers(
    context: &ProjectContext<'_>,
    named: &[String],
    verb: &str,
    words: [&str; 2],
) -> CommandResult {
    let containers = context.selected_containers(named).await?;
    try_join_all(containers.iter().filter(|one| one.is_running()).map(|one| async move {
        report_status("Container", &one.name, words[0]);
        context.client.post(&format!("/containers/{}/{verb}", one.id), Value::Null).await?;
        report_status("Container", &one.name, words[1]);
        Ok::<(), CommandError>(())
    }))
    .await
    .map(drop)
}

pub(super) async fn remove_containers(context: &ProjectContext<'_>, flags: &RmFlags) -> CommandResult {
    let mut containers = context.selected_containers(&flags.services).await?;
    if flags.stop {
        stop_containers(context, &containers, None).await?;
    } else {
        containers.retain(|one| !one.is_running());
    }
    if containers.is_empty() {
        print_message("No stopped containers");
        return Ok(());
    }
    let names: Vec<&str> = containers.iter().map(|one| one.name.as_str()).collect();
    progress::end_live_display();
    if !ask_confirmation(flags.force || context.is_dry_run(), &format!("This will remove {}.", names.join(", "))) {
        return Ok(());
    }
    let all = containers
        .iter()
        .map(|one| stop_and_remove::remove_container(context.client, &one.id, &one.name, flags.volumes));
    try_join_all(all).await.map(drop)
}

/// `compose wait`: exits with the exit code of the first container that stops.
pub(super) async fn wait_for_first_exit(context: &ProjectContext<'_>, flags: &WaitFlags) -> CommandResult {
    let named = flags.services.as_slice();
    if named.is_empty() {
        return Err(anyhow!("\"skep compose wait\" needs a service").into());
    }
    let containers = context.selected_containers(named).await?;
    if containers.is_empty() {
        return Err(anyhow!("no containers for project \"{}\"", context.project_name()).into());
    }
    let waits = containers.iter().map(|one| {
        Box::pin(async move {
            let response: WaitResponse =
                context.client.post_decoded(&format!("/containers/{}/wait", one.id), Value::Null).await?;
            let code = response
                .status_code
                .ok_or_else(|| anyhow!("the daemon did not report the exit code of {}", one.name))?;
            Ok::<_, CommandError>((one.name.clone(), code))
        })
    });
    let (name, code) = select_all(waits).await.0?;
    println!("container \"{name}\" exited with status code {code}");
    if flags.down_project {
        down::tear_down_project(context, &DownFlags::default()).await?;
    }
    if code == 0 { Ok(()) } else { Err(CommandError::Code(i32::try_from(code).unwrap_or(1))) }
}
