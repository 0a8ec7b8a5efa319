//! The shim: the parent process of one container or one exec.
//!
//! Creates the container's mount and network namespaces and starts the process; [`skep_monitor`] does the rest. See
//! [`skep_model::shim`] for the contract with the engine. The shim is single-threaded, because libcontainer forks
//! without exec and changes process-wide state.
//!
//! Never: configures networks beyond creating a namespace, reads the engine's records, or outlives its process by
//! longer than it takes to deliver the last output.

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

/// The monitor binary, which the engine passes to each shim.
pub static MONITOR: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/skep-monitor"));

/// Runs `skep shim <run directory>` and returns [the shim's exit status](skep_monitor::exit_status).
pub fn main(run_dir: &Path) -> u8 {
    #[cfg(target_arch = "x86_64")]
    older_kernels::enable_mount_setattr_fallback();
    skep_monitor::exit_status(start::run(run_dir))
}
