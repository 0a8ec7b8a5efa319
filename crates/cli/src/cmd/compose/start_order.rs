//! Starts a project's services in the order of their dependencies.

use super::observed_containers::ProjectContainer;
use super::progress::report_status;
use super::{ProjectContext, dependency_order, hooks, wait_conditions};
use crate::{CommandError, CommandResult};
use futures_util::future::try_join_all;
use serde_json::Value;
use std::collections::BTreeSet;

pub(super) async fn list_service_containers(
    context: &ProjectContext<'_>,
    chosen: &BTreeSet<String>,
) -> CommandResult<Vec<ProjectContainer>> {
    let seen = context.list_containers().await?;
    Ok(seen.into_iter().filter(|one| !one.one_off && chosen.contains(&one.service)).collect())
}

/// Starts services in dependency order. If `wait` is set, each service is started only once the conditions on its
/// dependencies are met.
pub(super) async fn start_services(
    context: &ProjectContext<'_>,
    chosen: &BTreeSet<String>,
    wait: bool,
) -> CommandResult {
    let mut needs = dependency_order::service_dependencies(context.services());
    if context.loaded.files.is_none() {
        needs = dependency_order::container_dependencies(&context.list_containers().await?);
    }
    needs.retain(|key, _| chosen.contains(key));
    for wave in dependency_order::group_by_dependency_depth(&needs) {
        try_join_all(wave.iter().map(|key| start_service(context, key, wait))).await?;
    }
    Ok(())
}

async fn start_service(context: &ProjectContext<'_>, key: &str, wait: bool) -> CommandResult {
    let containers = context.selected_containers(&[key.to_owned()]).await?;
    if containers.iter().all(ProjectContainer::is_running) {
        for one in &containers {
            report_status("Container", &one.name, "Running");
        }
        return Ok(());
    }
    if let Some(service) = context.service(key).filter(|_| wait && !context.is_dry_run()) {
        wait_conditions::wait_for_dependencies(context, &service.depends_on).await?;
    }
    try_join_all(containers.iter().filter(|one| !one.is_running()).map(|one| async move {
        report_status("Container", &one.name, "Starting");
        let started = context.client.post(&format!("/containers/{}/start", one.id), Value::Null).await;
        if let Err(failure) = started {
            report_status("Container", &one.name, "Error");
            return Err(failure);
        }
        if !context.is_dry_run() {
            hooks::run_post_start_hooks(context, one).await?;
        }
        report_status("Container", &one.name, "Started");
        Ok::<(), CommandError>(())
    }))
    .await
    .map(drop)
}
