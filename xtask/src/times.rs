//! Runs the stages of a command and reports the result, duration and CPU idle time of each. A stage with idle CPUs can
//! be parallelized further; one without must do less work.

use anyhow::{Context, Result, ensure};
use std::time::Instant;

/// The error of a stage that cannot run on this machine, with the reason.
#[derive(Debug)]
pub(crate) struct Skipped(pub(crate) &'static str);

impl std::fmt::Display for Skipped {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "skipped: {}", self.0)
    }
}

impl std::error::Error for Skipped {}

struct Stage {
    name: &'static str,
    result: Result<()>,
    seconds: f64,
    /// Idle time during the stage, averaged over all CPUs.
    idle_seconds: f64,
}

impl Stage {
    fn verdict(&self) -> &'static str {
        match &self.result {
            Ok(()) => "passed",
            Err(error) if error.is::<Skipped>() => "SKIPPED",
            Err(_) => "FAILED",
        }
    }
}

/// The stages that have run.
#[derive(Default)]
pub(crate) struct Times(Vec<Stage>);

impl Times {
    /// Runs a stage and returns whether it passed. Its error is kept for [`Self::finish`], so that one run shows all
    /// failures.
    pub(crate) fn measure(&mut self, name: &'static str, stage: impl FnOnce() -> Result<()>) -> Result<bool> {
        let begin = Instant::now();
        let idle = idle_seconds()?;
        let result = stage();
        let passed = result.is_ok();
        let seconds = begin.elapsed().as_secs_f64();
        let idle_seconds = idle_seconds()? - idle;
        self.0.push(Stage { name, result, seconds, idle_seconds });
        Ok(passed)
    }

    /// Adds the stages that another thread has run.
    pub(crate) fn append(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// Prints a line for each stage, and returns the summary.
    ///
    /// # Errors
    /// When a stage failed.
    pub(crate) fn finish(&self) -> Result<String> {
        let line = |verdict: &str, seconds: f64, idle: f64, name: &str| {
            println!("{verdict:<7} {seconds:>5.0} s  {:>3.0} % idle  {name}", 100.0 * idle / seconds);
        };
        self.0.iter().for_each(|stage| line(stage.verdict(), stage.seconds, stage.idle_seconds, stage.name));
        let sum = |of: fn(&Stage) -> f64| self.0.iter().map(of).sum();
        line("", sum(|stage| stage.seconds), sum(|stage| stage.idle_seconds), "sum of all stages");

        let errors = self.0.iter().filter_map(|stage| Some((stage.name, stage.result.as_ref().err()?)));
        let (skipped, failed): (Vec<_>, Vec<_>) = errors.partition(|(_, error)| error.is::<Skipped>());
        let text = |errors: &[(&str, &anyhow::Error)]| -> String {
            errors.iter().map(|(name, error)| format!("\n{name}: {error:#}")).collect()
        };
        ensure!(failed.is_empty(), "{} of {} stages failed{}", failed.len(), self.0.len(), text(&failed));
        Ok(format!("{} of {} stages passed{}", self.0.len() - skipped.len(), self.0.len(), text(&skipped)))
    }
}

/// Reads the idle time since boot, per CPU (proc_uptime(5)).
fn idle_seconds() -> Result<f64> {
    let uptime = std::fs::read_to_string("/proc/uptime")?;
    let idle: f64 = uptime.split_whitespace().nth(1).context("/proc/uptime has no idle time")?.parse()?;
    Ok(idle / std::thread::available_parallelism()?.get() as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_skipped_stage_neither_passes_nor_fails() {
        let mut times = Times::default();
        assert!(times.measure("one", || Ok(())).unwrap());
        assert!(!times.measure("two", || Err(Skipped("no emulator").into())).unwrap());
        assert_eq!(times.finish().unwrap(), "1 of 2 stages passed\ntwo: skipped: no emulator");
        times.measure("three", || anyhow::bail!("broken")).unwrap();
        assert_eq!(times.finish().unwrap_err().to_string(), "1 of 3 stages failed\nthree: broken");
    }
}
