//! The shim: the parent process of one container or one exec.
//!
//! It creates the container's mount and network namespaces and starts the process, which [`skep_monitor`] then
//! supervises. See [`skep_model::shim`] for the contract with the engine. The shim is single-threaded, because
//! libcontainer forks without exec and changes process-wide state.
//!
//! The shim never configures networks beyond creating a namespace, and never reads the engine's state files. It exits
//! as soon as its process has ended and the last output is delivered.

mod bundle;
mod confine;
mod devices;
mod error;
mod exec;
mod filter;
mod inherited_state;
mod init;
mod launch;
mod lookup;
#[cfg(target_arch = "x86_64")]
mod older_kernels;
mod rootfs;
mod start;
mod start_time;
mod status_pipe;
mod stdio;
mod sys;
mod users;
mod workdir;

use std::path::Path;

/// The executable of the monitor, a small program that replaces a shim once its container runs. The engine passes it to
/// each shim.
pub static MONITOR: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/skep-monitor"));

/// Runs `skep shim <run directory>` and returns [the shim's exit status](skep_monitor::exit_status).
pub fn main(run_dir: &Path) -> u8 {
    #[cfg(target_arch = "x86_64")]
    older_kernels::enable_mount_setattr_fallback();
    skep_monitor::exit_status(start::run(run_dir))
}
