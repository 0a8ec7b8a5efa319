//! Fills a volume from this node's disk, for a service whose bind mount or anonymous volume becomes a named volume.

use super::Engine;
use crate::volume::disk_usage::size_on_disk;
use crate::volume::driver::check_volume_name;
use skep_fs::copy_dir_tree::copy_tree;
use skep_fs::dedicated_thread;
use skep_model::project_paths::CONTENT;
use skep_model::{Error, Result};
use std::fs;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown};
use std::path::{Path, PathBuf};

/// A copy from the host to a volume.
#[derive(Debug, Clone)]
pub struct VolumeImport {
    pub volume: String,
    pub source: PathBuf,
    /// Whether the copy is the subpath [`CONTENT`] instead of the whole volume. A single file must be.
    pub is_subpath: bool,
}

impl Engine {
    /// Checks that the import can work once its source is unused. If that is an anonymous volume, it outlives its
    /// container from now on.
    pub async fn prepare_volume_import(&self, import: VolumeImport) -> Result<()> {
        check_volume_name(&import.volume)?;
        let engine = self.clone();
        dedicated_thread::spawn_and_wait("volume", move || {
            engine.check_import_source(&import)?;
            for volume in engine.volume_list() {
                if volume.anonymous && Path::new(&volume.mountpoint) == import.source {
                    engine.volumes.keep_after_container_removal(&volume.name)?;
                    engine.volumes.update_record(&volume.name, volume.created, |volume| volume.anonymous = false)?;
                }
            }
            Ok(())
        })
        .await
    }

    /// Atomically gives a volume a copy of the source. Earlier content is kept in a new volume, whose name is returned.
    ///
    /// # Errors
    /// A running container uses the volume or writes to the source, or the disk has no room.
    pub async fn import_volume(&self, import: VolumeImport) -> Result<Option<String>> {
        check_volume_name(&import.volume)?;
        let engine = self.clone();
        dedicated_thread::spawn_and_wait("volume", move || {
            let copies = &engine.volumes.copies;
            let name = &import.volume;
            copies.with_volume_transfer_lock(name, || {
                engine.stage_import(&import).inspect_err(|_| copies.discard_staged_content(name))?;
                engine.replace_with_staged_content(name)
            })
        })
        .await
    }

    fn check_import_source(&self, VolumeImport { volume, source, is_subpath }: &VolumeImport) -> Result<()> {
        let shown = source.display();
        let metadata = fs::metadata(source).map_err(|error| Error::invalid(format!("cannot read {shown}: {error}")))?;
        let bytes = match (metadata.is_dir(), metadata.is_file() && *is_subpath) {
            (true, _) => size_on_disk(&source.canonicalize()?)?,
            (_, true) => metadata.len(),
            _ => {
                let advice = "if it is a file, create one of that name in the project, which may be empty";
                return Err(Error::invalid(format!("{shown} is no directory: {advice}")));
            }
        };
        if self.volumes.copies.staging_dir().starts_with(source) {
            return Err(Error::invalid(format!("{shown} contains this node's volumes")));
        }
        if !self.volumes.copies.available_disk_space(std::slice::from_ref(volume))?.has_room_for(bytes) {
            return Err(Error::conflict(format!("the disk has no room for a copy of {shown}: free some space")));
        }
        Ok(())
    }

    fn stage_import(&self, import: &VolumeImport) -> Result<()> {
        self.check_import_source(import)?;
        self.require_no_writer(&import.source)?;
        let copies = &self.volumes.copies;
        copies.discard_staged_content(&import.volume);
        fs::DirBuilder::new().recursive(true).mode(0o700).create(copies.staging_dir())?;
        let root = copies.staging_dir().join(&import.volume);
        fs::create_dir(&root)?;
        let copy = if import.is_subpath { root.join(CONTENT) } else { root };
        let metadata = fs::metadata(&import.source)?;
        if metadata.is_dir() {
            fs::create_dir_all(&copy)?;
            copy_tree(&import.source, &copy)?;
        } else {
            fs::copy(&import.source, &copy)?;
            chown(&copy, Some(metadata.uid()), Some(metadata.gid()))?;
        }
        self.require_no_writer(&import.source)
    }

    fn require_no_writer(&self, source: &Path) -> Result<()> {
        for info in self.list_containers().iter().filter(|info| info.state.status.is_running()) {
            if info.mounts.iter().any(|mount| mount.rw && Path::new(&mount.source).starts_with(source)) {
                let name = info.name.trim_start_matches('/');
                return Err(Error::conflict(format!("container {name} uses {}: stop it first", source.display())));
            }
        }
        Ok(())
    }
}
