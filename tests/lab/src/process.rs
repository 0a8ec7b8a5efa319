//! Reads the command line and CPU time of processes.

use anyhow::Result;
use std::fs;
use std::time::{Duration, Instant};

/// Maximum time that a process is assumed to be in `execve` with an empty command line.
const EXEC_MAX: Duration = Duration::from_secs(2);

/// Returns a process's arguments, or an empty list if it has exited or is a kernel thread.
#[must_use]
pub fn command_line(pid: u32) -> Vec<String> {
    let begin = Instant::now();
    loop {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        // In the middle of execve(2), as when a shim becomes the monitor, there is a program but no line yet.
        if !line.is_empty() || fs::read_link(format!("/proc/{pid}/exe")).is_err() || begin.elapsed() > EXEC_MAX {
            return String::from_utf8_lossy(&line).split_terminator('\0').map(str::to_owned).collect();
        }
        std::thread::yield_now();
    }
}

/// Returns the CPU time of all threads of a process, including those that have ended.
///
/// # Errors
/// The process has exited.
pub fn cpu_time(pid: u32) -> Result<Duration> {
    let clock = nix::time::clock_getcpuclockid(nix::unistd::Pid::from_raw(pid.try_into()?))?;
    Ok(clock.now()?.into())
}
