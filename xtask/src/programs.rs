//! Runs test programs, several at a time if asked to, and says how long each took.

use crate::sh::{cmd, output};
use anyhow::{Context, Result, bail};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

/// One test program, built.
pub(crate) struct Program {
    pub(crate) executable: PathBuf,
    /// Its package's folder, where cargo runs it.
    folder: PathBuf,
    /// As in `manager/tests/hostile.rs`.
    name: String,
}

/// Builds what `cargo test` with these arguments would run.
pub(crate) fn build(arguments: &[&str]) -> Result<Vec<Program>> {
    let common = ["test", "--locked", "--no-run", "--message-format=json", "--workspace"];
    let messages = output(&mut cmd("cargo", common.iter().chain(arguments)))?;
    Ok(messages.lines().filter_map(|line| program(&serde_json::from_str(line).ok()?)).collect())
}

fn program(message: &Value) -> Option<Program> {
    // Programs that tests start are named as well.
    message["profile"]["test"].as_bool().filter(|&is_test| is_test && message["target"]["test"] == true)?;
    let executable = message["executable"].as_str()?.into();
    let folder = Path::new(message["manifest_path"].as_str()?).parent()?.to_owned();
    let source = Path::new(message["target"]["src_path"].as_str()?);
    let name = source.strip_prefix(folder.parent()?).unwrap_or(source).display().to_string();
    Some(Program { executable, folder, name })
}

/// Runs them all, with `arguments`, so many `at_once`. Shows one line for each, and the whole output of one
/// that fails.
pub(crate) fn run(programs: &[Program], arguments: &[&str], at_once: usize) -> Result<()> {
    let (next, failed) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..at_once {
            scope.spawn(|| {
                while let Some(program) = programs.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if let Err(error) = run_one(program, arguments) {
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

fn run_one(program: &Program, arguments: &[&str]) -> Result<()> {
    let begin = Instant::now();
    let mut command = Command::new(&program.executable);
    command.args(arguments).current_dir(&program.folder).env("CARGO_MANIFEST_DIR", &program.folder);
    let output = command.output().with_context(|| format!("cannot run {}", program.executable.display()))?;
    let text = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() {
        bail!("{}\n{text}\n{}", output.status, String::from_utf8_lossy(&output.stderr));
    }
    let passed = text.lines().find_map(|line| line.strip_prefix("test result: ok. ")?.split(';').next());
    println!("{:>7.1} s  {}: {}", begin.elapsed().as_secs_f64(), program.name, passed.unwrap_or("passed"));
    Ok(())
}
