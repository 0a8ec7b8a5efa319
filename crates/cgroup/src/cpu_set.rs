//! Finds the CPUs available to containers.
//!
//! They cannot be derived from the daemon's own CPU affinity, because `CPUAffinity=`, `taskset` and `isolcpus` narrow
//! it.

use nix::sched::{CpuSet, sched_setaffinity};
use nix::unistd::Pid;
use std::collections::BTreeSet;
use std::fmt;

/// The files from which the available CPUs are read, in order of preference: the root cpuset of cgroup v2, the root
/// cpuset of cgroup v1, and the list of online CPUs.
const SOURCES: [&str; 3] = [
    "/sys/fs/cgroup/cpuset.cpus.effective",
    "/sys/fs/cgroup/cpuset/cpuset.effective_cpus",
    "/sys/devices/system/cpu/online",
];
/// The highest CPU number accepted in a CPU list, so that a range such as `0-99999999999` cannot cause unbounded work.
/// It is above the kernel's largest `CONFIG_NR_CPUS`.
const NUMBER_MAX: usize = 65_535;

/// A set of CPUs, written in cpuset(7) list format: `0-3,8`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProcessorSet(BTreeSet<usize>);

impl ProcessorSet {
    /// Returns the CPUs available to containers. The set is never empty.
    #[must_use]
    pub fn available() -> Self {
        // Not every host has all of these files.
        let mut sets = SOURCES.iter().filter_map(|path| Self::parse(&std::fs::read_to_string(path).ok()?));
        let own = || Self((0..std::thread::available_parallelism().map_or(1, usize::from)).collect());
        sets.find(|set| set.count() > 0).unwrap_or_else(own)
    }

    /// Returns the NUMA nodes. A kernel without NUMA lists none, and has the node 0.
    #[must_use]
    pub fn memory_nodes() -> Self {
        let listed = std::fs::read_to_string("/sys/devices/system/node/online").ok();
        listed.and_then(|list| Self::parse(&list)).unwrap_or_else(|| Self([0].into()))
    }

    /// Parses a CPU list such as `0-3,8`. Returns `None` if it is malformed.
    #[must_use]
    pub fn parse(list: &str) -> Option<Self> {
        let number = |text: &str| text.trim().parse::<usize>().ok().filter(|number| *number <= NUMBER_MAX);
        let mut ranges = Vec::new();
        for part in list.trim().split(',').filter(|part| !part.is_empty()) {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            ranges.push(Some(number(first)?..=number(last)?).filter(|range| !range.is_empty())?);
        }
        ranges.sort_by_key(|range| *range.start());
        let mut set = BTreeSet::new();
        for range in ranges {
            // Insert each number once, however much the ranges overlap.
            let next = set.last().map_or(0, |last| last + 1);
            set.extend(next.max(*range.start())..=*range.end());
        }
        Some(Self(set))
    }

    #[must_use]
    pub fn count(&self) -> usize {
        self.0.len()
    }

    #[must_use]
    pub fn is_superset_of(&self, other: &Self) -> bool {
        self.0.is_superset(&other.0)
    }
}

impl fmt::Display for ProcessorSet {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let numbers: Vec<usize> = self.0.iter().copied().collect();
        let ranges = numbers.chunk_by(|a, b| a + 1 == *b).map(|run| match run {
            [first, .., last] => format!("{first}-{last}"),
            _ => run[0].to_string(),
        });
        formatter.write_str(&ranges.collect::<Vec<_>>().join(","))
    }
}

/// Lets the calling thread and its future children run on every CPU that their cgroup allows. This is needed because,
/// since Linux 6.2, an inherited affinity survives a move to another cgroup.
///
/// # Errors
/// `sched_setaffinity` fails.
pub fn reset_cpu_affinity() -> nix::Result<()> {
    let mut all = CpuSet::new();
    (0..CpuSet::count()).try_for_each(|number| all.set(number))?;
    sched_setaffinity(Pid::from_raw(0), &all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_parsed_and_printed_as_the_kernel_does() {
        let set = ProcessorSet::parse("8,0-3,2-4,1\n").unwrap();
        assert_eq!((set.to_string().as_str(), set.count()), ("0-4,8", 6));
        assert!(
            set.is_superset_of(&ProcessorSet::parse("3,8").unwrap())
                && !set.is_superset_of(&ProcessorSet::parse("4-5").unwrap())
        );
        for bad in ["x", "3-1", "1-", "-1", "0-99999999999"] {
            assert_eq!(ProcessorSet::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn the_own_affinity_does_not_change_the_available_processors() {
        let before = ProcessorSet::available();
        let mut one = CpuSet::new();
        one.set(nix::sched::sched_getcpu().unwrap()).unwrap();
        sched_setaffinity(Pid::from_raw(0), &one).unwrap();
        assert_eq!(ProcessorSet::available(), before);
    }
}
