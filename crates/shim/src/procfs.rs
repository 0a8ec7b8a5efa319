//! Facts about a process from `/proc`.

/// Field 22 of `/proc/<pid>/stat`; the name before it may contain anything.
pub(crate) fn start_ticks(pid: u32) -> Option<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    text.rsplit_once(')')?.1.split_ascii_whitespace().nth(19)?.parse().ok()
}
