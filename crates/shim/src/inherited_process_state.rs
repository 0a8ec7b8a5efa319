//! Resets process state that is inherited from the daemon's parent and must not reach a container.

use crate::error::{LaunchError, ShimError};
use crate::syscalls;
use nix::sys::stat::{Mode, umask};
use std::ffi::CString;

/// The umask for containers, 022. It is both the system's default at boot and Docker's.
const UMASK: Mode = Mode::S_IWGRP.union(Mode::S_IWOTH);

/// Resets the umask, CPU affinity and SIGCHLD disposition that the shim's children inherit.
pub(crate) fn reset_inherited_state() -> Result<(), ShimError> {
    umask(UMASK);
    skep_cgroup::reset_cpu_affinity().map_err(ShimError::for_failed_step("reset the CPU affinity"))?;
    // If SIGCHLD is ignored, the kernel reaps children itself and their exit status is lost.
    syscalls::reset_sigchld().map_err(ShimError::for_failed_step("reset SIGCHLD"))
}

/// Joins the container's own session keyring, which the container's process then inherits. It must not inherit the
/// daemon's keyring, because those keys belong to the user who started the daemon.
pub(crate) fn join_container_keyring(container_id: &str) -> Result<(), LaunchError> {
    let name = CString::new(format!("_ses.{container_id}")).map_err(LaunchError::runtime_failure)?;
    match syscalls::join_session_keyring(&name) {
        // The kernel has no keyrings, or the host is itself a container whose seccomp filter forbids them. Containers
        // cannot use them either in that case.
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EPERM)) => Ok(()),
        joined => joined.map_err(|error| LaunchError::runtime_failure(format!("join session keyring: {error}"))),
    }
}
