//! Stores a container's record, log and writable layer in a tmpfs, so that a task can be replaced on a full disk.
//! Freeing disk space for it would not do, because whatever has filled the disk may still be writing.
//!
//! The tmpfs has the layout of a data root. It outlives the daemon, but not a reboot.

use crate::data_dir_permissions::create_private_dir;
use crate::dir_cleanup::remove_dir_best_effort;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use skep_model::{Error, Result};
use std::path::Path;

/// The size and the number of a container's log files.
pub(super) const LOG_ROTATION: (u64, u32) = (512 * 1024, 2);
/// The container may be the one that has filled the disk.
const MOUNT_OPTIONS: &str = "mode=700,size=64m,nr_inodes=16k";
/// A larger writable layer is not kept after the container's exit.
const EXITED_LAYER_BYTES_MAX: u64 = 1 << 20;

pub(super) fn create(root: &Path) -> Result<()> {
    create_private_dir(root)?;
    mount(Some("skep-container"), root, Some("tmpfs"), MsFlags::empty(), Some(MOUNT_OPTIONS)).map_err(|errno| {
        remove(root);
        Error::internal(format!("the disk is full, and memory cannot be mounted instead ({errno}): see skep system df"))
    })
}

/// Empties a large writable layer, so that the history of a crashing task does not use up the memory.
pub(super) fn shrink_after_exit(upper: &Path) {
    if skep_os::estimate_file_bytes(upper) <= EXITED_LAYER_BYTES_MAX {
        return;
    }
    for entry in std::fs::read_dir(upper).into_iter().flatten().flatten() {
        if std::fs::remove_file(entry.path()).is_err() {
            remove_dir_best_effort(&entry.path());
        }
    }
}

/// Does nothing if `root` does not exist.
pub(super) fn remove(root: &Path) {
    // Fails with EINVAL or ENOENT if nothing is mounted there.
    let _ = umount2(root, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW);
    remove_dir_best_effort(root);
}
