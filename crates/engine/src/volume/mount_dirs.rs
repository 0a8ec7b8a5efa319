//! Mount points of volumes below the exec root, and the containers that use each.

use skep_model::Result;
use skep_model::id::ContainerId;
use skep_os::lock_ignoring_poison;
use std::collections::HashMap;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};
use tokio::sync::OwnedMutexGuard;

/// The volumes' mount points, with a lock for each.
#[derive(Debug)]
pub(crate) struct VolumeMountPoints {
    root: PathBuf,
    turns: Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>,
}

impl VolumeMountPoints {
    pub(super) fn new(root: PathBuf) -> Self {
        Self { root, turns: Mutex::default() }
    }

    /// Returns a volume's mount point.
    pub(super) fn mount_point(&self, name: &str) -> PathBuf {
        self.root.join(name).join("fs")
    }

    /// Acquires the lock that serializes mounting, unmounting and removing this volume.
    pub(super) async fn lock_volume(&self, name: &str) -> OwnedMutexGuard<()> {
        let turn = {
            let mut turns = lock_ignoring_poison(&self.turns);
            turns.retain(|_, held| held.strong_count() > 0);
            match turns.get(name).and_then(Weak::upgrade) {
                Some(held) => held,
                None => {
                    let fresh = Arc::default();
                    turns.insert(name.to_owned(), Arc::downgrade(&fresh));
                    fresh
                }
            }
        };
        turn.lock_owned().await
    }

    /// Returns the IDs of the containers that use a volume.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub(super) fn containers_using_volume(&self, name: &str) -> std::io::Result<Vec<String>> {
        let entries = match std::fs::read_dir(self.root.join(name).join("users")) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
            other => other?,
        };
        entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }

    /// Whether it is certain that no container uses the volume. Returns `false` if its containers cannot be listed.
    pub(super) fn is_volume_unused(&self, name: &str) -> bool {
        match self.containers_using_volume(name) {
            Ok(users) => users.is_empty(),
            Err(error) => {
                tracing::warn!(volume = name, %error, "a volume stays mounted: its users cannot be listed");
                false
            }
        }
    }

    pub(super) fn register_container(&self, name: &str, user: &ContainerId) -> Result<()> {
        let users = self.root.join(name).join("users");
        std::fs::create_dir_all(&users)?;
        // Restrict access, because this directory exposes the volumes' content.
        std::fs::set_permissions(&self.root, std::fs::Permissions::from_mode(0o700))?;
        std::fs::create_dir_all(self.mount_point(name))?;
        std::fs::write(users.join(&user.0), "")?;
        Ok(())
    }

    /// Records that the container `user` no longer uses the volume `name`. Returns `true` if no other container uses
    /// that volume.
    pub(super) fn unregister_container(&self, name: &str, user: &str) -> bool {
        let was_one = std::fs::remove_file(self.root.join(name).join("users").join(user)).is_ok();
        was_one && self.is_volume_unused(name)
    }

    /// Removes a volume's mount point and bookkeeping directories. Any that are not empty are left in place, so that a
    /// mount which could not be unmounted can still be found.
    pub(super) fn remove_dirs_if_empty(&self, name: &str) {
        let directory = self.root.join(name);
        for path in [directory.join("fs"), directory.join("users"), directory] {
            // ENOENT, ENOTEMPTY and EBUSY are expected.
            let _ = std::fs::remove_dir(path);
        }
    }

    pub(super) fn volume_names(&self) -> Vec<String> {
        let entries = std::fs::read_dir(&self.root).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
    }
}
