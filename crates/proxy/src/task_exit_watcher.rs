//! Checks whether a task's process is still alive. The proxy checks this itself because another container may get the
//! address of an exited task, and there may be no agent or manager to report that.

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};

/// A pidfd-based watch on a task's process. The default value watches nothing and never reports an exit.
#[derive(Default)]
pub(crate) struct TaskProcessExitWatcher {
    pidfd: Option<OwnedFd>,
    has_exited: AtomicBool,
}

impl TaskProcessExitWatcher {
    /// Starts watching a process. A `pid` of 0 watches nothing.
    pub(crate) fn for_pid(pid: u32) -> Self {
        let Some(raw) = i32::try_from(pid).ok().and_then(Pid::from_raw) else { return Self::default() };
        match pidfd_open(raw, PidfdFlags::empty()) {
            Ok(pidfd) => Self { pidfd: Some(pidfd), has_exited: false.into() },
            Err(Errno::SRCH) => Self { pidfd: None, has_exited: true.into() },
            Err(error) => {
                tracing::warn!(pid, %error, "cannot watch a task's process: it gets requests until the agent removes it");
                Self::default()
            }
        }
    }

    /// Polls the pidfd and returns whether the process has exited.
    pub(crate) fn check_exited(&self) -> bool {
        if let Some(pidfd) = &self.pidfd
            && poll(&mut [PollFd::new(pidfd, PollFlags::IN)], Some(&Timespec::default())) == Ok(1)
        {
            self.has_exited.store(true, Ordering::Relaxed);
        }
        self.has_exited()
    }

    /// Returns whether the process had exited at the last check.
    pub(crate) fn has_exited(&self) -> bool {
        self.has_exited.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};

    #[test]
    fn the_end_of_a_process_is_seen_also_when_it_came_before_the_watch() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let process = TaskProcessExitWatcher::for_pid(child.id());
        assert!(!process.check_exited());
        child.wait().unwrap();
        assert!(process.check_exited() && TaskProcessExitWatcher::for_pid(child.id()).has_exited());
        assert!(!TaskProcessExitWatcher::for_pid(0).check_exited());
    }
}
