//! What the machine grants the proxy.

use crate::budget::limits::{Amounts, MEMORY_DIVISOR};
use rustix::process::{Resource, getrlimit};
use std::fs;
use std::path::Path;

const OOM_SCORE_PATH: &str = "/proc/self/oom_score_adj";
/// The score is in thousandths of the memory, so this one discounts exactly the proxy's share.
const OOM_SCORE: i32 = -1000 / MEMORY_DIVISOR as i32;

/// Derives the limits from the machine's memory, or from a lower limit of the proxy's cgroups.
pub(crate) fn read_limits() -> Amounts {
    let system = rustix::system::sysinfo();
    let physical = system.totalram as usize * system.mem_unit as usize;
    // A kernel without cgroups has no such file.
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let memory = lowest_memory_limit(Path::new("/sys/fs/cgroup"), &groups).min(physical);
    let descriptors = getrlimit(Resource::Nofile).current.map_or(usize::MAX, |limit| limit as usize);
    Amounts::limits(memory, descriptors)
}

/// Returns the lowest limit of the cgroups in `groups` and of their ancestors.
fn lowest_memory_limit(root: &Path, groups: &str) -> usize {
    let mut lowest = usize::MAX;
    for line in groups.lines() {
        let (hierarchy, file, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("", "memory.max", group),
            [_, "memory", group] => ("memory", "memory.limit_in_bytes", group),
            _ => continue,
        };
        for ancestor in Path::new(group.trim_start_matches('/')).ancestors() {
            // Without a limit, the file is missing or says "max".
            let text = fs::read_to_string(root.join(hierarchy).join(ancestor).join(file)).unwrap_or_default();
            lowest = lowest.min(text.trim().parse().unwrap_or(usize::MAX));
        }
    }
    lowest
}

/// Gives up most of the protection that the proxy inherits from the daemon. Within its share it is still killed after
/// the tasks, as all sites depend on it. What it takes beyond that counts like a task's memory.
pub(crate) fn raise_oom_score() {
    let inherited = fs::read_to_string(OOM_SCORE_PATH).ok().and_then(|text| text.trim().parse::<i32>().ok());
    if inherited.is_some_and(|score| score < OOM_SCORE)
        && let Err(error) = fs::write(OOM_SCORE_PATH, OOM_SCORE.to_string())
    {
        tracing::warn!(%error, "the proxy keeps the daemon's OOM score");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_of_an_ancestor_counts_in_both_versions_of_cgroups() {
        let root = tempfile::tempdir().unwrap();
        for (file, text) in
            [("a/b/memory.max", "max\n"), ("a/memory.max", "700\n"), ("memory/memory.limit_in_bytes", "900\n")]
        {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        assert_eq!(lowest_memory_limit(root.path(), "0::/a/b\n"), 700);
        assert_eq!(lowest_memory_limit(root.path(), "4:memory:/c\n1:cpu:/a\n0::/\n"), 900);
    }
}
