//! Notices a deploy with another env file than the last one, which is usually meant for another stack.

use crate::cmd::ask_confirmation;
use crate::flags::stack::ProjectDeployFlags;
use crate::{CommandResult, terminal};
use anyhow::anyhow;
use skep_api_types::release::{Release, SUCCEEDED};
use std::path::{Path, PathBuf};

/// Names the env files at `paths` alike for every copy of the project in `directory`. Its `.env` alone gives no name.
pub(super) fn names_to_record(paths: &[PathBuf], directory: &Path) -> Vec<String> {
    let mut names = Vec::new();
    for path in paths {
        // The file itself may be a link to a place that differs between machines.
        let parent = path.parent().and_then(|parent| parent.canonicalize().ok()).unwrap_or_default();
        let path = match parent.strip_prefix(directory) {
            Ok(inside) => inside.join(path.file_name().unwrap_or_default()),
            Err(_) => path.strip_prefix(directory).unwrap_or(path).to_owned(),
        };
        names.push(path.display().to_string());
    }
    if names == [".env"] { Vec::new() } else { names }
}

/// Asks on a terminal, and warns elsewhere, if the last successful release had other env files than `names`.
///
/// # Errors
/// The user declines.
pub(super) fn confirm_change(
    stack: &str,
    history: &[Release],
    names: &[String],
    flags: &ProjectDeployFlags,
) -> CommandResult {
    let last =
        history.iter().rfind(|release| release.status == SUCCEEDED).and_then(|release| release.variables.as_ref());
    let Some(last) = last.filter(|last| last.env_files != names) else { return Ok(()) };
    let warning = format!(
        "stack {stack} was deployed with {}, and now gets {}. For a separate stack, add -p NAME",
        describe(&last.env_files),
        describe(names)
    );
    if flags.yes || flags.rollout.diff || !terminal::input_is_terminal() || !terminal::output_is_terminal() {
        eprintln!("WARNING: {warning}");
    } else if !ask_confirmation(false, &format!("The {warning}.")) {
        return Err(anyhow!("stack {stack} is not deployed").into());
    }
    Ok(())
}

fn describe(names: &[String]) -> String {
    if names.is_empty() { "the default env file (.env)".to_owned() } else { names.join(" and ") }
}
