//! Runs test binaries, optionally in parallel, and reports how long each took.

use crate::sh::{cmd, output};
use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

/// A compiled test binary.
pub(crate) struct Program {
    pub(crate) executable: PathBuf,
    /// The package directory, in which cargo would run the binary.
    directory: PathBuf,
    /// The display name, such as `manager/tests/hostile.rs`.
    name: String,
}

impl Program {
    /// Returns a command that runs the binary as cargo would.
    pub(crate) fn command(&self) -> Command {
        let mut command = Command::new(&self.executable);
        command.current_dir(&self.directory).env("CARGO_MANIFEST_DIR", &self.directory);
        command
    }
}

/// Builds the integration test of this name.
pub(crate) fn build_test(name: &str) -> Result<Program> {
    build(&["--test", name])?.pop().with_context(|| format!("cargo names no program for the test {name}"))
}

/// Builds the test binaries that `cargo test` would run with these arguments.
pub(crate) fn build(arguments: &[&str]) -> Result<Vec<Program>> {
    let common = ["test", "--locked", "--no-run", "--message-format=json", "--workspace"];
    let messages = output(&mut cmd("cargo", common.iter().chain(arguments)))?;
    Ok(messages.lines().filter_map(|line| program(&serde_json::from_str(line).ok()?)).collect())
}

fn program(message: &Value) -> Option<Program> {
    // Cargo also lists the non-test binaries that tests start.
    message["profile"]["test"].as_bool().filter(|&is_test| is_test && message["target"]["test"] == true)?;
    let executable = message["executable"].as_str()?.into();
    let directory = Path::new(message["manifest_path"].as_str()?).parent()?.to_owned();
    let source = Path::new(message["target"]["src_path"].as_str()?);
    let name = source.strip_prefix(directory.parent()?).unwrap_or(source).display().to_string();
    Some(Program { executable, directory, name })
}

/// Runs all test binaries with `arguments`, `at_once` in parallel. Prints one line for each, and the full output of any
/// that fails.
pub(crate) fn run(programs: &[Program], arguments: &[&str], at_once: usize) -> Result<()> {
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
    let output = program.command().args(arguments).envs(environment.iter().cloned()).output();
    let output = output.with_context(|| format!("cannot run {}", program.executable.display()))?;
    let text = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() {
        bail!("{}\n{text}\n{}", output.status, String::from_utf8_lossy(&output.stderr));
    }
    let summary = summary(&text).with_context(|| format!("it printed no test result:\n{text}"))?;
    println!("{:>7.1} s  {}: {summary}", begin.elapsed().as_secs_f64(), program.name);
    Ok(summary)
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
    fn skipped_tests_are_named_with_their_reason() {
        let output = "test a ... ok\ntest netd_process ... ignored, a child\ntest b   ... ignored, needs IPVS\n\n\
                      test result: ok. 1 passed; 0 failed; 2 ignored\n";
        assert_eq!(summary(output).unwrap(), "1 passed\n           skipped: b, needs IPVS");
        assert_eq!(summary("test a ... ok\n"), None);
    }
}
