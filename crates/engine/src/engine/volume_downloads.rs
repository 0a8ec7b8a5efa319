//! A restore in two steps: the download, while containers may still use the volume, and the switch to it. The functions
//! that change something block, and need a dedicated thread.

use super::Engine;
use super::volume_restore_and_move::VolumeOverwritePolicy;
use crate::volume::archive::VolumeTransfers;
use crate::volume::downloads::{DownloadPhase, DownloadState, staging_name};
use crate::volume::driver::check_volume_name;
use skep_fs::dedicated_thread;
use skep_image::unpack_volume::FileFiller;
use skep_model::{Error, Result};
use skep_os::lock_ignoring_poison;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

/// A download that nobody uses or discards is removed after this time. Other volumes of its backup may take hours.
const UNUSED_TIME_MAX: Duration = Duration::from_secs(12 * 3600);

/// Receives the content of one download.
pub struct VolumeDownload<'a> {
    transfers: &'a VolumeTransfers,
    staging_name: &'a str,
    state: &'a Mutex<DownloadState>,
}

impl VolumeDownload<'_> {
    /// The result adds the content that the tar has left out.
    pub fn unpack(&self, tar: impl Read) -> Result<FileFiller> {
        self.transfers.unpack_to_staging_dir(self.staging_name, &BTreeSet::new(), tar)?;
        Ok(FileFiller::new(&self.transfers.staging_dir().join(self.staging_name))?)
    }

    pub fn state(&self) -> MutexGuard<'_, DownloadState> {
        lock_ignoring_poison(self.state)
    }

    /// Without this, the switch would wait for the disk while the service is stopped.
    fn sync(&self) -> io::Result<()> {
        Ok(rustix::fs::syncfs(File::open(self.transfers.staging_dir())?)?)
    }
}

impl Engine {
    /// Has `fill` write new content beside a volume, unless that of `source` is there already. The inner error is that
    /// of `fill`. A download that fails leaves nothing behind.
    pub fn download_volume<E: From<io::Error>>(
        &self,
        name: &str,
        source: &str,
        fill: impl FnOnce(&VolumeDownload<'_>) -> std::result::Result<(), E>,
    ) -> Result<std::result::Result<(), E>> {
        let transfers = &self.volumes.copies;
        self.with_download_lock(name, |staging_name| {
            if self
                .find_download(name, source)
                .is_some_and(|state| lock_ignoring_poison(&state).phase == DownloadPhase::Complete)
            {
                return Ok(Ok(()));
            }
            let state = Arc::new(Mutex::new(DownloadState { source: source.to_owned(), ..DownloadState::default() }));
            transfers.downloads.by_volume().insert(name.to_owned(), Arc::clone(&state));
            let download = VolumeDownload { transfers, staging_name, state: &state };
            let filled = fill(&download).and_then(|()| Ok(download.sync()?));
            if filled.is_ok() {
                download.state().phase = DownloadPhase::Complete;
                self.shared
                    .tasks
                    .spawn_background(self.clone().expire_download(name.to_owned(), Arc::downgrade(&state)));
            } else {
                self.remove_download(name);
            }
            Ok(filled)
        })
    }

    pub fn volume_download_state(&self, name: &str) -> Option<DownloadState> {
        let state = lock_ignoring_poison(self.volumes.copies.downloads.by_volume().get(name)?).clone();
        (!matches!(state.phase, DownloadPhase::Switched(_))).then_some(state)
    }

    /// Lists the volumes whose restore has not ended. Their service may be stopped for the switch, but still needs them.
    pub(super) fn volumes_being_restored(&self) -> Vec<String> {
        self.volumes.copies.downloads.by_volume().keys().cloned().collect()
    }

    /// Lists the names of the running containers that would prevent a switch.
    pub fn running_users_of_volume(&self, name: &str) -> Vec<String> {
        let users = self.running_containers_with_volumes(&[name.to_owned()].into());
        users.iter().map(|user| user.name.trim_start_matches('/').to_owned()).collect()
    }

    /// Fails if a switch would be refused now.
    pub fn check_volume_can_switch(&self, name: &str, force: bool) -> Result<()> {
        check_volume_name(name)?;
        self.check_volume_replaceable(name, VolumeOverwritePolicy::of_restore(force))
    }

    /// Gives a volume the content that was downloaded from `source`, as [`Self::volume_restore`] does. The download
    /// stays if the volume is still in use. Until the next download or discard, a repeat changes nothing.
    pub fn switch_volume_to_download(&self, name: &str, source: &str, force: bool) -> Result<Option<String>> {
        let transfers = &self.volumes.copies;
        self.with_download_lock(name, |staging_name| {
            let missing = || Error::not_found(format!("volume {name} has no download of that backup: restore again"));
            let state = self.find_download(name, source).ok_or_else(missing)?;
            match &lock_ignoring_poison(&state).phase {
                DownloadPhase::Running => return Err(missing()),
                DownloadPhase::Switched(replaced) => return Ok(replaced.clone()),
                DownloadPhase::Complete => {}
            }
            transfers.with_volume_transfer_lock(name, || {
                self.check_volume_can_switch(name, force)?;
                transfers.discard_staged_content(name);
                std::fs::rename(transfers.staging_dir().join(staging_name), transfers.staging_dir().join(name))?;
                let switched = self.restore_from_staging_dir(name, VolumeOverwritePolicy::of_restore(force), true);
                let replaced = switched.inspect_err(|_| self.remove_download(name))?;
                lock_ignoring_poison(&state).phase = DownloadPhase::Switched(replaced.clone());
                Ok(replaced)
            })
        })
    }

    pub fn discard_volume_download(&self, name: &str) -> Result<()> {
        self.with_download_lock(name, |_| {
            self.remove_download(name);
            Ok(())
        })
    }

    fn with_download_lock<T>(&self, name: &str, work: impl FnOnce(&str) -> Result<T>) -> Result<T> {
        check_volume_name(name)?;
        let staging_name = staging_name(name);
        let locked = self.volumes.copies.with_volume_transfer_lock(&staging_name, || Ok(work(&staging_name)));
        locked.map_err(|_| Error::conflict(format!("volume {name} is being restored: try again afterwards")))?
    }

    fn find_download(&self, name: &str, source: &str) -> Option<Arc<Mutex<DownloadState>>> {
        self.volumes
            .copies
            .downloads
            .by_volume()
            .get(name)
            .filter(|state| lock_ignoring_poison(state).source == source)
            .cloned()
    }

    fn remove_download(&self, name: &str) {
        self.volumes.copies.downloads.by_volume().remove(name);
        self.volumes.copies.discard_staged_content(&staging_name(name));
    }

    async fn expire_download(self, name: String, state: Weak<Mutex<DownloadState>>) {
        tokio::time::sleep(UNUSED_TIME_MAX).await;
        if state.strong_count() > 0
            && let Err(error) =
                dedicated_thread::spawn_and_wait("volume", move || self.discard_volume_download(&name)).await
        {
            tracing::warn!(%error, "cannot remove the unused download of a backup");
        }
    }
}
