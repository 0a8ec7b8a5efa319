//! Backs up a service's volumes, on a schedule or on request, to a directory on their node or to an S3 bucket.

use super::replica::back_up_replica_volumes;
use crate::bucket::postponements::is_postponed;
use crate::context::BackupContext;
use crate::driver::{self, Attempts, BackupTrigger, Source};
use crate::replica_volumes::{Requester, list_replica_volumes};
use crate::{NOTE_TOPIC, destination_check, repository_check};
use async_trait::async_trait;
use skep_jobs::{TROUBLE_LENGTH_MAX, record_job_outcome};
use skep_manager::control::{DESTINATION_TOPIC, FAILURE_TOPIC};
use skep_manager::{VolumeBackupPlan, backup_plan};
use skep_model::id::{NodeId, ServiceId};
use skep_model::job_schedule::BackupStatus;
use skep_model::service::Service;
use skep_model::{Error, Result, Timestamp};
use skep_os::now;
use skep_recurring::Backoff;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

const RECHECK: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(300));

/// Backs up a service's volumes whenever a backup is due, until the service or its backup settings are removed.
pub async fn run_backup_schedule(context: &BackupContext, id: &ServiceId) {
    let Ok(service) = context.control.service(id.as_str()) else { return };
    driver::run(&context.control, ServiceSource { context, service, memory: BackupJobState::default() }).await;
}

struct ServiceSource<'a> {
    context: &'a BackupContext,
    /// The service as it was when its plan was last read.
    service: Arc<Service>,
    memory: BackupJobState,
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

struct DueBackup {
    at: Timestamp,
    requester: Requester,
    /// The sequence number of the requester's last request, which this backup serves along with all earlier ones.
    requested: u64,
}

#[async_trait]
impl Source for ServiceSource<'_> {
    type Due = DueBackup;
    /// A successful backup has warnings for the user.
    type Finished = (DueBackup, Result<BTreeSet<String>>);

    async fn read_plan(&mut self) -> Option<VolumeBackupPlan> {
        self.service = self.context.control.service(self.service.id.as_str()).ok()?;
        let plan = backup_plan(&self.service.spec.labels).ok()??;
        self.service.backup.is_some().then_some(plan)
    }

    fn forget_earlier_plan(&mut self) {
        self.memory = BackupJobState { repository_checked_at: Some(now()), ..BackupJobState::default() };
    }

    async fn pause(&mut self, reason: Error) {
        record_job_outcome(&self.context.control, &self.service.id, DESTINATION_TOPIC, &Err(reason)).await;
        self.memory.checked_nodes = None;
    }

    async fn prepare(&mut self, plan: &VolumeBackupPlan) -> Option<DueBackup> {
        let Self { context, service, memory } = self;
        let status = service.backup.as_ref()?;
        Box::pin(repository_check::check_if_due(context, service, plan, &mut memory.repository_checked_at)).await;
        let at = now();
        if let Some(trigger) = due_backup_trigger(plan, status, at) {
            if trigger != BackupTrigger::Request && status.failures > 0 && is_postponed(&plan.to) {
                return None;
            }
            // A backup from the first second of a series would never be rotated, so wait for the next one.
            if any_backup_series_starts_at(context, service, at) {
                return None;
            }
            if trigger != BackupTrigger::Retry {
                memory.backed_up.clear();
            }
            tracing::debug!(?trigger, "backup started");
            return Some(DueBackup { at, requester: Requester::Plan, requested: status.requested });
        }
        if is_due_for_identity(status, at) && !any_backup_series_starts_at(context, service, at) {
            return Some(DueBackup { at, requester: Requester::Identity, requested: status.of_identities.requested });
        }
        if status.failures == 0 {
            Box::pin(recheck_destination_if_needed(context, service, plan, memory)).await;
        }
        None
    }

    async fn back_up(&mut self, plan: &VolumeBackupPlan, due: DueBackup) -> Self::Finished {
        let backed_up = match due.requester {
            Requester::Plan => &mut self.memory.backed_up,
            Requester::Identity => &mut BTreeSet::new(),
        };
        let outcome = back_up_service(self.context, &self.service, plan, (due.at, due.requester), backed_up).await;
        tracing::debug!(succeeded = outcome.is_ok(), "backup finished");
        (due, outcome)
    }

    async fn record(&mut self, finished: Self::Finished) {
        let (DueBackup { at, requester, requested }, outcome) = finished;
        match requester {
            Requester::Plan => record_backup_result(self.context, &self.service.id, requested, at, outcome).await,
            Requester::Identity => {
                record_result_for_identity(self.context, &self.service, requested, at, outcome).await
            }
        }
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
    stored_attempts(status).due_trigger(plan, now)
}

fn stored_attempts(status: &BackupStatus) -> Attempts {
    Attempts { last_at: status.tried_at, failures: status.failures }
}

fn is_due_for_identity(status: &BackupStatus, now: Timestamp) -> bool {
    let backups = &status.of_identities;
    backups.requested > backups.served && now.as_secs() != backups.began_at.as_secs()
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
        match Box::pin(back_up_replica_volumes(context, service, plan, &unit, (at, requester))).await {
            Ok(more) => {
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
        let attempts = stored_attempts(status).with_result(ended_at, has_succeeded);
        status.tried_at = attempts.last_at;
        status.failures = attempts.failures;
        status.served = requested.min(status.requested);
        if has_succeeded {
            status.succeeded_at = at;
        }
    };
    if let Err(error) = context.control.update_service_status(id, &update).await {
        tracing::warn!(service = %id, %error, "cannot record the end of a backup, so it will be repeated");
    }
}

/// Marks the requests of identities up to the number `requested` as done. A failure is reported to them, and is not
/// retried.
async fn record_result_for_identity(
    context: &BackupContext,
    service: &Service,
    requested: u64,
    at: Timestamp,
    outcome: Result<BTreeSet<String>>,
) {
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

fn shorten(text: &str) -> String {
    text.chars().take(TROUBLE_LENGTH_MAX).collect()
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
