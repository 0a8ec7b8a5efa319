//! Handlers for a service's scheduled volume backups: testing the destination when it is configured, running a
//! backup on demand, and listing and restoring the backups in a restic repository.

use crate::backend::ApiBackend;
use crate::error::{HandlerResult, no_content_response, ok_json};
use crate::extractors::{JsonBody, NameParam, QueryParams};
use axum::extract::State;
use skep_api_types::service as wire;
use skep_backup::repository::{Backup, RepositoryReference, RestoreRequest};
use skep_backup::{BackupRemedies, BackupReport};
use skep_manager::backup_plan;
use skep_model::Error;
use skep_model::service::ServiceSpec;

/// Runs a service's backup now, and responds when it has finished.
pub(crate) async fn run_backup_now(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let plans = backend.swarm.backup_plans()?;
    let remedies = parse_remedies(&query);
    let report = match &backend.limits {
        None => plans.run_backup_now(&name, remedies).await?,
        Some(_) if remedies == BackupRemedies::default() => plans.run_backup_for_identity(&name).await?,
        Some(identity) => {
            let reason = format!("{} may not accept, unlock or prune a destination: ask an administrator", identity.id);
            return Err(Error::forbidden(reason).into());
        }
    };
    report_response(report)
}

pub(super) fn parse_remedies(query: &QueryParams) -> BackupRemedies {
    BackupRemedies {
        accepts_destination: query.get_bool("acceptDestination"),
        unlocks: query.get_bool("unlock"),
        prunes: query.get_bool("prune"),
    }
}

pub(super) fn report_response(BackupReport { remedies, written, warnings }: BackupReport) -> HandlerResult {
    ok_json(&wire::BackupResponse { written, warnings, remedies })
}

pub(crate) async fn list_backups(
    State(backend): State<ApiBackend>,
    JsonBody(request): JsonBody<wire::BackupListRequest>,
) -> HandlerResult {
    let plans = backend.swarm.backup_plans()?;
    let repository = to_reference(request.repository);
    if request.prepare_restore {
        let warnings = plans.prepare_restore(&repository, &request.backup).await?;
        return ok_json(&wire::BackupList { backups: Vec::new(), warnings });
    }
    let listing = plans.list_backups(&repository, request.check).await?;
    let backups = match request.backup.as_str() {
        "" => listing.backups,
        wanted => vec![listing.select(wanted)?.clone()],
    };
    let mut warnings = listing.warnings;
    for backup in backups.iter().filter(|backup| backup.is_of_identity()) {
        warnings.push(format!("backup {:.8} was requested by an identity, not by the schedule or root", backup.id));
    }
    ok_json(&wire::BackupList { backups: backups.into_iter().map(to_wire).collect(), warnings })
}

pub(crate) async fn restore_backup(
    State(backend): State<ApiBackend>,
    JsonBody(request): JsonBody<wire::BackupRestoreRequest>,
) -> HandlerResult {
    let (repository, request) = to_restore_request(request);
    let report = backend.swarm.backup_plans()?.restore_backup(&repository, request).await?;
    let replaced_volume = report.replaced_volume.unwrap_or_default();
    ok_json(&wire::BackupRestoreResponse { backup: to_wire(report.backup), replaced_volume })
}

pub(crate) async fn download_backup(
    State(backend): State<ApiBackend>,
    JsonBody(request): JsonBody<wire::BackupRestoreRequest>,
) -> HandlerResult {
    let (repository, request) = to_restore_request(request);
    backend.swarm.backup_plans()?.download_backup(&repository, request).await?;
    no_content_response()
}

fn to_restore_request(request: wire::BackupRestoreRequest) -> (RepositoryReference, RestoreRequest) {
    let wire::BackupRestoreRequest { repository, backup, replica, source_volume, volume, force } = request;
    let source_volume = if source_volume.is_empty() { volume.clone() } else { source_volume };
    (to_reference(repository), RestoreRequest { backup, replica, source_volume, volume, force })
}

fn to_reference(repository: wire::BackupRepository) -> RepositoryReference {
    let wire::BackupRepository { source, password_secret, bucket_secret, node } = repository;
    RepositoryReference { source, password_secret, bucket_secret, node }
}

pub(super) fn to_wire(backup: Backup) -> wire::RepositoryBackup {
    let Backup { id, time, replica, volumes, size_bytes, added_bytes, series: _, swarm: _ } = backup;
    wire::RepositoryBackup { id, time: time.to_rfc3339(), replica, volumes, size_bytes, added_bytes }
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
    let destination = |spec: &ServiceSpec| {
        let plan = backup_plan(&spec.labels).ok().flatten()?;
        Some((plan.password_secret().map(str::to_owned), plan.to, plan.secret))
    };
    if Some(destination(&service.spec)?) == before.and_then(destination) {
        return None;
    }
    let problem = backend.swarm.backup_plans().ok()?.check_destination(&service).await.err()?;
    Some(format!("backups of service {} may fail: {}", service.spec.name, problem.message))
}
