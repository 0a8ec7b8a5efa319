//! Resets process state that is inherited from the daemon's parent and must not reach a container.

use crate::error::{LaunchError, ShimError};
use crate::sys;
use nix::sys::stat::{Mode, umask};
use std::ffi::CString;

/// The umask at boot, and in Docker's containers.
const UMASK: Mode = Mode::S_IWGRP.union(Mode::S_IWOTH);

/// Sets what every process of a shim inherits.
pub(crate) fn reset() -> Result<(), ShimError> {
    umask(UMASK);
    skep_cgroup::reset_affinity().map_err(ShimError::at("reset the CPU affinity"))?;
    // With SIGCHLD ignored the kernel reaps a child by itself, and tells nobody how it ended.
    sys::expect_children().map_err(ShimError::at("reset SIGCHLD"))
}

/// Gives this process, and with it the container's, the container's own session keyring. Keys in
/// the one of the daemon belong to who logged in to start it.
pub(crate) fn enter_keyring(container_id: &str) -> Result<(), LaunchError> {
    let name = CString::new(format!("_ses.{container_id}")).map_err(LaunchError::runtime)?;
    match sys::join_session_keyring(&name) {
        // A kernel without keyrings, or a machine that is a container whose filter forbids them:
        // then nobody in it can use them either.
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EPERM)) => Ok(()),
        joined => joined.map_err(|error| LaunchError::runtime(format!("join session keyring: {error}"))),
    }
}
