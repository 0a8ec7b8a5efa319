//! Where the time of a run goes. A part with idle processors can run more side by side; one without needs
//! less work.

use anyhow::{Context, Result};
use std::time::Instant;

/// Name, seconds, and the processors' average seconds without work, of each part.
#[derive(Default)]
pub(crate) struct Times(Vec<(&'static str, f64, f64)>);

impl Times {
    pub(crate) fn measure(&mut self, name: &'static str, part: impl FnOnce() -> Result<()>) -> Result<()> {
        let (begin, idle) = (Instant::now(), idle_seconds()?);
        let result = part();
        self.0.push((name, begin.elapsed().as_secs_f64(), idle_seconds()? - idle));
        result.context(name)
    }

    pub(crate) fn print(&self) {
        let total = self.0.iter().fold(("in all", 0.0, 0.0), |sum, part| (sum.0, sum.1 + part.1, sum.2 + part.2));
        for (name, seconds, idle) in self.0.iter().chain([&total]) {
            println!("{seconds:>7.0} s  {:>3.0} % idle  {name}", 100.0 * idle / seconds);
        }
    }
}

/// Reads the idle time since boot, per processor (proc_uptime(5)).
fn idle_seconds() -> Result<f64> {
    let uptime = std::fs::read_to_string("/proc/uptime")?;
    let idle: f64 = uptime.split_whitespace().nth(1).context("/proc/uptime has no idle time")?.parse()?;
    Ok(idle / std::thread::available_parallelism()?.get() as f64)
}
