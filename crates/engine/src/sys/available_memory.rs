//! Measures how much more memory a cgroup can get from the host and from the cgroups above it.

use procfs::{Current, Meminfo};
use std::path::Path;

/// One part in this many of the memory is not spare. It holds the page cache with the code of running programs, without
/// which they stall long before the kernel kills anything.
const RESERVE_PARTS: u64 = 8;
const RESERVE_BYTES_MAX: u64 = 512 << 20;

/// Returns the available memory less a reserve for a child of the cgroup directory `parent`, which need not exist.
pub(crate) fn spare_bytes(parent: &Path) -> Option<u64> {
    let host = Meminfo::current().ok()?;
    let mut spare = less_reserve(host.mem_available?, host.mem_total);
    for group in parent.ancestors() {
        let limit = read_number(group, "memory.max").or_else(|| read_number(group, "memory.limit_in_bytes"));
        if let Some(limit) = limit.filter(|limit| *limit < host.mem_total) {
            spare = spare.min(less_reserve(limit.saturating_sub(unreclaimable_bytes(group)?), limit));
        }
    }
    Some(spare)
}

/// Returns the memory that a cgroup uses, without the kernel's caches.
pub(crate) fn unreclaimable_bytes(group: &Path) -> Option<u64> {
    let statistics = std::fs::read_to_string(group.join("memory.stat")).ok()?;
    // Usage less caches would take two reads, between which the caches can change by much.
    let names: &[&str] = if group.join("memory.max").exists() {
        &["anon", "shmem", "sock", "kernel_stack", "pagetables", "slab_unreclaimable"]
    } else {
        &["total_rss", "total_shmem"]
    };
    let counters = statistics.lines().filter_map(|line| line.split_once(' '));
    Some(counters.filter(|(name, _)| names.contains(name)).filter_map(|(_, bytes)| bytes.parse::<u64>().ok()).sum())
}

fn less_reserve(available_bytes: u64, total_bytes: u64) -> u64 {
    available_bytes.saturating_sub((total_bytes / RESERVE_PARTS).min(RESERVE_BYTES_MAX))
}

fn read_number(group: &Path, file: &str) -> Option<u64> {
    std::fs::read_to_string(group.join(file)).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_further_up_counts_and_its_page_cache_does_not() {
        for (file, statistics) in [
            ("memory.max", "anon 200\nfile 500\nshmem 50\n"),
            ("memory.limit_in_bytes", "rss 7\ntotal_rss 200\ntotal_cache 500\ntotal_shmem 50\n"),
        ] {
            let root = tempfile::tempdir().unwrap();
            std::fs::write(root.path().join(file), "800\n").unwrap();
            std::fs::write(root.path().join("memory.stat"), statistics).unwrap();
            assert_eq!(spare_bytes(&root.path().join("skep")), Some(450));
        }
    }
}
