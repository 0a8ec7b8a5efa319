//! Released versions, built once from the git history, for upgrade tests.

use crate::sh::{cmd, run, say, target};
use anyhow::{Context, Result};
use std::fs;
use std::path::PathBuf;

/// Versions that the scenarios `upgraded_from_VERSION_...` start from, with their commits.
pub(crate) const RELEASES: [(&str, &str); 3] = [("0_1", "ee048f4"), ("0_3", "e5882266"), ("0_4", "d47f1557")];

/// Returns the skep binary of a commit, building it if it is missing.
pub(crate) fn program(commit: &str) -> Result<PathBuf> {
    let program = target().join(format!("tools/{commit}/skep"));
    if program.exists() {
        return Ok(program);
    }
    say(&format!("building the release {commit}, once: about 5 minutes"));
    let source = tempfile::tempdir_in(target())?;
    let archive = source.path().join("source.tar");
    run(cmd("git", ["archive", commit, "--output"]).arg(&archive))
        .with_context(|| format!("this clone lacks commit {commit}: try git fetch --unshallow"))?;
    run(cmd("tar", ["-xf"]).arg(&archive).current_dir(&source))?;
    let mut build = cmd("cargo", ["build", "--locked", "--quiet", "--target-dir", "target"]);
    run(build.envs([("CARGO_PROFILE_DEV_DEBUG", "0"), ("CARGO_INCREMENTAL", "0")]).current_dir(&source))?;
    fs::create_dir_all(program.with_file_name(""))?;
    fs::rename(source.path().join("target/debug/skep"), &program)?;
    Ok(program)
}
