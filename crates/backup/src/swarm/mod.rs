//! Backs up the swarm itself to a restic repository: its state, which includes the passwords of all other repositories,
//! and the images that no registry has. Only a manager opens that repository, so no worker gets its password.

mod images;
mod local_repository;
mod restore;

use crate::RETRY;
use crate::context::BackupContext;
use crate::known_destinations::{
    add_destination, destinations_of_swarm, ensure_not_paused, knows_destinations, new_beginning_warning, own_swarm_tag,
};
use crate::remedies::{ACCEPTED, describe_prune, describe_unlock};
use crate::repository_access::{RepositoryAccess, SWARM_REPOSITORY_NAME};
use crate::retention::retention_policy;
use crate::{BackupRemedies, BackupReport};
use local_repository::LocalRepository;
pub use restore::fetch_swarm_backup;
use skep_alerts::records::update_status;
use skep_engine::StagedFiles;
use skep_jobs::{TICK, TROUBLE_LENGTH_MAX, record_job_outcome, supported_services};
use skep_manager::{ControlApi, VolumeBackupPlan, backup_plan};
use skep_model::backup_status::{KnownDestination, SwarmBackupStatus};
use skep_model::{Error, Result, Timestamp};
use skep_os::now;
use skep_restic::{BackupSource, Connection, NewBackup, Repository};
use std::collections::BTreeMap;
use std::io::{self, Cursor};
use std::path::PathBuf;
use std::sync::Arc;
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

/// The leader's memory of the attempts with one plan.
struct Attempts {
    plan: VolumeBackupPlan,
    last_at: Timestamp,
    failures: u32,
}

/// The swarm's repository, with what it holds of this swarm.
struct SwarmRepository {
    access: RepositoryAccess,
    repository: LocalRepository,
    /// The swarm's tag, so that a new or restored swarm never pushes out the backups of the one that it replaces.
    series: String,
    newest_at: Timestamp,
    /// Says that other managers have written backups which this one does not find.
    warning: Option<String>,
}

struct SwarmFiles(StagedFiles);

/// Backs up the swarm whenever that is due. Runs until the future is dropped.
pub async fn run_swarm_backup_schedule(context: &BackupContext) {
    let mut attempts: Option<Attempts> = None;
    loop {
        match swarm_plan(&context.control) {
            Ok(_) if context.control.swarm_backup_status().is_paused => {
                attempts = None;
                record_outcome(context, &ensure_not_paused(&context.control)).await;
            }
            Ok(plan) => {
                let known = attempts.take().filter(|known| known.plan.eq_ignoring_schedule(&plan));
                attempts = Some(Box::pin(back_up_if_due(context, plan, known)).await);
            }
            Err(_no_plan) => {
                attempts = None;
                record_outcome(context, &Ok(())).await;
            }
        }
        tokio::time::sleep(TICK).await;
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

fn repository_location(plan: &VolumeBackupPlan) -> String {
    format!("{}/{SWARM_REPOSITORY_NAME}", plan.to.trim_end_matches('/'))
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

/// Without `known` attempts, as after an election, the repository tells when the last backup was made.
async fn back_up_if_due(context: &BackupContext, plan: VolumeBackupPlan, known: Option<Attempts>) -> Attempts {
    let is_scheduled = |last_at: Timestamp| plan.timetable.next_run_after(last_at).is_some_and(|time| time <= now());
    let failures = known.as_ref().map_or(0, |known| known.failures);
    if let Some(Attempts { last_at, .. }) = known {
        let retry_at = failures.checked_sub(1).map(|count| last_at.saturating_add(RETRY.delay_after_failures(count)));
        if !is_scheduled(last_at) && retry_at.is_none_or(|time| time > now()) {
            return Attempts { plan, last_at, failures };
        }
    }
    let _turn = ONE_AT_A_TIME.lock().await;
    let outcome = match SwarmRepository::open(context, &plan, false).await {
        Ok(open) if known.is_none() && open.newest_at.is_set() && !is_scheduled(open.newest_at) => {
            return Attempts { plan, last_at: open.newest_at, failures };
        }
        Ok(open) => open.back_up(context, &plan).await,
        Err(error) => Err(error),
    };
    let problem = as_problem(&outcome);
    if let Err(error) = &problem {
        tracing::warn!(%error, "the backup of the swarm has a problem");
    }
    record_outcome(context, &problem).await;
    Attempts { plan, last_at: now(), failures: if outcome.is_ok() { 0 } else { failures.saturating_add(1) } }
}

fn as_problem(outcome: &Result<BackupReport>) -> Result<()> {
    let warnings = &outcome.as_ref().map_err(Error::clone)?.warnings;
    if warnings.is_empty() { Ok(()) } else { Err(Error::internal(warnings.join("; "))) }
}

async fn record_outcome(context: &BackupContext, outcome: &Result<()>) {
    let reason = outcome.as_ref().err().map(|error| error.message.chars().take(TROUBLE_LENGTH_MAX).collect());
    let reason: String = reason.unwrap_or_default();
    if let Err(error) = update_status(&context.control, |status| status.swarm_backup_error.clone_from(&reason)).await {
        tracing::debug!(%error, "cannot store the outcome of the swarm's backup");
    }
    for service in supported_services(&context.control) {
        if service.troubles.contains_key(SWARM_TOPIC) || (outcome.is_err() && service.backup.is_some()) {
            record_job_outcome(&context.control, &service.id, SWARM_TOPIC, outcome).await;
        }
    }
}

impl SwarmRepository {
    /// Fails if the repository is not the one of the earlier backups, unless the user `accepts` that.
    async fn open(context: &BackupContext, plan: &VolumeBackupPlan, accepts: bool) -> Result<Self> {
        let control = &context.control;
        let password_secret = plan.password_secret().unwrap_or_default();
        let mut access =
            RepositoryAccess::new(control, repository_location(plan), password_secret, &plan.secret, None)?;
        if !accepts {
            access.known = destinations_of_swarm(control);
        }
        let known_id = access.known_id(control.node_id()).map(str::to_owned);
        let open = move |connection: Connection, password: &str| match known_id {
            Some(id) => Repository::open_known(connection, password, &id),
            None => Repository::open_or_create(connection, password),
        };
        let repository = LocalRepository::open(&access, control.node_id().clone(), open).await?;
        let node = access.node_of_location(control.node_id());
        let place =
            KnownDestination { location: access.location.clone(), node, id: repository.id(), ..Default::default() };
        let is_other = |known: &KnownDestination| known.location == place.location && known.id != place.id;
        let is_new_here = access.known_id(control.node_id()).is_none();
        let warning = (is_new_here && access.known.places.iter().any(is_other))
            .then(|| new_beginning_warning(control, &place.location, &place.node));
        let record = |status: &mut SwarmBackupStatus| {
            status.destinations.places.retain(|known| known.location == place.location);
            add_destination(control, &mut status.destinations, &place);
        };
        control.update_swarm_backup_status(&record).await?;
        let series = own_swarm_tag(control)?;
        let backups = repository.run(&access, Repository::list).await?.backups;
        let own = backups.iter().filter(|backup| backup.series.as_ref() == Some(&series));
        let newest_at = own.map(|backup| backup.time).max().unwrap_or_default();
        Ok(Self { access, repository, series, newest_at, warning })
    }

    async fn apply_remedies(&self, plan: &VolumeBackupPlan, remedies: BackupRemedies) -> Result<Vec<String>> {
        let Self { access, repository, .. } = self;
        let mut done = Vec::from_iter(remedies.accepts_destination.then(|| ACCEPTED.to_owned()));
        if remedies.unlocks {
            done.push(describe_unlock(&access.location, repository.run(access, Repository::unlock).await?));
        }
        if remedies.prunes {
            let retention = retention_policy(plan);
            let swarm = self.series.clone();
            let count = repository.run(access, move |open| open.free_space(&retention, &swarm, true)).await?;
            done.push(describe_prune(&access.location, count));
        }
        Ok(done)
    }

    async fn back_up(self, context: &BackupContext, plan: &VolumeBackupPlan) -> Result<BackupReport> {
        let Self { access, repository, series, newest_at, warning } = self;
        // What the last attempt has left may be all that fills the destination.
        if let Err(error) = repository.run(&access, Repository::remove_unindexed_packs).await {
            tracing::debug!(%error, "cannot remove what failed backups of the swarm have left");
        }
        let time = now();
        let files = context.engine.stage_files_for_backup()?;
        let state = context.control.create_swarm_backup(Some(access.password.clone())).await?;
        let mut warnings = Box::pin(images::stage_images(context, &files)).await?;
        files.add(STATE_FILE, Cursor::new(state)).await?;
        let backup = NewBackup { time, replica: REPLICA.into(), swarm: series.clone(), series };
        let write = move |open: &Repository| open.begin_backup()?.write(Arc::new(SwarmFiles(files)), &backup);
        let written = repository.run(&access, write).await?;
        // An earlier backup may be the only one with an image that is missing now.
        if warnings.is_empty() {
            let retention = retention_policy(plan);
            let removed = repository.run(&access, move |open| open.remove_expired(&retention, &written)).await;
            warnings.extend(removed.err().map(|error| format!("old backups are not removed: {}", error.message)));
        }
        let check = plan.repository.as_ref().and_then(|repository| repository.check.as_ref());
        if check.and_then(|schedule| schedule.next_run_after(newest_at)).is_some_and(|due| due <= time) {
            let checked = repository.run(&access, Repository::check).await;
            warnings.extend(checked.err().map(|error| format!("the check has failed: {}", error.message)));
        }
        let time = time.to_chrono().format("%Y-%m-%dT%H:%M:%SZ");
        warnings.extend(warning);
        Ok(BackupReport {
            remedies: Vec::new(),
            written: vec![format!("{} {REPLICA} {time}", access.location)],
            warnings,
        })
    }
}

impl BackupSource for SwarmFiles {
    fn volumes(&self) -> BTreeMap<String, PathBuf> {
        [(VOLUME.to_owned(), self.0.directory().to_owned())].into()
    }

    /// Nothing else writes to the staged files.
    fn confirm_read(&self) -> io::Result<()> {
        Ok(())
    }
}
