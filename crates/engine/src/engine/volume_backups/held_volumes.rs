//! Lends the files of a backup to a caller that writes another format than tar.

use super::{BackupRequest, Engine, RunningBackup};
use skep_fs::disk_space::DiskSpace;
use skep_model::Result;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// The volumes of a backup, in a snapshot if possible. Dropping it resumes containers or removes the snapshot, and
/// blocks.
pub struct HeldVolumes(RunningBackup);

impl Engine {
    /// Prepares volumes for a backup as [`Engine::back_up_volumes_to_files`] does, for the caller to read.
    pub async fn hold_volumes_for_backup(&self, request: BackupRequest) -> Result<HeldVolumes> {
        self.begin_backup(request).await.map(HeldVolumes)
    }
}

impl HeldVolumes {
    /// Returns the directory to read for each volume, by the volume's name.
    #[must_use]
    pub fn directories(&self) -> BTreeMap<String, PathBuf> {
        self.0.sources.iter().map(|source| (source.name.clone(), source.directory.clone())).collect()
    }

    /// Confirms that what was read so far belongs to one instant. Without a snapshot, the containers resume if this is
    /// not called for a minute.
    ///
    /// # Errors
    /// A volume may have changed.
    pub fn confirm_unchanged(&self) -> io::Result<()> {
        self.0.progress.send_replace(());
        self.0.sources.iter().try_for_each(|source| {
            let changed = |error| io::Error::other(format!("volume {}: {error}", source.name));
            self.0.ensure_volume_unchanged(source).map_err(changed)
        })
    }

    /// Checks that a backup to the directory `destination` leaves room on the volumes' disk. Other disks may be filled.
    ///
    /// # Errors
    /// The directory is on the volumes' disk, and that is almost full.
    pub fn confirm_room(&self, destination: &File) -> io::Result<()> {
        let device = destination.metadata()?.dev();
        if self.0.sources.iter().all(|source| source.device != device)
            || DiskSpace::measure(destination)?.has_room_for(0)
        {
            return Ok(());
        }
        Err(io::Error::other("the disk of the volumes is almost full: free some space, or back up to another disk"))
    }
}
