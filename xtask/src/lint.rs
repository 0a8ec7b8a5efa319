//! Static checks that do not run the product.

use crate::sh::{self, cmd, say};
use crate::times::{Check, Times};
use crate::{macos, setup, test, tidy, unpack};
use anyhow::{Result, ensure};
use std::path::PathBuf;

/// The checks that compile or download.
pub(crate) const SLOW_CHECKS: [Check; 3] =
    [("clippy", clippy), ("dependencies", check_dependencies), ("the client for macOS", macos::check_client)];

/// Runs all checks. Writes nothing except build output.
pub(crate) fn run() -> Result<()> {
    check_sources()?;
    let mut times = Times::default();
    // The others wait for downloads, and use the CPU that clippy leaves idle on the long chain of skep's own crates.
    let [clippy, others @ ..] = SLOW_CHECKS;
    times.with_background(&others, &[clippy])?;
    // `verify` runs these with the other unit tests.
    times.measure("the generated reference", || test::units(Some("the_manual_lists"), false, 1))?;
    say(&times.finish()?);
    Ok(())
}

/// Runs the checks that only read the sources.
pub(crate) fn check_sources() -> Result<()> {
    setup::packages()?;
    say("formatting");
    sh::run(&mut cmd("cargo", ["fmt", "--all", "--check"]))?;
    say("rules of the tree");
    tidy::run()
}

fn clippy() -> Result<()> {
    sh::run(&mut cmd(
        "cargo",
        ["clippy", "--workspace", "--all-targets", "--locked", "--quiet", "--", "-D", "warnings"],
    ))
}

/// Runs `cargo deny` with the rules in deny.toml.
fn check_dependencies() -> Result<()> {
    let Some(program) = find_cargo_deny()? else {
        let remedy = "install cargo-deny, or micromamba to have it installed from conda-forge";
        ensure!(std::env::var_os("SKEP_CI").is_none(), "CI must check the dependencies: {remedy}");
        println!("SKIPPED: {remedy}");
        return Ok(());
    };
    let deny = |args: &[&str]| cmd(&program.to_string_lossy(), [&["--locked"], args].concat());
    sh::run(&mut deny(&["check", "licenses", "bans", "sources"]))?;
    say("security advisories");
    match sh::output(&mut deny(&["fetch", "db"])) {
        Ok(_) => sh::run(&mut deny(&["check", "--disable-fetch", "advisories"])),
        Err(error) => {
            println!("SKIPPED: the advisory database cannot be fetched: {error:#}");
            Ok(())
        }
    }
}

fn find_cargo_deny() -> Result<Option<PathBuf>> {
    let is_installed = sh::output(&mut cmd("cargo-deny", ["--version"])).is_ok();
    if is_installed { Ok(Some("cargo-deny".into())) } else { unpack::cargo_deny() }
}

/// Applies automatic lint and formatting fixes.
pub(crate) fn fix() -> Result<()> {
    setup::packages()?;
    let args = ["clippy", "--workspace", "--all-targets", "--fix", "--allow-dirty", "--allow-staged", "--quiet"];
    sh::run(&mut cmd("cargo", args))?;
    sh::run(&mut cmd("cargo", ["fmt", "--all"]))
}
