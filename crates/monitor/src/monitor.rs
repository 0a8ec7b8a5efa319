//! From the running process to the exit record, and the change of program on the way.

use crate::error::{ShimError, complain};
use crate::files::write_json;
use crate::serve::Server;
use nix::fcntl::AtFlags;
use nix::sys::wait::{WaitPidFlag, waitpid};
use serde::{Deserialize, Serialize};
use skep_cgroup::Groups;
use skep_model::shim::ExitRecord;
use std::convert::Infallible;
use std::ffi::CString;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// All that a shim knows once its process runs.
#[derive(Serialize, Deserialize)]
pub struct Monitor {
    pub run_dir: PathBuf,
    pub server: Server,
    /// `None` for an exec.
    pub clean_up: Option<CleanUp>,
}

/// The remains of a container that has ended.
#[derive(Serialize, Deserialize)]
pub struct CleanUp {
    /// Path of its control groups, as in the OCI specification.
    pub groups: PathBuf,
    /// libcontainer's folder for it.
    pub state_dir: PathBuf,
    /// Whether its other processes outlive the first: it has no process namespace of its own.
    pub kill_rest: bool,
}

impl Monitor {
    /// Goes on in `program`, the monitor's own, with this process's pid, arguments, children and descriptors.
    /// Returns only where the machine forbids that; [`Monitor::run`] does the same work here.
    pub fn hand_over(&self, program: OwnedFd) {
        let Err(error) = self.execute(program);
        complain(&format!("cannot execute the monitor, and so keeps more memory: {error}"));
    }

    fn execute(&self, program: OwnedFd) -> io::Result<Infallible> {
        nix::unistd::dup2_stdin(skep_os::memory_file(c"state", &serde_json::to_vec(self)?)?)?;
        let args = std::env::args_os().map(|word| CString::new(word.into_vec())).collect::<Result<Vec<_>, _>>()?;
        // The time zone of syslog lines is all that it takes from the environment.
        let zone = std::env::var("TZ").ok().map(|zone| CString::new(format!("TZ={zone}"))).transpose()?;
        Ok(nix::unistd::execveat(program, c"", &args, zone.as_slice(), AtFlags::AT_EMPTY_PATH)?)
    }

    /// Takes what [`Monitor::hand_over`] left on standard input.
    ///
    /// # Errors
    /// This program was started in another way.
    pub fn inherit() -> Result<Self, ShimError> {
        set_name();
        let read = || -> io::Result<Self> {
            let mut state = File::from(io::stdin().as_fd().try_clone_to_owned()?);
            let mut bytes = Vec::new();
            state.rewind()?;
            state.read_to_end(&mut bytes)?;
            nix::unistd::dup2_stdin(File::open("/dev/null")?)?;
            Ok(serde_json::from_slice(&bytes)?)
        };
        read().map_err(ShimError::at("read the shim's state"))
    }

    /// Serves until the process has ended, cleans up, and records and reports the end.
    ///
    /// # Errors
    /// The kernel's, or the run directory is gone.
    pub fn run(mut self) -> Result<(), ShimError> {
        let (exit_code, at) = self.server.run_to_exit()?;
        let oom_killed = self.clean_up.is_some_and(CleanUp::run);
        let record = ExitRecord { exit_code, at, oom_killed, error: String::new(), started: true };
        write_json(&self.run_dir, "exit.json", &record)?;
        self.server.finish(record)
    }
}

impl CleanUp {
    /// Returns whether the container was killed for want of memory.
    fn run(self) -> bool {
        let groups = Groups::of_path(&self.groups);
        let oom_killed = groups.oom_kills() > 0;
        if self.kill_rest {
            groups.kill_all(reap_all);
        }
        groups.remove();
        let _ = std::fs::remove_dir_all(self.state_dir);
        oom_killed
    }
}

/// Names this process for `top` and `pgrep`; the kernel would name it after a descriptor.
pub fn set_name() {
    let _ = nix::sys::prctl::set_name(c"skep-shim");
}

/// Reaps every child that has ended: a shim is the parent of whatever its container left behind.
pub fn reap_all() {
    while waitpid(None, Some(WaitPidFlag::WNOHANG)).is_ok_and(|status| status.pid().is_some()) {}
}
