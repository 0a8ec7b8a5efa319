//! Stops and removes a project's containers, dependents first.

use super::observed_containers::ProjectContainer;
use super::{ProjectContext, create_request, dependency_order, hooks, stop_and_remove};
use crate::{CommandError, CommandResult};
use futures_util::future::try_join_all;

/// Stops containers, dependents first.
pub(super) async fn stop_containers(
    context: &ProjectContext<'_>,
    containers: &[ProjectContainer],
    timeout: Option<i64>,
) -> CommandResult {
    for wave in dependency_order::group_in_stop_order(
        &dependency_order::build_dependency_graph(context, containers),
        containers,
    ) {
        let running = wave.into_iter().filter(|one| one.is_running());
        try_join_all(running.map(|one| hooks::stop_with_hooks(context, &one.service, &one.id, &one.name, timeout)))
            .await?;
    }
    Ok(())
}

/// Stops and removes containers, dependents first.
pub(super) async fn stop_and_remove(
    context: &ProjectContext<'_>,
    containers: &[ProjectContainer],
    timeout: Option<i64>,
    volumes: bool,
) -> CommandResult {
    for wave in dependency_order::group_in_stop_order(
        &dependency_order::build_dependency_graph(context, containers),
        containers,
    ) {
        try_join_all(wave.into_iter().map(|one| async move {
            if one.is_running() {
                hooks::stop_with_hooks(context, &one.service, &one.id, &one.name, timeout).await?;
            }
            stop_and_remove::remove_container(context.client, &one.id, &one.name, volumes).await?;
            if volumes { remove_anonymous_volumes(context, one).await } else { Ok(()) }
        }))
        .await?;
    }
    Ok(())
}

/// Removes a container's anonymous volumes one by one. Asking the daemon to remove them with the container is not
/// enough: an anonymous volume inherited from a replaced container is mounted by name, so the daemon treats it as a
/// named volume and keeps it.
async fn remove_anonymous_volumes(context: &ProjectContext<'_>, one: &ProjectContainer) -> CommandResult {
    for mount in &one.row.mounts {
        let name = &mount.name;
        if mount.kind != "volume" || !create_request::is_anonymous_volume(name) {
            continue;
        }
        match context.client.delete(&format!("/volumes/{name}")).await {
            // Already removed with the container, or in use by another one.
            Err(CommandError::Api(error)) if matches!(error.status, 404 | 409) => {}
            other => {
                other?;
            }
        }
    }
    Ok(())
}
