//! Backs up a service's volumes, on a schedule or on request, to a directory on their node or to an S3 bucket.

use crate::context::BackupContext;
use crate::replica_volumes::{Requester, list_replica_volumes, record_backup_time};
use crate::{NOTE_TOPIC, RETRY, destination_check, known_destinations, replica_backup, repository_check};
use skep_jobs::{TICK, TROUBLE_LENGTH_MAX, record_job_outcome};
use skep_manager::control::{DESTINATION_TOPIC, FAILURE_TOPIC};
use skep_manager::{VolumeBackupPlan, backup_plan};
use skep_model::id::{NodeId, ServiceId};
use skep_model::job_schedule::BackupStatus;
use skep_model::service::Service;
use skep_model::{Error, Result, Timestamp};
use skep_os::now;
use skep_recurring::Backoff;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const RECHECK: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(300));

/// The reason why a backup is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BackupTrigger {
    Schedule,
    Request,
    Retry,
}

/// The state that the leader keeps in memory while it runs one service's scheduled backups.
#[derive(Default)]
struct BackupJobState {
    /// The replicas, such as `db.1`, whose volumes the current run has already backed up. A retry skips them, because
    /// only a fixed number of backups is kept and duplicates would displace older ones.
    backed_up: BTreeSet<String>,
    /// The nodes on which the backup directory was last tested, kept so that the test is repeated when the set of nodes
    /// changes.
    checked_nodes: Option<BTreeSet<NodeId>>,
    failed_checks: u32,
    recheck_at: Option<Instant>,
    /// When the repository was last read back, if this leader has done that.
    repository_checked_at: Option<Timestamp>,
}

/// Backs up a service's volumes whenever a backup is due, until the service or its backup settings are removed. A
/// backup is recorded only when it finishes, so a new leader repeats an interrupted one.
pub async fn run_backup_schedule(context: &BackupContext, id: &ServiceId) {
    let mut memory = BackupJobState::default();
    let mut last_plan: Option<VolumeBackupPlan> = None;
    while let Ok(service) = context.control.service(id.as_str()) {
        let (Ok(Some(plan)), Some(status)) = (backup_plan(&service.spec.labels), &service.backup) else { return };
        if last_plan.replace(plan.clone()).is_some_and(|last| !last.eq_ignoring_schedule(&plan)) {
            memory = BackupJobState { repository_checked_at: Some(now()), ..BackupJobState::default() };
        }
        if let paused @ Err(_) = known_destinations::ensure_not_paused(&context.control) {
            record_job_outcome(&context.control, id, DESTINATION_TOPIC, &paused).await;
            memory.checked_nodes = None;
            tokio::time::sleep(TICK).await;
            continue;
        }
        Box::pin(repository_check::check_if_due(context, &service, &plan, &mut memory.repository_checked_at)).await;
        let at = now();
        match due_backup_trigger(&plan, status, at) {
            // A backup from the first second of a series would never be rotated, so wait for the next one.
            Some(_) if any_backup_series_starts_at(context, &service, at) => {}
            Some(trigger) => {
                if trigger != BackupTrigger::Retry {
                    memory.backed_up.clear();
                }
                tracing::debug!(?trigger, "backup started");
                let run = (at, Requester::Plan);
                let outcome = Box::pin(back_up_service(context, &service, &plan, run, &mut memory.backed_up)).await;
                tracing::debug!(succeeded = outcome.is_ok(), "backup finished");
                Box::pin(record_backup_result(context, id, status.requested, at, outcome)).await;
            }
            None if is_due_for_identity(status, at) && !any_backup_series_starts_at(context, &service, at) => {
                Box::pin(back_up_for_identity(context, &service, &plan, status.of_identities.requested, at)).await;
            }
            None if status.failures == 0 => {
                Box::pin(recheck_destination_if_needed(context, &service, &plan, &mut memory)).await
            }
            None => {}
        }
        tokio::time::sleep(TICK).await;
    }
}

fn any_backup_series_starts_at(context: &BackupContext, service: &Service, at: Timestamp) -> bool {
    let units = list_replica_volumes(context, service);
    units.iter().flat_map(|unit| &unit.volumes).any(|volume| volume.backups_since.as_secs() == at.as_secs())
}

fn due_backup_trigger(plan: &VolumeBackupPlan, status: &BackupStatus, now: Timestamp) -> Option<BackupTrigger> {
    // Two runs within one second would write the same file names.
    if now.as_secs() == status.tried_at.as_secs() {
        return None;
    }
    if status.requested > status.served {
        return Some(BackupTrigger::Request);
    }
    if plan.timetable.next_run_after(status.tried_at).is_some_and(|time| time <= now) {
        return Some(BackupTrigger::Schedule);
    }
    let delay = RETRY.delay_after_failures(status.failures.checked_sub(1)?);
    (status.tried_at.saturating_add(delay) <= now).then_some(BackupTrigger::Retry)
}

fn is_due_for_identity(status: &BackupStatus, now: Timestamp) -> bool {
    let backups = &status.of_identities;
    backups.requested > backups.served && now.as_secs() != backups.began_at.as_secs()
}

/// Serves the requests of identities up to the number `requested`. A failure is reported to them, and is not retried.
async fn back_up_for_identity(
    context: &BackupContext,
    service: &Service,
    plan: &VolumeBackupPlan,
    requested: u64,
    at: Timestamp,
) {
    let outcome = back_up_service(context, service, plan, (at, Requester::Identity), &mut BTreeSet::new()).await;
    let shorten = |text: &str| text.chars().take(TROUBLE_LENGTH_MAX).collect::<String>();
    let (warning, error) = match outcome {
        Ok(notes) => (shorten(&Vec::from_iter(notes).join("; ")), String::new()),
        Err(error) => (String::new(), shorten(&error.message)),
    };
    let update = |service: &mut Service| {
        let Some(backups) = service.backup.as_mut().map(|status| &mut status.of_identities) else { return };
        backups.served = requested.min(backups.requested);
        backups.began_at = at;
        backups.warning.clone_from(&warning);
        backups.error.clone_from(&error);
    };
    if let Err(error) = context.control.update_service_status(&service.id, &update).await {
        tracing::warn!(service = service.spec.name, %error, "cannot record the end of a backup, so it will be repeated");
    }
}

/// Backs up the volumes of each replica of a service, continuing after failures, and returns warnings for the user.
/// `backed_up` names the replicas that are already done, which are skipped.
async fn back_up_service(
    context: &BackupContext,
    service: &Service,
    plan: &VolumeBackupPlan,
    (at, requester): (Timestamp, Requester),
    backed_up: &mut BTreeSet<String>,
) -> Result<BTreeSet<String>> {
    let units = list_replica_volumes(context, service);
    if units.is_empty() {
        return Err(Error::not_found("no task has used a named volume on its node's disk, so nothing was backed up"));
    }
    let mut notes = BTreeSet::new();
    let mut failures = Vec::new();
    for unit in units {
        if backed_up.contains(&unit.slot_name) {
            continue;
        }
        match Box::pin(replica_backup::back_up_replica_volumes(context, service, plan, &unit, (at, requester))).await {
            Ok(more) => {
                record_backup_time(context, &unit, at).await;
                notes.extend(more);
                backed_up.insert(unit.slot_name);
            }
            Err(error) => failures.push(format!("{}: {}", unit.slot_name, error.message)),
        }
    }
    if failures.is_empty() { Ok(notes) } else { Err(Error::unavailable(failures.join("; "))) }
}

/// Stores the result of the backup that started at `at` in the service's backup status. Each backup request from a user
/// has a sequence number, and those up to `requested` are marked as done.
///
/// If the backup failed, its error is stored first, because a waiting client reads the error as soon as the status
/// changes.
async fn record_backup_result(
    context: &BackupContext,
    id: &ServiceId,
    requested: u64,
    at: Timestamp,
    outcome: Result<BTreeSet<String>>,
) {
    let has_succeeded = outcome.is_ok();
    if let Ok(notes) = &outcome {
        let text = notes.iter().map(String::as_str).collect::<Vec<_>>().join("; ");
        record_job_outcome(
            &context.control,
            id,
            NOTE_TOPIC,
            &if text.is_empty() { Ok(()) } else { Err(Error::internal(text)) },
        )
        .await;
    }
    record_job_outcome(&context.control, id, DESTINATION_TOPIC, &Ok(())).await;
    record_job_outcome(&context.control, id, FAILURE_TOPIC, &outcome.map(|_| ())).await;
    let ended_at = now();
    let update = |service: &mut Service| {
        let Some(status) = &mut service.backup else { return };
        status.tried_at = ended_at;
        status.served = requested.min(status.requested);
        status.failures = if has_succeeded { 0 } else { status.failures.saturating_add(1) };
        if has_succeeded {
            status.succeeded_at = at;
        }
    };
    if let Err(error) = context.control.update_service_status(id, &update).await {
        tracing::warn!(service = %id, %error, "cannot record the end of a backup, so it will be repeated");
    }
}

/// Tests a service's backup destination if its backup settings or the nodes that hold its volumes have changed since
/// the last test. A failed test is repeated until it passes.
async fn recheck_destination_if_needed(
    context: &BackupContext,
    service: &Service,
    plan: &VolumeBackupPlan,
    memory: &mut BackupJobState,
) {
    let nodes = destination_check::nodes_needing_backup_dir(context, service, plan);
    if memory.checked_nodes.as_ref() == Some(&nodes) && memory.recheck_at.is_none_or(|at| at > Instant::now()) {
        return;
    }
    let outcome = destination_check::check_destination(context, service, plan).await;
    memory.checked_nodes = Some(nodes);
    memory.recheck_at = outcome.is_err().then(|| Instant::now() + RECHECK.delay_after_failures(memory.failed_checks));
    memory.failed_checks = if outcome.is_ok() { 0 } else { memory.failed_checks.saturating_add(1) };
    record_job_outcome(&context.control, &service.id, DESTINATION_TOPIC, &outcome).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns which backup is due `seconds` after a run of a daily plan.
    fn due_after(seconds: u64, status: BackupStatus) -> Option<BackupTrigger> {
        let labels = [("skep.backup", "0 3 * * *"), ("skep.backup-to", "/mnt")];
        let plan = backup_plan(&labels.map(|(key, value)| (key.into(), value.into())).into()).unwrap().unwrap();
        let tried_at = Timestamp::parse_rfc3339("2027-01-01T03:00:10Z").unwrap();
        due_backup_trigger(
            &plan,
            &BackupStatus { tried_at, ..status },
            tried_at.saturating_add(Duration::from_secs(seconds)),
        )
    }

    #[test]
    fn a_failed_backup_is_retried_after_growing_delays() {
        let failed = |failures| BackupStatus { failures, ..BackupStatus::default() };
        for (failures, delay) in [(1, 5), (2, 10), (3, 20), (40, 3600)] {
            assert_eq!(due_after(delay - 1, failed(failures)), None);
            assert_eq!(due_after(delay, failed(failures)), Some(BackupTrigger::Retry));
        }
        assert_eq!(due_after(80_000, failed(0)), None);
        assert_eq!(due_after(86_400, failed(3)), Some(BackupTrigger::Schedule));
    }

    #[test]
    fn a_request_is_served_once_and_in_a_second_of_its_own() {
        let requested = |served| BackupStatus { requested: 2, served, ..BackupStatus::default() };
        assert_eq!(due_after(0, requested(1)), None);
        assert_eq!(due_after(1, requested(1)), Some(BackupTrigger::Request));
        assert_eq!(due_after(1, requested(2)), None);
    }
}
