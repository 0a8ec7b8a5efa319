//! Asks Git about the project's checkout.

use std::path::Path;
use std::process::Command;

/// Returns the short Git commit of `directory`, with `-dirty` if files below it differ from the commit. Returns `None`
/// if it is in no repository, or Git is not installed.
pub(super) fn describe_commit(directory: &Path) -> Option<String> {
    let commit = git(directory, &["rev-parse", "--short", "HEAD"])?.trim().to_owned();
    let is_clean = git(directory, &["--no-optional-locks", "status", "--porcelain", "."])?.is_empty();
    Some(if is_clean { commit } else { format!("{commit}-dirty") })
}

/// Returns the output of a Git command that succeeds. A container may have written the repository's settings.
pub(super) fn git(directory: &Path, arguments: &[&str]) -> Option<String> {
    let mut command = Command::new("git");
    let output = command.args(["-c", "core.fsmonitor=", "-C"]).arg(directory).args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}
