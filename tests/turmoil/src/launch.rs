//! Rebuilds this program in simulation mode in a separate directory, and runs it with the same arguments.

use std::path::Path;
use std::process::{Command, ExitCode};

/// Compiler flags of the simulation build: simulated network, disk and threads, seeded tokio scheduling, and randomness
/// through the C library, where this program can intercept it.
const FLAGS: [&str; 6] =
    ["--cfg", "tokio_unstable", "--cfg", "skep_simulated", "--cfg", "getrandom_backend=\"linux_getrandom\""];
/// Separator between flags in `CARGO_ENCODED_RUSTFLAGS`.
const FLAG_SEPARATOR: &str = "\x1f";

pub(crate) fn run() -> ExitCode {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let target = std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), Into::into);
    let status = Command::new(cargo)
        .args(["run", "--quiet", "--locked", "--profile", "turmoil", "--package", "skep-turmoil", "--"])
        .args(std::env::args_os().skip(1))
        .current_dir(&root)
        .env("CARGO_TARGET_DIR", target.join("turmoil"))
        .env("CARGO_ENCODED_RUSTFLAGS", FLAGS.join(FLAG_SEPARATOR))
        .status();
    match status {
        Ok(status) if status.success() => ExitCode::SUCCESS,
        Ok(_) => ExitCode::FAILURE,
        Err(error) => {
            println!("cannot run cargo: {error}");
            ExitCode::FAILURE
        }
    }
}
