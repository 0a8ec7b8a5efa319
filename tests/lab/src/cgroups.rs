//! Manages a cgroup subtree for each machine, in every mounted hierarchy.

use crate::wait;
use anyhow::{Context, Result, ensure};
use std::fs;
use std::path::{Path, PathBuf};

/// A shell script that joins the machine's cgroups and then executes its arguments.
pub(crate) const JOIN_SCRIPT: &str = "for d in /sys/fs/cgroup /sys/fs/cgroup/*; do if [ -e $d/cgroup.procs ]; then \
     if [ -e $d/system ]; then d=$d/system; fi; echo 0 > $d/cgroup.procs; fi; done; exec \"$@\"";
const ROOT: &str = "/sys/fs/cgroup";
/// Mount options that do not identify a cgroup hierarchy.
const PLAIN_OPTIONS: [&str; 6] = ["rw", "ro", "relatime", "noatime", "nosuid", "nodev"];

/// One mounted hierarchy.
#[derive(Debug, Clone)]
pub(crate) struct Hierarchy {
    pub(crate) path: PathBuf,
    /// The mount(8) arguments that mount this hierarchy again.
    pub(crate) mount: String,
}

/// Lists all mounted cgroup v1 and v2 hierarchies.
pub(crate) fn hierarchies() -> Vec<Hierarchy> {
    let mounts = fs::read_to_string("/proc/mounts").unwrap_or_default();
    mounts.lines().filter_map(hierarchy).collect()
}

fn hierarchy(line: &str) -> Option<Hierarchy> {
    let mut words = line.split(' ').skip(1);
    let path = words.next()?;
    let kind = words.next()?;
    let options = words.next()?;
    let mount = match kind {
        "cgroup2" => "-t cgroup2 cgroup2".to_owned(),
        "cgroup" => {
            let which: Vec<&str> = options
                .split(',')
                .filter(|word| !PLAIN_OPTIONS.contains(word) && *word != "noexec" && !word.contains("release_agent"))
                .collect();
            let prefix = if which.iter().any(|word| word.starts_with("name=")) { "none," } else { "" };
            format!("-t cgroup -o {prefix}{} cgroup", which.join(","))
        }
        _ => return None,
    };
    (path == ROOT || path.starts_with("/sys/fs/cgroup/")).then(|| Hierarchy { path: path.into(), mount })
}

/// Creates the cgroup and its parents in every hierarchy.
pub(crate) fn make(group: &str) -> Result<()> {
    for Hierarchy { path, .. } in hierarchies() {
        let mut directory = path.clone();
        for part in group.split('/') {
            let parent = directory.clone();
            directory.push(part);
            fs::create_dir_all(&directory).with_context(|| directory.display().to_string())?;
            // Version 1: a cpuset without processors takes no process.
            for name in ["cpuset.cpus", "cpuset.mems"] {
                if path.ends_with("cpuset") && fs::read_to_string(directory.join(name))?.trim().is_empty() {
                    fs::write(directory.join(name), fs::read_to_string(parent.join(name))?)?;
                }
            }
        }
    }
    Ok(())
}

/// Freezes or thaws all processes in the cgroup.
pub(crate) fn freeze(group: &str, frozen: bool) -> Result<()> {
    let version_1 = Path::new(ROOT).join("freezer").join(group).join("freezer.state");
    if version_1.exists() {
        let state = if frozen { "FROZEN" } else { "THAWED" };
        fs::write(&version_1, state)?;
        return wait::until("the freezer", || {
            let seen = fs::read_to_string(&version_1)?;
            ensure!(seen.trim() == state, "{seen}");
            Ok(())
        });
    }
    let directory = Path::new(ROOT).join(group);
    fs::write(directory.join("cgroup.freeze"), if frozen { "1" } else { "0" })?;
    wait::until("the freezer", || {
        let seen = fs::read_to_string(directory.join("cgroup.events"))?;
        ensure!(seen.contains(if frozen { "frozen 1" } else { "frozen 0" }), "{seen}");
        Ok(())
    })
}

/// Sets the CPU quota of the cgroup, for the kernel's default period of 100 ms.
pub(crate) fn limit_cpu_percent(group: &str, percent: Option<u32>) -> Result<()> {
    let version_1 = Path::new(ROOT).join("cpu").join(group).join("cpu.cfs_quota_us");
    let (file, unlimited) =
        if version_1.exists() { (version_1, "-1") } else { (Path::new(ROOT).join(group).join("cpu.max"), "max") };
    let quota_us = percent.map_or_else(|| unlimited.to_owned(), |percent| (percent * 1000).to_string());
    fs::write(&file, quota_us).with_context(|| file.display().to_string())
}

/// Sets the memory limit of the cgroup.
pub(crate) fn limit_memory(group: &str, bytes: u64) -> Result<()> {
    let mut file = Path::new(ROOT).join("memory").join(group).join("memory.limit_in_bytes");
    if !file.exists() {
        let directory = Path::new(ROOT).join(group);
        fs::write(directory.with_file_name("cgroup.subtree_control"), "+memory +cpu")?;
        file = directory.join("memory.max");
    }
    fs::write(&file, bytes.to_string()).with_context(|| file.display().to_string())
}

/// Thaws the cgroup and all below it, such as a paused container's. With cgroup v1, a frozen process does not die.
pub(crate) fn thaw_all(group: &str) {
    for directory in all_directories(group).into_iter().filter(|directory| directory.join("freezer.state").exists()) {
        // The cgroup may have been removed meanwhile.
        let _ = fs::write(directory.join("freezer.state"), "THAWED");
    }
}

/// Every process in the group and below it.
pub(crate) fn processes(group: &str) -> Vec<u32> {
    let mut pids: Vec<u32> = Vec::new();
    for directory in all_directories(group) {
        let text = fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default();
        pids.extend(text.lines().filter_map(|line| line.parse::<u32>().ok()).filter(|pid| *pid != 0));
    }
    pids.sort_unstable();
    pids.dedup();
    pids
}

/// Lists the cgroup's directories and their descendants in every hierarchy, deepest first.
fn all_directories(group: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for Hierarchy { path, .. } in hierarchies() {
        let top = path.join(group.trim_start_matches('/'));
        if top.is_dir() {
            collect(&top, &mut found);
        }
    }
    found
}

fn collect(directory: &Path, found: &mut Vec<PathBuf>) {
    for child in directories(directory) {
        collect(&child, found);
    }
    found.push(directory.to_owned());
}

/// Lists the directories of the direct children of `group`, in every hierarchy.
#[must_use]
pub fn below(group: &str) -> Vec<PathBuf> {
    let tops = hierarchies().into_iter().map(|hierarchy| hierarchy.path.join(group.trim_start_matches('/')));
    tops.flat_map(|top| directories(&top)).collect()
}

/// Removes the cgroup and its descendants, except those that still have processes.
pub(crate) fn remove(group: &str) {
    for directory in all_directories(group) {
        // A cgroup that is still in use stays and is reported by the leftover check.
        let _ = fs::remove_dir(directory);
    }
}

fn directories(path: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(path) else { return Vec::new() };
    entries.flatten().map(|entry| entry.path()).filter(|path| path.is_dir()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hierarchy_is_mounted_again_as_it_was() {
        let check = |line: &str, expect: Option<&str>| {
            assert_eq!(hierarchy(line).map(|h| h.mount).as_deref(), expect, "{line}");
        };
        check(
            "cgroup /sys/fs/cgroup/cpu,cpuacct cgroup rw,nosuid,noexec,cpu,cpuacct 0 0",
            Some("-t cgroup -o cpu,cpuacct cgroup"),
        );
        check(
            "cgroup /sys/fs/cgroup/systemd cgroup rw,xattr,name=systemd 0 0",
            Some("-t cgroup -o none,xattr,name=systemd cgroup"),
        );
        check("cgroup2 /sys/fs/cgroup cgroup2 rw,nsdelegate 0 0", Some("-t cgroup2 cgroup2"));
        check("tmpfs /sys/fs/cgroup tmpfs rw 0 0", None);
        check("cgroup2 /elsewhere cgroup2 rw 0 0", None);
    }
}
