//! Runs the stages of a command and reports the result, duration and CPU idle time of each. A stage with idle CPUs can
//! be parallelized further; one without must do less work.

use crate::sh::say;
use anyhow::{Context, Result, ensure};
use std::time::Instant;

/// The name of a stage, and the function that runs it.
pub(crate) type Check = (&'static str, fn() -> Result<()>);

const LOWEST_PRIORITY: i32 = 19;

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
        let stage = Stage { name, result, seconds, idle_seconds };
        println!("{name}: {} after {seconds:.0} s", stage.verdict());
        self.0.push(stage);
        Ok(passed)
    }

    /// Runs one check after the other.
    pub(crate) fn measure_each(&mut self, checks: &[Check]) -> Result<()> {
        for (name, check) in checks {
            say(name);
            self.measure(name, check)?;
        }
        Ok(())
    }

    /// Runs `foreground`, and beside it `background` with the CPU time that is left.
    pub(crate) fn with_background(&mut self, background: &[Check], foreground: &[Check]) -> Result<()> {
        let mut background_times = Self::default();
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                // On Linux the priority belongs to the thread, and the processes that it starts inherit it.
                rustix::process::setpriority_process(None, LOWEST_PRIORITY)?;
                background_times.measure_each(background)
            });
            self.measure_each(foreground)?;
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })?;
        self.0.extend(background_times.0);
        Ok(())
    }

    /// Prints a line for each stage, and returns the summary.
    ///
    /// # Errors
    /// When a stage failed.
    pub(crate) fn finish(&self) -> Result<String> {
        for stage in &self.0 {
            let idle_percent = 100.0 * stage.idle_seconds / stage.seconds;
            println!("{:<7} {:>5.0} s  {idle_percent:>3.0} % idle  {}", stage.verdict(), stage.seconds, stage.name);
        }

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
    fn a_failure_in_the_background_fails_the_run() {
        let mut times = Times::default();
        times.with_background(&[("behind", || anyhow::bail!("broken"))], &[("ahead", || Ok(()))]).unwrap();
        assert_eq!(times.finish().unwrap_err().to_string(), "1 of 2 stages failed\nbehind: broken");
    }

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
