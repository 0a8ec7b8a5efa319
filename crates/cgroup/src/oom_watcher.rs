//! Notifications of OOM kills in a cgroup.

use crate::CgroupDirs;
use nix::sys::eventfd::{EfdFlags, EventFd};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

/// Watches one cgroup for OOM kills.
#[derive(Debug)]
pub struct OomWatcher {
    groups: CgroupDirs,
    /// The number of OOM kills already reported, used to detect new ones. It is `None` on cgroup v1, where no counter
    /// is needed.
    known: Option<u64>,
    directory: PathBuf,
}

impl CgroupDirs {
    /// Starts watching for OOM kills. The returned descriptor becomes readable when
    /// [`OomWatcher::check_for_new_oom_kill`] should be checked; the data read from it is meaningless.
    ///
    /// # Errors
    /// The cgroup has no memory controller or no longer exists.
    pub fn watch_oom_kills(self) -> io::Result<(OomWatcher, OwnedFd)> {
        let with = |name: &str| self.dirs().find(|dir| dir.join(name).exists()).map(Path::to_path_buf);
        if let Some(directory) = with("memory.oom_control") {
            let descriptor = watch_oom_on_cgroup_v1(&directory)?;
            return Ok((OomWatcher { groups: self, known: None, directory }, descriptor));
        }
        let directory = with("memory.events").ok_or(io::ErrorKind::NotFound)?;
        let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
        inotify.add_watch(&directory.join("memory.events"), AddWatchFlags::IN_MODIFY)?;
        let known = Some(self.oom_kill_count());
        Ok((OomWatcher { groups: self, known, directory }, inotify.as_fd().try_clone_to_owned()?))
    }
}

impl OomWatcher {
    /// Whether an OOM kill occurred since the last call.
    pub fn check_for_new_oom_kill(&mut self) -> bool {
        match &mut self.known {
            // The v1 eventfd fires only for an OOM event or the cgroup's removal.
            None => self.directory.exists(),
            Some(known) => {
                let now = self.groups.oom_kill_count();
                std::mem::replace(known, now) < now
            }
        }
    }
}

fn watch_oom_on_cgroup_v1(directory: &Path) -> io::Result<OwnedFd> {
    let control = File::open(directory.join("memory.oom_control"))?;
    let event = EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?;
    let registration = format!("{} {}", event.as_fd().as_raw_fd(), control.as_raw_fd());
    fs::write(directory.join("cgroup.event_control"), registration)?;
    event.as_fd().try_clone_to_owned()
}
