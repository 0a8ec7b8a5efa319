//! `cargo xtask fuzz`: coverage-guided fuzzers for every parser of untrusted input.

use crate::setup;
use crate::sh::{cmd, output, root, run, say, target};
use anyhow::{Context, Result, bail};

const CARGO_FUZZ_VERSION: &str = "0.13.2";
/// Maximum size of a fuzzer input. No relevant input is larger.
const INPUT_BYTES_MAX: u32 = 16 * 1024;
/// Time limit for a single input. Exceeding it counts as a bug.
const INPUT_TIMEOUT_SECONDS: u32 = 10;

/// Runs one fuzzer, or each in turn, for `seconds`. Findings are saved in `fuzz/artifacts`, with the command that
/// reproduces them.
pub(crate) fn run_all(only: Option<&str>, seconds: u32) -> Result<()> {
    setup::packages()?;
    copy_lock_file()?;
    let program = cargo_fuzz()?;
    let mut command = cmd(&program, ["fuzz", "list"]);
    let names = output(&mut command)?;
    let names: Vec<&str> = names.lines().filter(|name| only.is_none_or(|only| only == *name)).collect();
    if names.is_empty() {
        bail!("no such fuzzer; there are:\n{}", output(&mut command)?);
    }
    for name in names {
        say(&format!("fuzzing {name}, {seconds} s"));
        let limits = [
            format!("-max_total_time={seconds}"),
            format!("-max_len={INPUT_BYTES_MAX}"),
            format!("-timeout={INPUT_TIMEOUT_SECONDS}"),
            "-print_final_stats=1".to_owned(),
            "-verbosity=0".to_owned(),
        ];
        let sanitizer = ["fuzz", "run", "--sanitizer=none", name, "--"];
        let args = sanitizer.into_iter().chain(limits.iter().map(String::as_str));
        // cargo-fuzz uses unstable compiler flags; the project's own code stays on stable.
        run(cmd(&program, args).env("RUSTC_BOOTSTRAP", "1"))?;
    }
    Ok(())
}

/// Copies `Cargo.lock` so that the fuzzers use the same dependency versions as skep. Cargo adds libFuzzer to the copy.
pub(crate) fn copy_lock_file() -> Result<()> {
    let copied = std::fs::copy(root().join("Cargo.lock"), root().join("fuzz/Cargo.lock"));
    copied.map(drop).context("cannot copy Cargo.lock to fuzz/")
}

/// Returns the path of cargo-fuzz, building it in the target directory on first use.
fn cargo_fuzz() -> Result<String> {
    let directory = target().join("tools/cargo-fuzz");
    let program = directory.join("bin/cargo-fuzz");
    if !program.exists() {
        say("building cargo-fuzz");
        let version = format!("cargo-fuzz@{CARGO_FUZZ_VERSION}");
        run(cmd("cargo", ["install", "--locked", "--quiet", &version, "--root"]).arg(&directory))?;
    }
    Ok(program.to_string_lossy().into_owned())
}
