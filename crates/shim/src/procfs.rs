//! Reads process information from `/proc`.

/// Returns a process's start time in clock ticks: field 22 of `/proc/<pid>/stat`. The command name before it may
/// contain any character.
pub(crate) fn start_ticks(pid: u32) -> Option<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    text.rsplit_once(')')?.1.split_ascii_whitespace().nth(19)?.parse().ok()
}
