//! Builds the two binaries embedded in the shim: the monitor, which supervises a running container, and the PID 1 of
//! `--init`.
//!
//! Stable cargo does not let a crate depend on another crate's binary, so this script invokes rustc and cargo itself.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, error::Error};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const INIT_SOURCE: &str = "init/main.rs";
/// Compiler options for a static, non-relocatable init binary of a few kilobytes, without libc or a dynamic loader.
const INIT_OPTIONS: [&str; 12] = [
    "--edition=2024",
    "--crate-name=docker_init",
    "--crate-type=bin",
    "-Copt-level=s",
    "-Cpanic=abort",
    "-Cstrip=symbols",
    "-Crelocation-model=static",
    "-Clink-arg=-nostartfiles",
    "-Clink-arg=-nostdlib",
    "-Clink-arg=-static",
    "-Clink-arg=-Wl,--build-id=none,-z,noseparate-code",
    INIT_SOURCE,
];

const MONITOR: &str = "skep-monitor";
/// The cargo profile for compiling the embedded monitor binary. It is used whatever profile skep itself is built with,
/// so tests run the same monitor as users.
const MONITOR_PROFILE: &str = "monitor";
/// Compiler options that link the monitor binary statically and at a fixed address. One monitor runs per container, and
/// pages modified by relocation could not be shared between them.
const MONITOR_OPTIONS: [&str; 2] = ["-Ctarget-feature=+crt-static", "-Crelocation-model=static"];
/// The monitor's sources, relative to this directory.
const MONITOR_SOURCES: [&str; 9] = [
    "../monitor",
    "../cgroup",
    "../derive",
    "../gotemplate",
    "../model",
    "../os",
    "../units",
    "../../Cargo.toml",
    "../../Cargo.lock",
];
/// Depth of `OUT_DIR` below the target directory: `[triple/]profile/build/package/hash/out`.
const OUT_DIR_DEPTH: usize = 6;

fn main() -> Result<()> {
    let out = PathBuf::from(required_env_var("OUT_DIR")?);
    build_init_binary(&out)?;
    build_monitor_binary(&out)
}

fn build_init_binary(out: &Path) -> Result<()> {
    println!("cargo::rerun-if-changed={INIT_SOURCE}");
    let mut rustc = Command::new(required_env_var("RUSTC")?);
    rustc.args(INIT_OPTIONS).arg("--target").arg(required_env_var("TARGET")?).arg("-o").arg(out.join("docker-init"));
    if let Some(linker) = env::var_os("RUSTC_LINKER") {
        rustc.arg("-C").arg(format!("linker={}", linker.display()));
    }
    run_command(&mut rustc, INIT_SOURCE)
}

fn build_monitor_binary(out: &Path) -> Result<()> {
    for source in MONITOR_SOURCES {
        println!("cargo::rerun-if-changed={source}");
    }
    // Use a separate target directory, because the outer cargo has locked its own. Clippy, test and release builds
    // share it.
    let outer = out.ancestors().take(OUT_DIR_DEPTH + 1).find(|directory| directory.join("CACHEDIR.TAG").exists());
    let directory = outer.unwrap_or(out).join("inner");
    let target = required_env_var("TARGET")?;
    let mut cargo = Command::new(required_env_var("CARGO")?);
    cargo.args(["rustc", "--locked", "--package", MONITOR, "--bin", MONITOR, "--profile", MONITOR_PROFILE]);
    // The outer cargo has checked the compiler's version, or was told not to.
    cargo.arg("--ignore-rust-version");
    cargo.arg("--target").arg(&target).arg("--target-dir").arg(&directory).arg("--").args(MONITOR_OPTIONS);
    // Clippy and extra flags, such as a fuzzer's, apply only to the outer build.
    cargo.env_remove("RUSTC_WORKSPACE_WRAPPER").env("CARGO_ENCODED_RUSTFLAGS", "").env("CARGO_INCREMENTAL", "0");
    cargo.env("CARGO_BUILD_BUILD_DIR", &directory);
    run_command(&mut cargo, MONITOR)?;
    std::fs::copy(directory.join(target).join(MONITOR_PROFILE).join(MONITOR), out.join(MONITOR))?;
    Ok(())
}

fn required_env_var(name: &str) -> Result<OsString> {
    Ok(env::var_os(name).ok_or_else(|| format!("{name} is not set"))?)
}

fn run_command(command: &mut Command, what: &str) -> Result<()> {
    if command.status()?.success() { Ok(()) } else { Err(format!("{what} cannot be built").into()) }
}
