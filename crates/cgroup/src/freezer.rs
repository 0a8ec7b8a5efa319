//! The freezer of one cgroup.

use crate::PROCS_FILE;
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::path::Path;
use std::{fs, io};

/// The freezer in a directory of the cgroup v2 hierarchy, or of v1's freezer hierarchy. Its methods fail with
/// [`io::ErrorKind::NotFound`] if the cgroup does not exist.
#[derive(Debug, Clone, Copy)]
pub struct Freezer<'a>(pub &'a Path);

impl Freezer<'_> {
    /// Whether this cgroup itself was told to freeze.
    ///
    /// # Errors
    /// The cgroup cannot be read.
    pub fn is_frozen(self) -> io::Result<bool> {
        let file = if self.is_version_1() { "freezer.self_freezing" } else { "cgroup.freeze" };
        Ok(fs::read_to_string(self.0.join(file))?.trim() == "1")
    }

    /// Freezes or thaws the processes, without waiting for them.
    ///
    /// # Errors
    /// The cgroup cannot be written.
    pub fn set_frozen(self, is_frozen: bool) -> io::Result<()> {
        match self.is_version_1() {
            true => fs::write(self.0.join("freezer.state"), if is_frozen { "FROZEN" } else { "THAWED" }),
            false => fs::write(self.0.join("cgroup.freeze"), if is_frozen { "1" } else { "0" }),
        }
    }

    /// Kills the frozen processes, without letting them execute another instruction.
    ///
    /// # Errors
    /// The cgroup cannot be read or written.
    pub fn kill_frozen_processes(self) -> io::Result<()> {
        for pid in fs::read_to_string(self.0.join(PROCS_FILE))?.lines().filter_map(|line| line.parse().ok()) {
            // A process of another pid namespace is listed as 0, which would mean this process's group.
            match (pid > 0).then(|| kill(Pid::from_raw(pid), Signal::SIGKILL)) {
                None | Some(Ok(()) | Err(Errno::ESRCH)) => {}
                Some(Err(errno)) => return Err(errno.into()),
            }
        }
        // cgroup v1 delivers signals only after the thaw.
        self.set_frozen(false)
    }

    fn is_version_1(self) -> bool {
        self.0.join("freezer.state").exists()
    }
}
