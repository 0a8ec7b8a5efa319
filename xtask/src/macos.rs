//! Checks that the client compiles for macOS. Without Apple's SDK, nothing can be linked or run.

use crate::sh::{cmd, output, run, target};
use crate::{cross, unpack};
use anyhow::{Context, Result};

const TARGET: &str = "aarch64-apple-darwin";

/// Runs `cargo check` on the client. If the usual compiler lacks the target, conda-forge's older one is used.
pub(crate) fn check_client() -> Result<()> {
    let mut check = cmd("cargo", ["check", "--locked", "--quiet", "--package", "skep-client", "--target", TARGET]);
    // ring's build script compiles C, which needs the SDK's headers. An override of its `links` key skips that script.
    check.arg("--config").arg(format!("target.{TARGET}.{}.rustc-link-lib=[]", ring_links_key()?));
    if !cross::has_standard_library(TARGET)? {
        let Some(rustc) = unpack::rust_with_target(TARGET)? else {
            println!("SKIPPED: run `rustup target add {TARGET}`, or install micromamba");
            return Ok(());
        };
        check.env("RUSTC", rustc).arg("--ignore-rust-version");
    }
    // A separate directory, because another compiler would invalidate the build scripts of the usual one.
    run(check.arg("--target-dir").arg(target().join("macos")))
}

fn ring_links_key() -> Result<String> {
    let id = output(&mut cmd("cargo", ["pkgid", "--locked", "ring"]))?;
    let (_, version) = id.rsplit_once('@').with_context(|| format!("no version in {id}"))?;
    Ok(format!("ring_core_{}_", version.replace('.', "_")))
}
