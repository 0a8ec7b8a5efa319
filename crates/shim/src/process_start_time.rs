//! The start time of a process, which distinguishes it from a later one with the same PID.

use procfs::FromRead;
use procfs::process::Stat;

/// Returns a process's start time in clock ticks since boot, or `None` once it has been reaped.
pub(crate) fn start_time_ticks(pid: u32) -> Option<u64> {
    Stat::from_file(format!("/proc/{pid}/stat")).ok().map(|stat| stat.starttime)
}
