//! A container's control groups, as far as libcontainer does not care for them. Version 1 (also
//! hybrid) and 2.
//!
//! * At its start: a group in each hierarchy that libcontainer passes over ([`Visit`]).
//! * At its end: was it killed for memory, is anything left, and away with them ([`Groups`]). Its
//!   shim does this; the engine does it for a shim that was killed.
//! * The processors that it can be given ([`Processors`]).

mod hierarchy;
mod out_of_memory;
mod processors;
mod visit;

pub use hierarchy::Hierarchy;
pub use out_of_memory::OutOfMemory;
pub use processors::{Processors, reset_affinity};
pub use visit::Visit;

use nix::unistd::Pid;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

const ROOT: &str = "/sys/fs/cgroup";
/// A group whose last process was just reaped may be busy for a moment.
const REMOVE_ATTEMPTS_MAX: u32 = 50;
const REMOVE_RETRY_MS: u64 = 2;
/// Rounds of killing; each sees what the one before could not yet (a fork in flight).
const KILL_ROUNDS_MAX: u32 = 20;

/// Writing `0` here moves the writer in, with all its threads.
const MEMBERS: &str = "cgroup.procs";
/// The same for a single thread; version 1 alone has it.
const THREADS: &str = "tasks";

/// How a process that has one thread enters a group: it writes `0` to a file.
///
/// On version 1 it does that as a thread. To move a process, the kernel takes a lock that stops all forks; after
/// a pause that lock costs an RCU grace period, 5 to 20 ms.
#[derive(Debug)]
pub struct Entry {
    pub file: PathBuf,
    pub is_version_2: bool,
}

impl Entry {
    /// Describes the cgroup in the directory `group`.
    #[must_use]
    pub fn of(group: &Path) -> Self {
        let threads = group.join(THREADS);
        let is_version_2 = !threads.exists();
        Self { file: if is_version_2 { group.join(MEMBERS) } else { threads }, is_version_2 }
    }
}

/// Has the kernel take the lock that [`Entry`] tells of, and give it back: who moves a process within the next
/// 10 ms or so gets it at once. Waits for it; changes nothing.
pub fn prepare_moves() {
    static TURN: Mutex<()> = Mutex::new(());
    // One is enough for all.
    let Ok(_turn) = TURN.try_lock() else { return };
    // Into the group where this process is.
    if let Some(members) = Groups::of_process(std::process::id()).member_files().next() {
        let _ = fs::write(members, "0");
    }
}

/// All directories of one group: one on version 2, one per hierarchy on version 1.
#[derive(Debug)]
pub struct Groups {
    dirs: Vec<PathBuf>,
}

impl Groups {
    /// Finds the directories of the cgroup `path` (absolute within the hierarchies, from the OCI spec).
    pub fn of_path(path: &Path) -> Self {
        let Some(relative) = below_root(path) else { return Self { dirs: Vec::new() } };
        let dirs = hierarchies().into_iter().map(|root| root.join(relative)).filter(|dir| dir.is_dir()).collect();
        Self { dirs }
    }

    /// Finds the cgroups of a running process.
    pub fn of_process(pid: u32) -> Self {
        let text = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        let all = Hierarchy::all();
        let directory = |line| all.iter().find_map(|hierarchy| hierarchy.directory_of_line(line));
        let dirs = text.lines().filter_map(directory).filter(|dir| dir.is_dir()).collect();
        Self { dirs }
    }

    /// Its one directory, where the machine has version 2 alone.
    pub fn unified(&self) -> Option<&Path> {
        self.dirs.first().map(PathBuf::as_path).filter(|_| is_unified())
    }

    /// All its directories, one for each hierarchy.
    pub fn dirs(&self) -> impl Iterator<Item = &Path> {
        self.dirs.iter().map(PathBuf::as_path)
    }

    fn member_files(&self) -> impl Iterator<Item = PathBuf> {
        self.dirs.iter().map(|dir| dir.join(MEMBERS))
    }

    /// How often the kernel killed a process in it for want of memory.
    pub fn oom_kills(&self) -> u64 {
        let counters = self.dirs.iter().flat_map(|dir| {
            ["memory.oom_control", "memory.events"].map(|name| fs::read_to_string(dir.join(name)).unwrap_or_default())
        });
        counters.filter_map(|text| field(&text, "oom_kill")).max().unwrap_or(0)
    }

    /// Kills every process left in it, paused ones too.
    ///
    /// `reap` is called after each round: who is their parent takes note of their ends there.
    pub fn kill_all(&self, reap: impl Fn()) {
        for dir in &self.dirs {
            // Version 1 delivers no signal to a frozen process; version 2 has no such file.
            let _ = fs::write(dir.join("freezer.state"), "THAWED");
        }
        for _ in 0..KILL_ROUNDS_MAX {
            let members: Vec<i32> = self
                .member_files()
                .filter_map(|path| fs::read_to_string(path).ok())
                .flat_map(|text| text.lines().filter_map(|line| line.parse().ok()).collect::<Vec<i32>>())
                .collect();
            if members.is_empty() {
                return;
            }
            for pid in members {
                let _ = nix::sys::signal::kill(Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL);
            }
            reap();
            std::thread::sleep(std::time::Duration::from_millis(REMOVE_RETRY_MS));
        }
    }

    /// Removes it. What cannot be removed is left for the engine's sweep at its next start.
    /// Waits up to 0.1 s for each group whose processes are just ending.
    pub fn remove(&self) {
        for dir in &self.dirs {
            remove_tree(dir);
        }
    }
}

/// A privileged container may have made groups below its own.
fn remove_tree(dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_tree(&entry.path());
        }
    }
    for _ in 0..REMOVE_ATTEMPTS_MAX {
        match fs::remove_dir(dir) {
            Err(error) if error.kind() == std::io::ErrorKind::ResourceBusy => {
                std::thread::sleep(std::time::Duration::from_millis(REMOVE_RETRY_MS));
            }
            _ => break,
        }
    }
}

fn is_unified() -> bool {
    Path::new(ROOT).join("cgroup.controllers").exists()
}

/// Mount points of all hierarchies, as the machine's init made them.
fn hierarchies() -> Vec<PathBuf> {
    if is_unified() {
        return vec![PathBuf::from(ROOT)];
    }
    let Ok(entries) = fs::read_dir(ROOT) else { return Vec::new() };
    let mut seen = Vec::new();
    for entry in entries.flatten() {
        // `cpu` may be a link to `cpu,cpuacct`: each hierarchy once.
        if let Ok(path) = fs::canonicalize(entry.path())
            && path.is_dir()
            && !seen.contains(&path)
        {
            seen.push(path);
        }
    }
    seen
}

/// The path within a hierarchy. One that climbs, or the root itself, would name groups that are
/// not ours.
fn below_root(path: &Path) -> Option<&Path> {
    let relative = path.strip_prefix("/").unwrap_or(path);
    let is_safe = relative.components().all(|part| matches!(part, std::path::Component::Normal(_)));
    (is_safe && !relative.as_os_str().is_empty()).then_some(relative)
}

fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.trim().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paths_below_the_root_name_a_group() {
        for bad in ["/", "", "/../x", "/a/../../b"] {
            assert!(Groups::of_path(Path::new(bad)).dirs.is_empty(), "{bad}");
        }
    }

    #[test]
    fn counters_are_read_by_their_whole_name() {
        let text = "oom_kill_disable 0\nunder_oom 0\noom_kill 3\n";
        assert_eq!(field(text, "oom_kill"), Some(3));
    }
}
