//! The cgroup operations for a container that libcontainer does not cover. Supports cgroup v1 (including hybrid) and
//! v2.
//!
//! * At start: creates a cgroup in each hierarchy that libcontainer skips ([`TemporarilyJoinedCgroups`]).
//! * At exit: detects OOM kills, kills leftover processes and removes the cgroups ([`CgroupDirs`]). The container's
//!   shim does this, or the engine if the shim was killed.
//! * Freezes a container without waiting, and kills a frozen one ([`Freezer`]).
//! * Lists the CPUs available to containers ([`ProcessorSet`]).

mod cpu_set;
mod freezer;
mod hierarchy;
mod oom_watcher;
mod temporary_cgroup_join;

pub use cpu_set::{ProcessorSet, reset_cpu_affinity};
pub use freezer::Freezer;
pub use hierarchy::Hierarchy;
pub use oom_watcher::OomWatcher;
pub use temporary_cgroup_join::TemporarilyJoinedCgroups;

use nix::unistd::Pid;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

const ROOT: &str = "/sys/fs/cgroup";
/// Maximum attempts to remove a cgroup, which can stay busy briefly after its last process is reaped.
const REMOVE_ATTEMPTS_MAX: u32 = 50;
const REMOVE_RETRY_MS: u64 = 2;
/// Maximum rounds of SIGKILL. Each round catches processes forked during the previous one.
const KILL_ROUNDS_MAX: u32 = 20;

/// The file through which a whole process is moved into a cgroup. Writing `0` moves the calling process with all its
/// threads.
const PROCS_FILE: &str = "cgroup.procs";
/// The file through which a single thread is moved into a cgroup. It exists only in cgroup v1.
const TASKS_FILE: &str = "tasks";

/// The file to which a single-threaded process writes `0` to join a cgroup.
///
/// On cgroup v1 this is `tasks`, which moves a single thread, rather than `cgroup.procs`, which moves a whole process.
/// Moving a whole process is slow: it takes a kernel lock that blocks all forks, and after an idle period acquiring
/// that lock costs an RCU grace period (5 to 20 ms).
#[derive(Debug)]
pub struct CgroupMembershipFile {
    pub file: PathBuf,
    pub is_version_2: bool,
}

impl CgroupMembershipFile {
    /// Returns the file for joining the cgroup in the directory `group`.
    #[must_use]
    pub fn for_cgroup_dir(group: &Path) -> Self {
        let threads = group.join(TASKS_FILE);
        let is_version_2 = !threads.exists();
        Self { file: if is_version_2 { group.join(PROCS_FILE) } else { threads }, is_version_2 }
    }
}

/// Makes the kernel take its cgroup migration lock once, without changing any process's cgroup. Blocks until the lock
/// was acquired.
///
/// Only the first acquisition after an idle period is slow (see [`CgroupMembershipFile`]), so a process that changes
/// cgroups within about 10 ms of this call avoids the delay.
pub fn warm_up_migration_lock() {
    static TURN: Mutex<()> = Mutex::new(());
    // One concurrent warm-up serves all callers.
    let Ok(_turn) = TURN.try_lock() else { return };
    // Move this process into the cgroup it is already in.
    if let Some(members) = CgroupDirs::for_process(std::process::id()).cgroup_procs_files().next() {
        let _ = fs::write(members, "0");
    }
}

/// The directories of one cgroup: a single one on cgroup v2, one per hierarchy on v1.
#[derive(Debug)]
pub struct CgroupDirs {
    dirs: Vec<PathBuf>,
}

impl CgroupDirs {
    /// Finds the directories of the cgroup `path` (absolute within the hierarchies, from the OCI spec).
    pub fn from_cgroup_path(path: &Path) -> Self {
        let Some(relative) = relative_to_cgroup_root(path) else { return Self { dirs: Vec::new() } };
        let dirs =
            hierarchy_mount_points().into_iter().map(|root| root.join(relative)).filter(|dir| dir.is_dir()).collect();
        Self { dirs }
    }

    /// Finds the cgroups of a running process.
    pub fn for_process(pid: u32) -> Self {
        // A process that has exited has no such file, and is in no cgroup.
        let text = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        let all = Hierarchy::list_mounted();
        let directory = |line| all.iter().find_map(|hierarchy| hierarchy.dir_from_proc_cgroup_line(line));
        let dirs = text.lines().filter_map(directory).filter(|dir| dir.is_dir()).collect();
        Self { dirs }
    }

    /// Returns the cgroup's only directory, or `None` unless the host uses pure cgroup v2.
    pub fn cgroup_v2_dir(&self) -> Option<&Path> {
        self.dirs.first().map(PathBuf::as_path).filter(|_| is_cgroup_v2_host())
    }

    /// Returns the cgroup's directories, one per hierarchy.
    pub fn dirs(&self) -> impl Iterator<Item = &Path> {
        self.dirs.iter().map(PathBuf::as_path)
    }

    fn cgroup_procs_files(&self) -> impl Iterator<Item = PathBuf> {
        self.dirs.iter().map(|dir| dir.join(PROCS_FILE))
    }

    /// Returns the number of OOM kills in the cgroup.
    pub fn oom_kill_count(&self) -> u64 {
        let counters = self.dirs.iter().flat_map(|dir| {
            ["memory.oom_control", "memory.events"].map(|name| fs::read_to_string(dir.join(name)).unwrap_or_default())
        });
        counters.filter_map(|text| parse_keyed_counter(&text, "oom_kill")).max().unwrap_or(0)
    }

    /// Kills every process left in the cgroup, including frozen ones.
    ///
    /// SIGKILL is sent in several rounds, to catch newly forked processes. `reap` is called after each round, so that
    /// the caller can reap its killed children.
    pub fn kill_all_processes(&self, reap: impl Fn()) {
        for dir in &self.dirs {
            // cgroup v1 does not deliver signals to frozen processes. v2 has no such file.
            let _ = fs::write(dir.join("freezer.state"), "THAWED");
        }
        for _ in 0..KILL_ROUNDS_MAX {
            let members: Vec<i32> = self
                .cgroup_procs_files()
                .filter_map(|path| fs::read_to_string(path).ok())
                .flat_map(|text| text.lines().filter_map(|line| line.parse().ok()).collect::<Vec<i32>>())
                .collect();
            if members.is_empty() {
                return;
            }
            for pid in members {
                // Fails only with ESRCH, if the process has already exited.
                let _ = nix::sys::signal::kill(Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL);
            }
            reap();
            std::thread::sleep(std::time::Duration::from_millis(REMOVE_RETRY_MS));
        }
    }

    /// Removes the cgroup, waiting up to 0.1 s per directory for exiting processes. Anything that cannot be removed is
    /// left for the engine's cleanup at its next start.
    pub fn remove(&self) {
        for dir in &self.dirs {
            remove_cgroup_tree(dir);
        }
    }
}

/// Removes a cgroup recursively, because a privileged container may have created child cgroups.
fn remove_cgroup_tree(dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_cgroup_tree(&entry.path());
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

fn is_cgroup_v2_host() -> bool {
    Path::new(ROOT).join("cgroup.controllers").exists()
}

/// Returns the mount points of all cgroup hierarchies on the host.
fn hierarchy_mount_points() -> Vec<PathBuf> {
    if is_cgroup_v2_host() {
        return vec![PathBuf::from(ROOT)];
    }
    let Ok(entries) = fs::read_dir(ROOT) else { return Vec::new() };
    let mut seen = Vec::new();
    for entry in entries.flatten() {
        // `cpu` may be a symlink to `cpu,cpuacct`; list each hierarchy once.
        if let Ok(path) = fs::canonicalize(entry.path())
            && path.is_dir()
            && !seen.contains(&path)
        {
            seen.push(path);
        }
    }
    seen
}

/// Returns `path` relative to a hierarchy's root. Returns `None` for the root itself or a path with `..`, which would
/// name other software's cgroups.
fn relative_to_cgroup_root(path: &Path) -> Option<&Path> {
    let relative = path.strip_prefix("/").unwrap_or(path);
    let is_safe = relative.components().all(|part| matches!(part, std::path::Component::Normal(_)));
    (is_safe && !relative.as_os_str().is_empty()).then_some(relative)
}

fn parse_keyed_counter(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.trim().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paths_below_the_root_name_a_group() {
        for bad in ["/", "", "/../x", "/a/../../b"] {
            assert!(CgroupDirs::from_cgroup_path(Path::new(bad)).dirs.is_empty(), "{bad}");
        }
    }

    #[test]
    fn counters_are_read_by_their_whole_name() {
        let text = "oom_kill_disable 0\nunder_oom 0\noom_kill 3\n";
        assert_eq!(parse_keyed_counter(text, "oom_kill"), Some(3));
    }
}
