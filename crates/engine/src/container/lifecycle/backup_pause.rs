//! Pauses containers while their volumes are backed up. Pauses are reference-counted, because several backups may need
//! the same container paused.

use super::ContainerLifecycle;
use crate::container::index::Container;
use crate::container::thaw_watchdog::{ThawWatchdog, WatchdogStatus};
use crate::volume::locks::{VolumeLock, VolumeLockPurpose};
use skep_model::container::{ContainerInfo, ContainerStatus};
use skep_model::id::ContainerId;
use skep_model::{Error, Result};
use skep_os::lock_ignoring_poison;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use tokio_util::sync::CancellationToken;

/// Directory in the exec root with a marker file for each container paused by a backup. If this daemon is killed, a
/// watchdog resumes each container, and the next daemon uses the markers to correct their state.
const MARKER_DIR: &str = "paused-for-backup";

/// The containers that are paused for volume backups, each with the number of backups that need the pause. A
/// container's entry must be changed only while holding that container's lock.
pub(super) type BackupPauses = Mutex<BTreeMap<ContainerId, BackupPauseState>>;

/// The watchdog of each container that has a marker, by container ID.
pub(super) type ThawWatchdogs = Mutex<BTreeMap<String, ThawWatchdog>>;

pub(super) struct BackupPauseState {
    backups: usize,
    /// Whether the user also paused the container, so that it stays paused after the last backup.
    is_paused_by_user: bool,
    interrupted: CancellationToken,
}

/// A handle that keeps a container paused during one volume backup. It must be released with
/// [`ContainerLifecycle::end_backup_pause`].
pub(crate) struct BackupPauseHandle {
    container: Arc<Container>,
    /// Cancelled if the container is about to be unpaused while this backup is still running, which makes the backup
    /// fail.
    pub(crate) interrupted: CancellationToken,
    pub(crate) watchdog: WatchdogStatus,
}

impl ContainerLifecycle {
    /// Locks a container's volumes before the container starts, waiting for any backup or restore of them to finish.
    /// Call this before taking the container's lock: a backup also locks the volumes first, and the opposite order
    /// could deadlock.
    pub(super) async fn lock_volumes_for_start(&self, info: &ContainerInfo) -> VolumeLock {
        let names = info.mounts.iter().map(|mount| mount.name.clone());
        let names: BTreeSet<String> = names.filter(|name| !name.is_empty()).collect();
        self.volumes.locks.acquire(VolumeLockPurpose::Start, names).await
    }

    /// Pauses a container for a volume backup, unless it is paused already. Returns a handle for ending the pause, or
    /// `None` if the container has no processes.
    pub(crate) async fn begin_backup_pause(&self, container: Arc<Container>) -> Result<Option<BackupPauseHandle>> {
        let _owned = container.lock().await;
        let info = container.info();
        match info.state.status {
            ContainerStatus::Paused => {}
            ContainerStatus::Running if self.record_backup_pause_and_freeze(&container).await? => {}
            _ => return Ok(None),
        }
        let watchdog = lock_ignoring_poison(&self.thaw_watchdogs).get(info.id.as_str()).map(ThawWatchdog::status);
        let mut pauses = lock_ignoring_poison(&self.backup_pauses);
        let count = pauses.entry(info.id.clone()).or_insert_with(|| BackupPauseState {
            backups: 0,
            is_paused_by_user: info.state.status == ContainerStatus::Paused,
            interrupted: CancellationToken::new(),
        });
        count.backups += 1;
        Ok(Some(BackupPauseHandle {
            container,
            interrupted: count.interrupted.clone(),
            watchdog: watchdog.unwrap_or_default(),
        }))
    }

    async fn record_backup_pause_and_freeze(&self, container: &Container) -> Result<bool> {
        let id = container.info().id.clone();
        std::fs::create_dir_all(self.backup_pause_marker_dir())?;
        let marker = File::create(self.backup_pause_marker_dir().join(id.as_str()))?;
        // The process that froze it could thaw it in the middle of the snapshot.
        if self.is_frozen_externally(&container.info()) {
            self.remove_backup_pause_marker(id.as_str());
            return Err(Error::unavailable("it is frozen because its lease has expired"));
        }
        self.start_thaw_watchdog(&container.info(), marker);
        let frozen = self.freeze_with_lock_held(container).await;
        if !matches!(frozen, Ok(true)) {
            // Pausing can fail after the processes have been frozen.
            self.unpause_and_remove_backup_marker(container).await;
        }
        frozen
    }

    fn start_thaw_watchdog(&self, info: &ContainerInfo, marker: File) {
        self.dismiss_thaw_watchdog(info.id.as_str());
        match ThawWatchdog::spawn(&self.launcher.program_path(), &self.freezer_dir(info), marker) {
            Ok(watchdog) => drop(lock_ignoring_poison(&self.thaw_watchdogs).insert(info.id.0.clone(), watchdog)),
            Err(error) => {
                tracing::warn!(container = %info.id, %error, "no watchdog: a daemon crash would leave it paused");
            }
        }
    }

    fn dismiss_thaw_watchdog(&self, id: &str) {
        if let Some(watchdog) = lock_ignoring_poison(&self.thaw_watchdogs).remove(id) {
            watchdog.dismiss();
        }
    }

    /// Resumes the container if this was the last backup that needed it paused, and the user has not paused it.
    pub(crate) async fn end_backup_pause(&self, pause: BackupPauseHandle) {
        let _owned = pause.container.lock().await;
        if !pause.interrupted.is_cancelled() && self.decrement_backup_pause_count(&pause.container.info().id) {
            self.unpause_and_remove_backup_marker(&pause.container).await;
        }
    }

    /// Decrements the number of backups that need a container paused. Returns `true` if the container should now be
    /// resumed.
    fn decrement_backup_pause_count(&self, id: &ContainerId) -> bool {
        let mut pauses = lock_ignoring_poison(&self.backup_pauses);
        let Some(count) = pauses.get_mut(id) else { return false };
        count.backups -= 1;
        count.backups == 0 && pauses.remove(id).is_some_and(|count| !count.is_paused_by_user)
    }

    async fn unpause_and_remove_backup_marker(&self, container: &Container) {
        let id = container.info().id.clone();
        if container.info().state.status == ContainerStatus::Paused {
            if let Err(error) = self.thaw_with_lock_held(container).await {
                return tracing::error!(container = %id, %error, "cannot unpause a container after a backup");
            }
            self.events.emit_container_event(&container.info(), "unpause", &[]);
        }
        self.remove_backup_pause_marker(id.as_str());
    }

    /// Whether a container is paused only because of a volume backup, and not also by the user.
    pub(crate) fn is_paused_for_backup(&self, id: &ContainerId) -> bool {
        lock_ignoring_poison(&self.backup_pauses).get(id).is_some_and(|count| !count.is_paused_by_user)
    }

    /// Records that the user paused a container which a backup had already paused, so that it stays paused after the
    /// backup. Returns `false` if no backup has paused it, or the user already has.
    pub(super) fn keep_paused_after_backup(&self, id: &ContainerId) -> bool {
        let mut pauses = lock_ignoring_poison(&self.backup_pauses);
        let Some(count) = pauses.get_mut(id).filter(|count| !count.is_paused_by_user) else { return false };
        count.is_paused_by_user = true;
        self.remove_backup_pause_marker(id.as_str());
        true
    }

    /// Fails the volume backups that rely on this container being paused. Called when the container is about to resume,
    /// because its writes would make those backups inconsistent.
    pub(super) fn abort_backups_before_unpause(&self, id: &ContainerId) {
        if let Some(count) = lock_ignoring_poison(&self.backup_pauses).remove(id) {
            count.interrupted.cancel();
            self.remove_backup_pause_marker(id.as_str());
        }
    }

    /// Resumes the containers that the previous daemon left paused for backups.
    pub(crate) async fn unpause_after_crashed_backups(&self) {
        for mark in std::fs::read_dir(self.backup_pause_marker_dir()).into_iter().flatten().flatten() {
            let id = mark.file_name().to_string_lossy().into_owned();
            match self.registry.find(&id) {
                Ok(container) => {
                    let _owned = container.lock().await;
                    self.unpause_and_remove_backup_marker(&container).await;
                }
                Err(_) => self.remove_backup_pause_marker(&id),
            }
        }
    }

    pub(super) fn backup_pause_marker_dir(&self) -> PathBuf {
        self.config.exec_root.join(MARKER_DIR)
    }

    fn remove_backup_pause_marker(&self, id: &str) {
        self.dismiss_thaw_watchdog(id);
        if let Err(error) = std::fs::remove_file(self.backup_pause_marker_dir().join(id))
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(container = id, %error, "cannot remove the marker of a container paused for a backup");
        }
    }
}
