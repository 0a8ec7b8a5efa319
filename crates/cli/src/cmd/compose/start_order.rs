//! Starts a project's services in the order of their dependencies.

use super::observed_state::ProjectContainer;
use super::progress::report_status;
use super::{Context, hooks, order, wait_conditions};
use crate::{Failure, Outcome};
use futures_util::future::try_join_all;
use serde_json::Value;
use std::collections::BTreeSet;

pub(super) async fn containers_of(context: &Context<'_>, chosen: &BTreeSet<String>) -> Outcome<Vec<ProjectContainer>> {
    let seen = context.seen().await?;
    Ok(seen.into_iter().filter(|one| !one.one_off && chosen.contains(&one.service)).collect())
}

/// Starts services in dependency order. If `wait` is set, each service is started only once the conditions on its
/// dependencies are met.
pub(super) async fn start_services(context: &Context<'_>, chosen: &BTreeSet<String>, wait: bool) -> Outcome {
    let mut needs = order::service_dependencies(context.services());
    if context.loaded.files.is_none() {
        needs = order::container_dependencies(&context.seen().await?);
    }
    needs.retain(|key, _| chosen.contains(key));
    for wave in order::dependency_levels(&needs) {
        try_join_all(wave.iter().map(|key| start_service(context, key, wait))).await?;
    }
    Ok(())
}

async fn start_service(context: &Context<'_>, key: &str, wait: bool) -> Outcome {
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
            hooks::run_post_start(context, one).await?;
        }
        report_status("Container", &one.name, "Started");
        Ok::<(), Failure>(())
    }))
    .await
    .map(drop)
}
