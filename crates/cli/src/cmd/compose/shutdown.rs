//! Stops and removes a project's containers, dependents first.

use super::observed_state::ProjectContainer;
use super::{Context, body, hooks, order, requests};
use crate::{Failure, Outcome};
use futures_util::future::try_join_all;

/// Stops containers, dependents first.
pub(super) async fn stop_all(context: &Context<'_>, containers: &[ProjectContainer], timeout: Option<i64>) -> Outcome {
    for wave in order::stop_order(&order::needs(context, containers), containers) {
        let running = wave.into_iter().filter(|one| one.is_running());
        try_join_all(running.map(|one| hooks::stop(context, &one.service, &one.id, &one.name, timeout))).await?;
    }
    Ok(())
}

/// Stops and removes containers, dependents first.
pub(super) async fn stop_and_remove(
    context: &Context<'_>,
    containers: &[ProjectContainer],
    timeout: Option<i64>,
    volumes: bool,
) -> Outcome {
    for wave in order::stop_order(&order::needs(context, containers), containers) {
        try_join_all(wave.into_iter().map(|one| async move {
            if one.is_running() {
                hooks::stop(context, &one.service, &one.id, &one.name, timeout).await?;
            }
            requests::remove(context.client, &one.id, &one.name, volumes).await?;
            if volumes { remove_anonymous_volumes(context, one).await } else { Ok(()) }
        }))
        .await?;
    }
    Ok(())
}

/// Removes a container's anonymous volumes one by one. Removing the container is not enough: volumes taken over from a
/// replaced container are mounted by name, so the daemon keeps them as it does named volumes.
async fn remove_anonymous_volumes(context: &Context<'_>, one: &ProjectContainer) -> Outcome {
    for mount in &one.row.mounts {
        let name = &mount.name;
        if mount.kind != "volume" || !body::is_anonymous_volume(name) {
            continue;
        }
        match context.client.delete(&format!("/volumes/{name}")).await {
            // Already removed with the container, or in use by another one.
            Err(Failure::Api(error)) if matches!(error.status, 404 | 409) => {}
            other => {
                other?;
            }
        }
    }
    Ok(())
}
