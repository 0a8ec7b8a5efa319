//! Runs test binaries, optionally in parallel, and reports how long each took.

use crate::sh::{cmd, output};
use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

/// Timeout for one test binary; the slowest takes a few minutes. A test that hangs must fail under its own name, and not
/// use up the time of all others.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(20 * 60);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A compiled test binary.
pub(crate) struct Program {
    pub(crate) executable: PathBuf,
    /// The package directory, in which cargo would run the binary.
    directory: PathBuf,
    /// The display name, such as `manager/tests/hostile.rs`.
    name: String,
    /// The name of cargo's target, if the binary is an integration test.
    integration_test: Option<String>,
}

impl Program {
    /// Whether the binary holds scenarios, which need a running daemon.
    pub(crate) fn has_scenarios(&self) -> bool {
        self.integration_test.is_some() && self.directory.ends_with("tests/conformance")
    }

    /// Returns a command that runs the binary as cargo would.
    pub(crate) fn command(&self) -> Command {
        let mut command = Command::new(&self.executable);
        command.current_dir(&self.directory).env("CARGO_MANIFEST_DIR", &self.directory);
        command
    }
}

/// Builds everything, and returns the integration test of this name.
pub(crate) fn build_test(name: &str) -> Result<&'static Program> {
    let program = build_all()?.iter().find(|program| program.integration_test.as_deref() == Some(name));
    program.with_context(|| format!("cargo names no program for the test {name}"))
}

/// Builds skep and all tests, and returns the test binaries. Only the first call runs cargo, so that later ones do not
/// wait for a check that has locked the target directory.
pub(crate) fn build_all() -> Result<&'static [Program]> {
    static PROGRAMS: OnceLock<Vec<Program>> = OnceLock::new();
    if let Some(programs) = PROGRAMS.get() {
        return Ok(programs);
    }
    // Any other selection of packages would change the features of dependencies, and make cargo compile them again.
    let mut build = cmd("cargo", ["build", "--locked", "--quiet", "--workspace", "--all-targets"]);
    let messages = output(build.arg("--message-format=json-render-diagnostics").stderr(Stdio::inherit()))?;
    let mut programs: Vec<_> = messages.lines().filter_map(|line| program(&serde_json::from_str(line).ok()?)).collect();
    programs.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(PROGRAMS.get_or_init(|| programs))
}

fn program(message: &Value) -> Option<Program> {
    // Cargo also lists the non-test binaries that tests start.
    message["profile"]["test"].as_bool().filter(|&is_test| is_test && message["target"]["test"] == true)?;
    let executable = message["executable"].as_str()?.into();
    let directory = Path::new(message["manifest_path"].as_str()?).parent()?.to_owned();
    let source = Path::new(message["target"]["src_path"].as_str()?);
    let name = source.strip_prefix(directory.parent()?).unwrap_or(source).display().to_string();
    let target = &message["target"];
    let integration_test = target["name"].as_str().filter(|_| target["kind"][0] == "test").map(str::to_owned);
    Some(Program { executable, directory, name, integration_test })
}

/// Runs all test binaries with `arguments`, `at_once` in parallel. Prints one line for each, and the full output of any
/// that fails.
pub(crate) fn run(programs: &[&Program], arguments: &[&str], at_once: usize) -> Result<()> {
    let next = AtomicUsize::new(0);
    let failed = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..at_once {
            scope.spawn(|| {
                while let Some(program) = programs.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if let Err(error) = run_one(program, arguments, &[]) {
                        println!("{}: {error:#}", program.name);
                        failed.lock().expect("nobody panics while holding it").push(program.name.as_str());
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().expect("all threads have ended");
    if failed.is_empty() { Ok(()) } else { bail!("failed: {}", failed.join(", ")) }
}

/// Runs one test, even if it is ignored by default.
///
/// # Errors
/// The test fails, is skipped, or no longer exists.
pub(crate) fn run_exactly(program: &Program, test: &str, environment: &[(&str, PathBuf)]) -> Result<()> {
    let summary = run_one(program, &["--include-ignored", "--exact", test], environment)?;
    ensure!(summary == "1 passed", "{test} of {} did not run: {summary}", program.name);
    Ok(())
}

fn run_one(program: &Program, arguments: &[&str], environment: &[(&str, PathBuf)]) -> Result<String> {
    let begin = Instant::now();
    let text = output_within(program.command().args(arguments).envs(environment.iter().cloned()), PROGRAM_TIMEOUT)?;
    let summary = summary(&text).with_context(|| format!("it printed no test result:\n{text}"))?;
    println!("{:>7.1} s  {}: {summary}", begin.elapsed().as_secs_f64(), program.name);
    Ok(summary)
}

/// Returns the standard output of a command.
///
/// # Errors
/// The command fails or exceeds `timeout`. The error contains all that it printed.
fn output_within(command: &mut Command, timeout: Duration) -> Result<String> {
    // Pipes would stay open for as long as any process that a test has left behind.
    let stdout = tempfile::NamedTempFile::new()?;
    let stderr = tempfile::NamedTempFile::new()?;
    command.stdin(Stdio::null()).stdout(stdout.reopen()?).stderr(stderr.reopen()?);
    let mut child = command.spawn().with_context(|| format!("cannot run {}", command.get_program().display()))?;
    let deadline = Instant::now() + timeout;
    let failure = loop {
        match child.try_wait()? {
            Some(status) if status.success() => return read_text(stdout.path()),
            Some(status) => break status.to_string(),
            None if Instant::now() < deadline => std::thread::sleep(EXIT_POLL_INTERVAL),
            None => {
                child.kill()?;
                child.wait()?;
                break format!("killed after {} s", timeout.as_secs());
            }
        }
    };
    bail!("{failure}\n{}\n{}", read_text(stdout.path())?, read_text(stderr.path())?)
}

fn read_text(path: &Path) -> Result<String> {
    Ok(String::from_utf8_lossy(&std::fs::read(path)?).into_owned())
}

/// Summarizes the output of a successful test binary: the number of passed tests, and a line for each skipped one.
fn summary(output: &str) -> Option<String> {
    let passed = output.lines().rev().find_map(|line| line.strip_prefix("test result: ok. ")?.split(';').next())?;
    let skipped = output.lines().filter_map(|line| line.strip_prefix("test ")?.split_once(" ... ignored"));
    // These are entry points of child processes, not tests.
    let skipped =
        skipped.filter(|(name, _)| !["netd_process", "::victim"].iter().any(|end| name.trim().ends_with(end)));
    let lines = skipped.map(|(name, reason)| format!("\n           skipped: {}{reason}", name.trim()));
    Some(std::iter::once(passed.to_owned()).chain(lines).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_hangs_fails_with_its_output() {
        let mut command = cmd("sh", ["-c", "echo test a has been running; exec sleep 600"]);
        let error = output_within(&mut command, Duration::from_secs(2)).unwrap_err().to_string();
        assert!(error.starts_with("killed after 2 s\ntest a has been running"), "{error}");
    }

    #[test]
    fn skipped_tests_are_named_with_their_reason() {
        let output = "test a ... ok\ntest netd_process ... ignored, a child\ntest b   ... ignored, needs IPVS\n\n\
                      test result: ok. 1 passed; 0 failed; 2 ignored\n";
        assert_eq!(summary(output).unwrap(), "1 passed\n           skipped: b, needs IPVS");
        assert_eq!(summary("test a ... ok\n"), None);
    }
}
