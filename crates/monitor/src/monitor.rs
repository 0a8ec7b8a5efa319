//! Supervises a running process until its exit is recorded. Also handles the `execve` with which the shim replaces
//! itself by the smaller monitor program.

use crate::error::{ShimError, log_error};
use crate::event_loop::ShimEventLoop;
use crate::json_files::write_json_atomically;
use nix::fcntl::AtFlags;
use nix::sys::wait::{WaitPidFlag, waitpid};
use serde::{Deserialize, Serialize};
use skep_cgroup::CgroupDirs;
use skep_model::shim_protocol::ExitRecord;
use std::convert::Infallible;
use std::ffi::CString;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// All the state needed to supervise a running container or exec process. The shim passes it on when it executes the
/// monitor program.
#[derive(Serialize, Deserialize)]
pub struct ProcessMonitor {
    pub run_dir: PathBuf,
    pub server: ShimEventLoop,
    /// The cleanup to do after a container exits; `None` for an exec.
    pub clean_up: Option<ContainerResourcesToCleanUp>,
}

/// The resources to clean up after a container exits.
#[derive(Serialize, Deserialize)]
pub struct ContainerResourcesToCleanUp {
    /// The container's cgroup path, as in the OCI spec.
    pub groups: PathBuf,
    /// libcontainer's state directory for the container.
    pub state_dir: PathBuf,
    /// Whether leftover processes must be killed, because the container has no PID namespace of its own.
    pub kill_rest: bool,
}

impl ProcessMonitor {
    /// Replaces this process with the small monitor executable `program`, keeping its PID, arguments, children and
    /// descriptors. Returns only if the host forbids executing `program`. The caller must then supervise the container
    /// itself with [`ProcessMonitor::run_until_exit`].
    pub fn exec_monitor_binary(&self, program: OwnedFd) {
        let Err(error) = self.pass_state_and_execve(program);
        log_error(&format!("cannot execute the monitor, so the shim uses more memory: {error}"));
    }

    fn pass_state_and_execve(&self, program: OwnedFd) -> io::Result<Infallible> {
        nix::unistd::dup2_stdin(skep_os::create_sealed_memfd(c"state", &serde_json::to_vec(self)?)?)?;
        let args = std::env::args_os().map(|word| CString::new(word.into_vec())).collect::<Result<Vec<_>, _>>()?;
        // `TZ`, for syslog timestamps, is the only environment variable that the monitor needs.
        let zone = std::env::var("TZ").ok().map(|zone| CString::new(format!("TZ={zone}"))).transpose()?;
        nix::unistd::execveat(program, c"", &args, zone.as_slice(), AtFlags::AT_EMPTY_PATH).map_err(io::Error::from)
    }

    /// Reads the state that [`ProcessMonitor::exec_monitor_binary`] passed on standard input.
    ///
    /// # Errors
    /// This program was not started by a shim.
    pub fn read_state_from_stdin() -> Result<Self, ShimError> {
        set_process_name();
        let read = || -> io::Result<Self> {
            let mut state = File::from(io::stdin().as_fd().try_clone_to_owned()?);
            let mut bytes = Vec::new();
            state.rewind()?;
            state.read_to_end(&mut bytes)?;
            nix::unistd::dup2_stdin(File::open("/dev/null")?)?;
            Ok(serde_json::from_slice(&bytes)?)
        };
        read().map_err(ShimError::for_failed_step("read the shim's state"))
    }

    /// Serves clients until the process exits, then cleans up and records and reports the exit.
    ///
    /// # Errors
    /// A system call fails, or the run directory is gone.
    pub fn run_until_exit(mut self) -> Result<(), ShimError> {
        let (exit_code, at) = self.server.run_until_process_exits()?;
        let oom_killed = self.clean_up.is_some_and(ContainerResourcesToCleanUp::remove_cgroups_and_state);
        let record = ExitRecord { exit_code, at, oom_killed, error: String::new(), started: true };
        write_json_atomically(&self.run_dir, "exit.json", &record)?;
        self.server.report_exit_to_clients(record)
    }
}

impl ContainerResourcesToCleanUp {
    /// Removes the container's cgroups and libcontainer's state directory. Returns whether the container was
    /// OOM-killed.
    fn remove_cgroups_and_state(self) -> bool {
        let groups = CgroupDirs::from_cgroup_path(&self.groups);
        let oom_killed = groups.oom_kill_count() > 0;
        if self.kill_rest {
            groups.kill_all_processes(reap_all_children);
        }
        groups.remove();
        // A leftover is harmless: the engine removes the whole run directory later.
        let _ = std::fs::remove_dir_all(self.state_dir);
        oom_killed
    }
}

/// Sets the process name that `top` and `pgrep` show. This program is executed from a file descriptor, so the kernel
/// would otherwise name it after that descriptor.
pub fn set_process_name() {
    // PR_SET_NAME fails only for an invalid pointer.
    let _ = nix::sys::prctl::set_name(c"skep-shim");
}

/// Reaps all exited children. There may be several, because a shim becomes the parent of any processes that its
/// container left behind.
pub fn reap_all_children() {
    while waitpid(None, Some(WaitPidFlag::WNOHANG)).is_ok_and(|status| status.pid().is_some()) {}
}
