//! The shim: the parent process of one container or one exec.
//!
//! It creates the container's mount and network namespaces and starts the process, which [`skep_monitor`] then
//! supervises. See [`skep_model::shim_protocol`] for the contract with the engine. The shim is single-threaded, because
//! libcontainer forks without exec and changes process-wide state.
//!
//! The shim never configures networks beyond creating a namespace, and never reads the engine's state files. It exits
//! as soon as its process has ended and the last output is delivered.

mod caps_and_seccomp;
mod container_init;
mod device_cgroup_bpf;
mod device_mounts;
mod error;
mod exec;
mod exec_error_pipe;
mod executable_lookup;
mod file_limit;
mod inherited_process_state;
mod launch;
mod mount_destinations;
mod oci_bundle;
mod old_kernel_mounts;
mod process_start_time;
mod rootfs;
mod seccomp;
mod secret_env;
mod start;
mod stdio;
mod syscalls;
mod user_namespace;
mod workdir;

use std::path::Path;

/// The embedded executable of the monitor, a small supervisor program. Once a container runs, the shim process that
/// launched it replaces itself with the monitor. The engine passes this executable to each shim.
pub static MONITOR: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/skep-monitor"));

/// Runs `skep shim <run directory>` and returns [the shim's exit status](skep_monitor::log_error_and_return_exit_code).
pub fn main(run_dir: &Path) -> u8 {
    let is_hook = std::env::var_os(old_kernel_mounts::HOOK_VARIABLE).is_some();
    let outcome = if is_hook { old_kernel_mounts::run_hook(run_dir) } else { start::run_shim(run_dir) };
    skep_monitor::log_error_and_return_exit_code(outcome)
}
