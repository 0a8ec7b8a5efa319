//! A managed plugin's run directory: `s` holds its socket, `m` its propagated mounts.

use crate::paths::Paths;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use skep_model::container::ContainerInfo;
use skep_model::{Error, Result};
use std::path::PathBuf;

/// The folders that a plugin's container shares with us. What is mounted in `m` on either
/// side is seen on the other.
///
/// # Errors
/// When they cannot be made.
pub(crate) fn make(paths: &Paths, id: &str) -> Result<()> {
    let dir = paths.plugin_run_dir(id);
    let shared = dir.join("m");
    for folder in [&shared, &dir.join("s")] {
        std::fs::create_dir_all(folder)?;
    }
    if crate::sys::propagation::is_shared_mount(&shared)? {
        return Ok(());
    }
    let change = |source: Option<&PathBuf>, flags| mount(source, &shared, None::<&str>, flags, None::<&str>);
    // Private in between, so that it shares with nobody but those who get it from here.
    change(Some(&shared), MsFlags::MS_BIND)
        .and_then(|()| change(None, MsFlags::MS_PRIVATE))
        .and_then(|()| change(None, MsFlags::MS_SHARED))
        .map_err(|errno| Error::internal(format!("share {}: {}", shared.display(), errno.desc())))
}

pub(crate) fn clear(paths: &Paths, id: &str) {
    let dir = paths.plugin_run_dir(id);
    // Not a mount point where making it failed.
    while umount2(&dir.join("m"), MntFlags::MNT_DETACH).is_ok() {}
    let _ = std::fs::remove_dir(dir.join("m"));
    let _ = std::fs::remove_dir_all(dir.join("s"));
    let _ = std::fs::remove_dir(dir);
}

/// Before a plugin's container starts.
pub(crate) fn prepare(paths: &Paths, info: &ContainerInfo) -> Result<()> {
    if info.plugin.is_empty() {
        return Ok(());
    }
    make(paths, &info.plugin)?;
    // The socket of the last run answers nobody, and stands in the way of the next.
    let sockets = paths.plugin_run_dir(&info.plugin).join("s");
    for entry in std::fs::read_dir(sockets)?.flatten() {
        std::fs::remove_file(entry.path())?;
    }
    Ok(())
}
