//! Loads the compose files given on the command line, using this process's environment and working directory.

use crate::cmd::local_files::{LocalFileReader, read_stdin};
use crate::flags::stack::ComposeFileFlags;
use anyhow::{Context, Result};
use skep_api_types::variable::Variables;
use skep_compose::{ComposeFileInput, LoadRequest, Project};
use std::path::{Path, PathBuf};

/// Loads the compose files. Warns on stderr about unsupported options.
///
/// # Errors
/// A file is unreadable or invalid.
pub(super) fn load_compose_files(flags: &ComposeFileFlags, interpolate: bool, stored: &Variables) -> Result<Project> {
    let mut inputs = Vec::new();
    for name in &flags.compose_file {
        let text = if name == "-" { Some(read_stdin()?) } else { None };
        inputs.push(ComposeFileInput { path: name.into(), text });
    }
    let here = std::env::current_dir().context("the working directory is gone")?;
    let directory = match flags.compose_file.first().map(String::as_str) {
        None | Some("-") => here,
        Some(first) => here.join(first).parent().map_or_else(|| here.clone(), Path::to_path_buf),
    };
    let environment = crate::cmd::compose::project_loader::process_environment();
    let profiles = flags.profile.clone();
    let request =
        LoadRequest { inputs, directory: canonical_dir(&directory), environment, profiles, interpolate, local: None };
    let project = skep_compose::load_stack(&request, stored, &LocalFileReader)?;
    print_warnings(&project);
    super::stored_variables::warn_of_shadowed_variables(&project);
    Ok(project)
}

fn print_warnings(project: &Project) {
    let ignored: Vec<&str> = project.ignored_keys().collect();
    if !ignored.is_empty() {
        eprintln!("Ignoring unsupported options: {}\n", ignored.join(", "));
    }
    for name in project.unset_variables() {
        eprintln!("The \"{name}\" variable is not set. Defaulting to a blank string.");
    }
}

/// Canonicalizes the compose file's directory, so that relative paths resolve to the same strings on every deployment.
fn canonical_dir(directory: &Path) -> PathBuf {
    directory.canonicalize().unwrap_or_else(|_| directory.to_path_buf())
}
