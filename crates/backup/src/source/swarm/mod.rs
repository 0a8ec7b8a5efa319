//! Backs up the swarm itself to a restic repository: its state, which includes the passwords of all other repositories,
//! and the images that no registry has. Only a manager opens that repository, so no worker gets its password.

mod images;
mod local_repository;
mod repository;
mod restore;

use crate::bucket::postponements::is_postponed;
use crate::context::BackupContext;
use crate::driver::{self, Attempts, Source};
use crate::known_destinations::{ensure_not_paused, knows_destinations};
use crate::{BackupRemedies, BackupReport};
use async_trait::async_trait;
use repository::{SwarmRepository, repository_location};
pub use restore::fetch_swarm_backup;
use skep_jobs::{TICK, TROUBLE_LENGTH_MAX, record_job_outcome, supported_services};
use skep_manager::{ControlApi, VolumeBackupPlan, backup_plan};
use skep_model::backup_status::SwarmBackupOutcome;
use skep_model::{Error, Result};
use skep_os::now;
use std::time::Duration;

/// The key of the swarm's failed backup among the background job errors of each service that has backups. Their backups
/// cannot be opened without the passwords in it.
pub(crate) const SWARM_TOPIC: &str = "backup of the swarm";
/// What a backup has in place of a replica and a volume.
const REPLICA: &str = "managers";
const VOLUME: &str = "swarm";
/// A file as `skep swarm backup FILE` writes it, with the repository's password as its passphrase.
const STATE_FILE: &str = "state";
const IMAGE_FILE_PREFIX: &str = "image-";
/// Maps the names of images to their IDs, in JSON.
const TAGS_FILE: &str = "tags";

/// How long a request on another manager waits for the leader to create the repository of a new plan.
const CREATION_WAIT_MAX: Duration = Duration::from_secs(30);

/// Two backups at once, such as the first of a plan and one on request, would each store all new data.
static ONE_AT_A_TIME: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Backs up the swarm whenever that is due. Runs until the future is dropped.
pub async fn run_swarm_backup_schedule(context: &BackupContext) {
    driver::run(&context.control, SwarmSource { context, attempts: None }).await;
}

struct SwarmSource<'a> {
    context: &'a BackupContext,
    /// Attempts are not stored. Without them, as after an election, the repository tells when the last backup was made.
    attempts: Option<Attempts>,
}

/// The lock on [`ONE_AT_A_TIME`], which is held from opening the repository until the result is recorded.
type Turn = tokio::sync::MutexGuard<'static, ()>;

#[async_trait]
impl Source for SwarmSource<'_> {
    type Due = (Turn, Result<SwarmRepository>);
    type Finished = (Turn, Result<BackupReport>);

    /// Waits until the swarm has a plan.
    async fn read_plan(&mut self) -> Option<VolumeBackupPlan> {
        loop {
            if let Ok(plan) = swarm_plan(&self.context.control) {
                return Some(plan);
            }
            self.attempts = None;
            record_outcome(self.context, &Ok(())).await;
            tokio::time::sleep(TICK).await;
        }
    }

    fn forget_earlier_plan(&mut self) {
        self.attempts = None;
    }

    async fn pause(&mut self, reason: Error) {
        self.attempts = None;
        record_outcome(self.context, &Err(reason)).await;
    }

    async fn prepare(&mut self, plan: &VolumeBackupPlan) -> Option<Self::Due> {
        if self.attempts.is_some_and(|attempts| attempts.due_trigger(plan, now()).is_none()) {
            return None;
        }
        if self.attempts.is_some_and(|attempts| attempts.failures > 0) && is_postponed(&plan.to) {
            return None;
        }
        let turn = ONE_AT_A_TIME.lock().await;
        let opened = SwarmRepository::open(self.context, plan, false).await;
        if self.attempts.is_none()
            && let Ok(repository) = &opened
        {
            let found = Attempts { last_at: repository.newest_at, failures: 0 };
            if found.last_at.is_set() && found.due_trigger(plan, now()).is_none() {
                self.attempts = Some(found);
                return None;
            }
        }
        Some((turn, opened))
    }

    async fn back_up(&mut self, plan: &VolumeBackupPlan, due: Self::Due) -> Self::Finished {
        let (turn, opened) = due;
        let outcome = match opened {
            Ok(repository) => repository.back_up(self.context, plan).await,
            Err(error) => Err(error),
        };
        (turn, outcome)
    }

    async fn record(&mut self, finished: Self::Finished) {
        let (_turn, outcome) = finished;
        let problem = as_problem(&outcome);
        if let Err(error) = &problem {
            tracing::warn!(%error, "the backup of the swarm has a problem");
        }
        record_outcome(self.context, &problem).await;
        self.attempts = Some(self.attempts.unwrap_or_default().with_result(now(), outcome.is_ok()));
    }
}

/// Backs up the swarm from this manager.
pub(crate) async fn back_up_now(context: &BackupContext, remedies: BackupRemedies) -> Result<BackupReport> {
    ensure_not_paused(&context.control)?;
    let plan = swarm_plan(&context.control)?;
    wait_for_creation_by_leader(&context.control, &plan).await;
    let _turn = ONE_AT_A_TIME.lock().await;
    let outcome = async {
        let repository = SwarmRepository::open(context, &plan, remedies.accepts_destination).await?;
        let remedies = repository.apply_remedies(&plan, remedies).await?;
        Ok(BackupReport { remedies, ..repository.back_up(context, &plan).await? })
    };
    let outcome = Box::pin(outcome).await;
    record_outcome(context, &as_problem(&outcome)).await;
    outcome
}

/// The leader creates the repository of a new plan at once. A creation has no lock, so a second one would disturb it.
async fn wait_for_creation_by_leader(control: &ControlApi, plan: &VolumeBackupPlan) {
    let is_led_by_other = control.nodes().iter().any(|node| {
        let leads = node.manager_status.as_ref().is_some_and(|status| status.leader);
        leads && node.id != *control.node_id() && knows_destinations(control, &node.id)
    });
    let location = repository_location(plan);
    let is_created = || control.swarm_backup_status().destinations.places.iter().any(|it| it.location == location);
    let mut changes = control.watch_store_version();
    let creation = async { while is_led_by_other && !is_created() && changes.changed().await.is_ok() {} };
    if tokio::time::timeout(CREATION_WAIT_MAX, creation).await.is_err() {
        tracing::debug!("the leader has not created the swarm's repository, so this manager tries");
    }
}

fn image_file_name(id: &str) -> String {
    format!("{IMAGE_FILE_PREFIX}{}.tar", id.trim_start_matches("sha256:"))
}

fn swarm_plan(control: &ControlApi) -> Result<VolumeBackupPlan> {
    let plan = backup_plan(&control.redacted_cluster()?.spec.labels).map_err(Error::invalid)?;
    plan.filter(|plan| plan.repository.is_some()).ok_or_else(|| {
        Error::invalid(
            "the swarm has no backup plan: name a file, or set a plan with skep swarm update --backup @daily \
             --backup-to DESTINATION --backup-password-secret SECRET",
        )
    })
}

fn as_problem(outcome: &Result<BackupReport>) -> Result<()> {
    let warnings = &outcome.as_ref().map_err(Error::clone)?.warnings;
    if warnings.is_empty() { Ok(()) } else { Err(Error::internal(warnings.join("; "))) }
}

async fn record_outcome(context: &BackupContext, outcome: &Result<()>) {
    let reason = outcome.as_ref().err().map(|error| error.message.chars().take(TROUBLE_LENGTH_MAX).collect());
    let reason: String = reason.unwrap_or_default();
    let note = |status: &mut SwarmBackupOutcome| status.swarm_backup_error.clone_from(&reason);
    if let Err(error) = context.control.update_swarm_record(note).await {
        tracing::debug!(%error, "cannot store the outcome of the swarm's backup");
    }
    for service in supported_services(&context.control) {
        if service.troubles.contains_key(SWARM_TOPIC) || (outcome.is_err() && service.backup.is_some()) {
            record_job_outcome(&context.control, &service.id, SWARM_TOPIC, outcome).await;
        }
    }
}
