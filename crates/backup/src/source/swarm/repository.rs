//! Opens the swarm's repository, and writes one backup to it.

use super::local_repository::LocalRepository;
use super::{REPLICA, STATE_FILE, VOLUME, images};
use crate::context::BackupContext;
use crate::known_destinations::{add_destination, destinations_of_swarm, new_beginning_warning, own_swarm_tag};
use crate::remedies::{ACCEPTED, describe_prune, describe_unlock};
use crate::repository_access::{RepositoryAccess, SWARM_REPOSITORY_NAME};
use crate::retention::{policy_after_swarm_backup, retention_policy};
use crate::{BackupRemedies, BackupReport};
use skep_engine::StagedFiles;
use skep_manager::{ControlApi, VolumeBackupPlan};
use skep_model::backup_status::{KnownDestination, SwarmBackupStatus};
use skep_model::{Result, Timestamp};
use skep_os::now;
use skep_restic::{BackupSource, Connection, NewBackup, Repository};
use std::collections::BTreeMap;
use std::io::{self, Cursor};
use std::path::PathBuf;
use std::sync::Arc;

/// The swarm's repository, with what it holds of this swarm.
pub(super) struct SwarmRepository {
    access: RepositoryAccess,
    repository: LocalRepository,
    /// The swarm's tag, so that a new or restored swarm never pushes out the backups of the one that it replaces.
    series: String,
    pub(super) newest_at: Timestamp,
    /// Says that other managers have written backups which this one does not find.
    warning: Option<String>,
}

struct SwarmFiles(StagedFiles);

pub(super) fn repository_location(plan: &VolumeBackupPlan) -> String {
    format!("{}/{SWARM_REPOSITORY_NAME}", plan.to.trim_end_matches('/'))
}

impl SwarmRepository {
    /// Fails if the repository is not the one of the earlier backups, unless the user `accepts` that.
    pub(super) async fn open(context: &BackupContext, plan: &VolumeBackupPlan, accepts: bool) -> Result<Self> {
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
        let warning = record_destination(control, &access, repository.id()).await?;
        let series = own_swarm_tag(control)?;
        let backups = repository.run(&access, Repository::list).await?.backups;
        let own = backups.iter().filter(|backup| backup.series.as_ref() == Some(&series));
        let newest_at = own.map(|backup| backup.time).max().unwrap_or_default();
        Ok(Self { access, repository, series, newest_at, warning })
    }

    pub(super) async fn apply_remedies(
        &self,
        plan: &VolumeBackupPlan,
        remedies: BackupRemedies,
    ) -> Result<Vec<String>> {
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

    pub(super) async fn back_up(self, context: &BackupContext, plan: &VolumeBackupPlan) -> Result<BackupReport> {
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
        if let Some(retention) = policy_after_swarm_backup(plan, &warnings) {
            let removed = repository.run(&access, move |open| open.try_remove_expired(&retention, &written)).await?;
            warnings.extend(removed.map(|error| format!("old backups are not removed: the repository: {error}")));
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

/// Records that this manager writes to the repository with this ID. Returns a warning if other managers have written to
/// another one at the same location.
async fn record_destination(control: &ControlApi, access: &RepositoryAccess, id: String) -> Result<Option<String>> {
    let node = access.node_of_location(control.node_id());
    let place = KnownDestination { location: access.location.clone(), node, id, ..Default::default() };
    let has_other = access.known.places.iter().any(|known| known.location == place.location && known.id != place.id);
    let is_new_here = access.known_id(control.node_id()).is_none();
    let warning = (is_new_here && has_other).then(|| new_beginning_warning(control, &place.location, &place.node));
    let record = |status: &mut SwarmBackupStatus| {
        status.destinations.places.retain(|known| known.location == place.location);
        add_destination(control, &mut status.destinations, &place);
    };
    control.update_swarm_backup_status(&record).await?;
    Ok(warning)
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
