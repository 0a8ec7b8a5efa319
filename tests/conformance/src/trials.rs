//! Runs scenarios and prints their durations at the end, slowest last.

use crate::with_second_try;
use libtest_mimic::{Arguments, Completion, Failed, Trial};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Number of scenarios run in parallel. They mostly wait: two leave a two-CPU machine idle 40 % of the time, four 15 %.
const PARALLEL_SCENARIOS: usize = 4;

/// Limit on the reason of a failure in the summary.
const REASON_CHARS_MAX: usize = 600;

/// The name and the beginning of the error of each scenario that has failed.
static FAILURES: Mutex<Vec<String>> = Mutex::new(Vec::new());
static TIMES: Mutex<Vec<(Duration, String)>> = Mutex::new(Vec::new());

/// The error of a scenario that cannot run on this machine, with the reason. It is reported as skipped.
#[derive(Debug)]
pub struct Skipped(pub &'static str);

impl std::fmt::Display for Skipped {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(self.0)
    }
}

impl std::error::Error for Skipped {}

/// Turns the result of a scenario into that of its trial; `logs` is added to a failure.
///
/// # Errors
/// The text of a failure.
pub fn completion(result: anyhow::Result<()>, logs: impl FnOnce() -> String) -> Result<Completion, String> {
    match result {
        Ok(()) => Ok(Completion::Completed),
        Err(error) if error.is::<Skipped>() => Ok(Completion::ignored_with(error)),
        Err(error) => Err(format!("{error:#}\n\n{}", logs())),
    }
}

/// Wraps a scenario as a timed trial with a diagnostic retry. A `long` one runs only when named, or with
/// `--include-ignored`.
pub fn trial(name: String, long: bool, attempt: impl Fn() -> Result<Completion, String> + Send + 'static) -> Trial {
    let label = name.clone();
    let run = move || {
        let begin = Instant::now();
        let outcome = with_second_try(&attempt).inspect_err(|error| note_failure(&label, error)).map_err(Failed::from);
        let label = match &outcome {
            Ok(Completion::Ignored { reason }) => {
                format!("{label}: SKIPPED: {}", reason.as_deref().unwrap_or_default())
            }
            _ => label,
        };
        TIMES.lock().unwrap_or_else(PoisonError::into_inner).push((begin.elapsed(), label));
        outcome
    };
    let named = Arguments::from_args().filter.is_some();
    Trial::ignorable_test(name, run).with_ignored_flag(long && !named)
}

/// Runs the trials in parallel and exits the process.
pub fn run(trials: Vec<Trial>) -> ! {
    let mut arguments = Arguments::from_args();
    arguments.test_threads = arguments.test_threads.or(Some(PARALLEL_SCENARIOS));
    let conclusion = libtest_mimic::run(&arguments, trials);
    let mut times = std::mem::take(&mut *TIMES.lock().unwrap_or_else(PoisonError::into_inner));
    times.sort();
    #[expect(clippy::print_stdout, reason = "part of what a run says")]
    for (time, name) in times {
        println!("{:>7.1} s  {name}", time.as_secs_f64());
    }
    // The reasons come last, so that the end of a long log says what has failed and why.
    #[expect(clippy::print_stdout, reason = "part of what a run says")]
    for failure in FAILURES.lock().unwrap_or_else(PoisonError::into_inner).iter() {
        println!("FAILED {failure}");
    }
    conclusion.exit()
}

fn note_failure(name: &str, error: &str) {
    // An empty line separates the error from the daemons' logs.
    let lines: Vec<&str> = error.lines().take_while(|line| !line.is_empty()).collect();
    let reason: String = lines.join(" | ").chars().take(REASON_CHARS_MAX).collect();
    FAILURES.lock().unwrap_or_else(PoisonError::into_inner).push(format!("{name}: {reason}"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_skipped_scenario_neither_passes_nor_fails() {
        let skipped = completion(Err(Skipped("no VLAN").into()), String::new);
        assert!(matches!(skipped, Ok(Completion::Ignored { reason: Some(reason) }) if reason == "no VLAN"));
        assert_eq!(completion(Err(anyhow::anyhow!("broken")), || "log".into()).err().unwrap(), "broken\n\nlog");
    }
}
