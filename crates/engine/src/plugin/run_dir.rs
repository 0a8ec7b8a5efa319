//! A managed plugin's run directory. The subdirectory `s` holds the plugin's socket, and `m` holds its propagated
//! mounts.

use crate::dir_cleanup::remove_dir_best_effort;
use crate::paths::EnginePaths;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use skep_model::container::ContainerInfo;
use skep_model::{Error, Result};
use std::path::PathBuf;

/// Creates the host directories that a plugin's container shares: one for its socket, and one in which mounts propagate
/// between the plugin and the host.
///
/// # Errors
/// The directories or the shared mount cannot be created.
pub(crate) fn create_socket_and_mount_dirs(paths: &EnginePaths, id: &str) -> Result<()> {
    let dir = paths.plugin_run_dir(id);
    let shared = dir.join("m");
    for directory in [&shared, &dir.join("s")] {
        std::fs::create_dir_all(directory)?;
    }
    if crate::sys::mount_propagation::is_shared_mount(&shared)? {
        return Ok(());
    }
    let change = |source: Option<&PathBuf>, flags| mount(source, &shared, None::<&str>, flags, None::<&str>);
    // Make it private first, so that it starts a new peer group.
    change(Some(&shared), MsFlags::MS_BIND)
        .and_then(|()| change(None, MsFlags::MS_PRIVATE))
        .and_then(|()| change(None, MsFlags::MS_SHARED))
        .map_err(|errno| Error::internal(format!("share {}: {}", shared.display(), errno.desc())))
}

pub(crate) fn clear_plugin_run_dir(paths: &EnginePaths, id: &str) {
    let dir = paths.plugin_run_dir(id);
    // It is not a mount point if its setup failed.
    while umount2(&dir.join("m"), MntFlags::MNT_DETACH).is_ok() {}
    let _ = std::fs::remove_dir(dir.join("m"));
    remove_dir_best_effort(&dir.join("s"));
    // Fails with ENOTEMPTY if a mount is stuck, whose content must not be deleted.
    let _ = std::fs::remove_dir(dir);
}

/// Prepares the run directory before a plugin's container starts. Does nothing for other containers.
pub(crate) fn prepare_plugin_run_dir(paths: &EnginePaths, info: &ContainerInfo) -> Result<()> {
    if info.plugin.is_empty() {
        return Ok(());
    }
    create_socket_and_mount_dirs(paths, &info.plugin)?;
    // Remove the previous run's stale socket, which would block the new one.
    let sockets = paths.plugin_run_dir(&info.plugin).join("s");
    for entry in std::fs::read_dir(sockets)?.flatten() {
        std::fs::remove_file(entry.path())?;
    }
    Ok(())
}
