//! Checks that the client compiles for macOS. Without Apple's SDK, nothing can be linked or run.

use crate::sh::{cmd, output, run, target};
use crate::unpack;
use anyhow::{Context, Result};

const TARGET: &str = "aarch64-apple-darwin";

/// Runs `cargo check` on the client, with the compiler and the standard library of conda-forge.
pub(crate) fn check_client() -> Result<()> {
    let Some(rustc) = unpack::rust_with_target(TARGET)? else {
        println!("SKIPPED: install micromamba to have the standard library installed from conda-forge");
        return Ok(());
    };
    let mut check = cmd("cargo", ["check", "--locked", "--quiet", "--package", "skep-client", "--target", TARGET]);
    // ring's build script compiles C, which needs the SDK's headers. An override of its `links` key skips that script.
    check.arg("--config").arg(format!("target.{TARGET}.{}.rustc-link-lib=[]", ring_links_key()?));
    // A separate directory, because another compiler would invalidate the build scripts of the usual one.
    run(check.arg("--target-dir").arg(target().join("macos")).env("RUSTC", rustc))
}

fn ring_links_key() -> Result<String> {
    let id = output(&mut cmd("cargo", ["pkgid", "--locked", "ring"]))?;
    let (_, version) = id.rsplit_once('@').with_context(|| format!("no version in {id}"))?;
    Ok(format!("ring_core_{}_", version.replace('.', "_")))
}
