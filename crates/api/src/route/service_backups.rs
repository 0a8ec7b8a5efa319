//! Handlers for a service's scheduled volume backups: testing the destination when it is configured, and running a
//! backup on demand.

use crate::backend::ApiBackend;
use crate::error::{HandlerResult, ok_json};
use crate::extractors::NameParam;
use axum::extract::State;
use serde_json::json;
use skep_manager::backup_plan;
use skep_model::service::ServiceSpec;

/// Runs a service's backup now, and responds when it has finished.
pub(crate) async fn run_backup_now(State(backend): State<ApiBackend>, NameParam(name): NameParam) -> HandlerResult {
    let report = backend.swarm.backup_plans()?.run_backup_now(&name).await?;
    ok_json(&json!({"Written": report.written, "Warnings": report.warnings}))
}

/// Tests the backup destination of a service that was just created or updated, and returns a warning if it does not
/// work. The test is skipped if the previous spec, `before`, had the same destination.
pub(super) async fn backup_destination_warning(
    backend: &ApiBackend,
    name: &str,
    before: Option<&ServiceSpec>,
) -> Option<String> {
    // The service is already stored, so the request must not fail if the service or the manager is gone by now.
    let service = backend.swarm.manager_handle().ok()?.service(name).ok()?;
    let destination = |spec: &ServiceSpec| backup_plan(&spec.labels).ok().flatten().map(|plan| (plan.to, plan.secret));
    if Some(destination(&service.spec)?) == before.and_then(destination) {
        return None;
    }
    let problem = backend.swarm.backup_plans().ok()?.check_destination(&service).await.err()?;
    Some(format!("backups of service {} may fail: {}", service.spec.name, problem.message))
}
