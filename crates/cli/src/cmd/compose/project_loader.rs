//! Resolves the compose project: finds and loads its files, or determines just its name.

use super::progress::print_message;
use crate::cmd::local_files::{LocalFileReader, read_stdin};
use crate::flags::compose::ProjectFlags;
use anyhow::{Context, Result, anyhow};
use skep_compose::{
    ComposeFileInput, DeployLoadOptions, FileReader as _, LoadRequest, Project, SingleHostLoadOptions,
    SingleHostProject,
};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The default compose file names, in order of precedence.
const COMPOSE_FILE_NAMES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
/// The default override file names, in order of precedence.
const OVERRIDE_FILE_NAMES: [&str; 4] =
    ["compose.override.yaml", "compose.override.yml", "docker-compose.override.yml", "docker-compose.override.yaml"];

/// Maximum size of an env file in bytes.
const ENV_FILE_BYTES_MAX: usize = 1 << 20;

/// A project that a command works on.
pub(super) struct LoadedProject {
    pub(super) name: String,
    /// The loaded compose files, or `None` if only the project name is known.
    pub(super) files: Option<ProjectFiles>,
    pub(super) settings: ComposeEnvSettings,
}

/// The variables that configure the compose command itself, from the environment and env files.
#[derive(Debug, Clone, Default)]
pub(super) struct ComposeEnvSettings(pub(super) BTreeMap<String, String>);

impl ComposeEnvSettings {
    /// Whether the variable `name` is set to a true value.
    pub(super) fn is_enabled(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|value| crate::parse::parse_go_bool(value).unwrap_or(false))
    }
}

/// Options for loading the compose files that differ between subcommands.
#[derive(Default)]
pub(super) struct LoadOptions<'a> {
    /// Services that are enabled regardless of their profiles.
    pub(super) enabled: &'a [String],
    pub(super) keep_variables: bool,
    pub(super) keep_paths: bool,
    pub(super) keep_env_files: bool,
    pub(super) unchecked: bool,
    /// The content of an extra compose file that overrides all others.
    pub(super) overlay: Option<String>,
}

pub(super) struct ProjectFiles {
    pub(super) project: Project,
    pub(super) local: SingleHostProject,
    pub(super) directory: PathBuf,
    pub(super) paths: Vec<String>,
    pub(super) variables: Vec<String>,
}

/// What a subcommand needs to know about the project.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ProjectLoadScope {
    Files,
    /// Only the project name is needed, not the compose files. This applies to commands that act on existing
    /// containers.
    Name,
}

/// Finds, loads and validates the project's files. Warns on stderr about unsupported keys.
///
/// # Errors
/// No compose file is found, or it is invalid.
pub(super) fn load_project(
    flags: &ProjectFlags,
    settings: &ComposeEnvSettings,
    reading: &LoadOptions<'_>,
    need: ProjectLoadScope,
) -> Result<LoadedProject> {
    let working_dir = working_dir()?;
    let (paths, found_in) = compose_file_paths(flags, &settings.0, &working_dir);
    let named = flags.project_name.clone().or_else(|| settings.0.get("COMPOSE_PROJECT_NAME").cloned());
    if paths.is_empty() {
        return match (named.filter(|name| !name.is_empty()), need) {
            (Some(name), ProjectLoadScope::Name) => Ok(LoadedProject { name, files: None, settings: settings.clone() }),
            _ => Err(anyhow!("no configuration file provided: not found (compose.yaml here or above, or -f FILE)")),
        };
    }
    let directory = match &flags.project_directory {
        Some(directory) => working_dir.join(directory),
        None => found_in,
    };
    let directory = directory.canonicalize().with_context(|| directory.display().to_string())?;
    let named = env_file_paths(flags, &settings.0);
    // The loader defaults to `.env` if given no env files, so pass an empty file to disable that.
    let none = if named.is_empty() && settings.is_enabled("COMPOSE_DISABLE_ENV_FILE") {
        Some(tempfile::NamedTempFile::new().context("an empty file in the place of .env")?)
    } else {
        None
    };
    let variables = match &none {
        Some(empty) => vec![empty.path().to_owned()],
        None => named.iter().map(|path| working_dir.join(path)).collect(),
    };
    let request = LoadRequest {
        inputs: read_compose_files(&paths, &working_dir, reading)?,
        directory: directory.clone(),
        profiles: enabled_profiles(flags, &settings.0),
        environment: process_environment(),
        interpolate: !reading.keep_variables,
        local: Some(SingleHostLoadOptions {
            name: flags.project_name.clone(),
            variables,
            enabled: reading.enabled.to_vec(),
            keep_paths: reading.keep_paths,
            keep_env_files: reading.keep_env_files,
            unchecked: reading.unchecked,
        }),
    };
    let project = skep_compose::load(&request, &LocalFileReader)?;
    print_warnings(&project);
    let local = project.to_single_host(&LocalFileReader)?;
    let absolute = |path: &String| {
        if path == "-" { path.clone() } else { working_dir.join(path).to_string_lossy().into_owned() }
    };
    Ok(LoadedProject {
        name: project.name().to_owned(),
        files: Some(ProjectFiles {
            project,
            local,
            directory,
            paths: paths.iter().map(absolute).collect(),
            variables: named.iter().map(absolute).collect(),
        }),
        settings: settings.clone(),
    })
}

/// The files of a project, to be loaded as a stack.
pub(crate) struct StackFiles {
    pub(crate) name: String,
    pub(crate) request: LoadRequest,
    pub(crate) options: DeployLoadOptions,
    pub(crate) skipped_overrides: Vec<String>,
}

/// Finds the project's files and the name of its stack. Returns `None` if there is no compose file.
///
/// An override file is read only if it is named, because it usually holds settings for development.
///
/// # Errors
/// A file is unreadable or malformed.
pub(crate) fn find_stack_files(flags: &ProjectFlags) -> Result<Option<StackFiles>> {
    let settings = load_env_settings(flags)?;
    let working_dir = working_dir()?;
    let (mut paths, found_in) = compose_file_paths(flags, &settings.0, &working_dir);
    if paths.is_empty() {
        return Ok(None);
    }
    let is_default = flags.file.is_empty() && settings.0.get("COMPOSE_FILE").is_none_or(String::is_empty);
    let skipped_overrides = if is_default { paths.split_off(1) } else { Vec::new() };
    let directory = flags.project_directory.as_ref().map_or(found_in, |directory| working_dir.join(directory));
    let directory = directory.canonicalize().with_context(|| directory.display().to_string())?;
    let request = LoadRequest {
        inputs: read_compose_files(&paths, &working_dir, &LoadOptions::default())?,
        directory,
        profiles: enabled_profiles(flags, &settings.0),
        environment: process_environment(),
        interpolate: true,
        local: None,
    };
    let variables = env_file_paths(flags, &settings.0).iter().map(|path| working_dir.join(path)).collect();
    let options = DeployLoadOptions { name: flags.project_name.clone(), variables, ..DeployLoadOptions::default() };
    let name = skep_compose::find_stack_name(&request, &options, &LocalFileReader)?;
    Ok(Some(StackFiles { name, request, options, skipped_overrides }))
}

fn read_compose_files(
    paths: &[String],
    working_dir: &Path,
    reading: &LoadOptions<'_>,
) -> Result<Vec<ComposeFileInput>> {
    let overlay = reading
        .overlay
        .iter()
        .map(|text| Ok(ComposeFileInput { path: working_dir.join("digests"), text: Some(text.clone()) }));
    let given = paths.iter().map(|path| {
        let text = if path == "-" { Some(read_stdin()?) } else { None };
        Ok(ComposeFileInput { path: working_dir.join(path), text })
    });
    given.chain(overlay).collect()
}

fn working_dir() -> Result<PathBuf> {
    std::env::current_dir().context("the working directory is gone")
}

pub(crate) fn process_environment() -> BTreeMap<String, String> {
    let all = std::env::vars_os().filter(|_| !crate::cmd::local_files::is_confined());
    all.filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?))).collect()
}

/// Returns the env files given by `--env-file`, or else by `COMPOSE_ENV_FILES`.
fn env_file_paths(flags: &ProjectFlags, environment: &BTreeMap<String, String>) -> Vec<String> {
    if !flags.env_file.is_empty() {
        return flags.env_file.clone();
    }
    let listed = environment.get("COMPOSE_ENV_FILES").map(String::as_str).unwrap_or_default();
    listed.split(',').map(str::trim).filter(|path| !path.is_empty()).map(str::to_owned).collect()
}

/// Collects the environment and the `COMPOSE_*` variables from env files. Errors in those files are ignored here and
/// reported when the project is loaded.
///
/// # Errors
/// The working directory no longer exists.
pub(super) fn load_env_settings(flags: &ProjectFlags) -> Result<ComposeEnvSettings> {
    let environment = process_environment();
    let working_dir = working_dir()?;
    let directory =
        flags.project_directory.as_ref().map_or_else(|| working_dir.clone(), |directory| working_dir.join(directory));
    let mut paths: Vec<PathBuf> =
        env_file_paths(flags, &environment).iter().map(|path| working_dir.join(path)).collect();
    if paths.is_empty() && !ComposeEnvSettings(environment.clone()).is_enabled("COMPOSE_DISABLE_ENV_FILE") {
        paths.push(directory.join(".env"));
    }
    let mut found = BTreeMap::new();
    for path in paths {
        // A missing or malformed file sets no options here. Loading the project reads it again and reports errors.
        let text = LocalFileReader.read(&path, ENV_FILE_BYTES_MAX).ok().and_then(|bytes| String::from_utf8(bytes).ok());
        let more = text.and_then(|text| skep_compose::parse_dotenv(&text, &environment).ok()).unwrap_or_default();
        found.extend(more.into_iter().filter(|(name, _)| name.starts_with("COMPOSE_")));
    }
    found.extend(environment);
    Ok(ComposeEnvSettings(found))
}

/// Returns the paths of the compose files and the directory of the first one.
fn compose_file_paths(
    flags: &ProjectFlags,
    environment: &BTreeMap<String, String>,
    working_dir: &Path,
) -> (Vec<String>, PathBuf) {
    let mut given = flags.file.clone();
    if given.is_empty() {
        let separator = environment.get("COMPOSE_PATH_SEPARATOR").map_or(":", String::as_str);
        let listed = environment.get("COMPOSE_FILE").map(String::as_str).unwrap_or_default();
        given.extend(listed.split(separator).filter(|path| !path.is_empty()).map(str::to_owned));
    }
    if let Some(first) = given.first() {
        let first = working_dir.join(first);
        let directory = if given[0] == "-" { None } else { first.parent() };
        return (given.clone(), directory.unwrap_or(working_dir).to_owned());
    }
    let begin = flags
        .project_directory
        .as_ref()
        .map_or_else(|| working_dir.to_owned(), |directory| working_dir.join(directory));
    for directory in begin.ancestors() {
        let there = |names: &[&str]| names.iter().map(|name| directory.join(name)).find(|path| path.is_file());
        if let Some(file) = there(&COMPOSE_FILE_NAMES) {
            let found = std::iter::once(file).chain(there(&OVERRIDE_FILE_NAMES));
            return (found.map(|path| path.to_string_lossy().into_owned()).collect(), directory.to_owned());
        }
    }
    (Vec::new(), working_dir.to_owned())
}

fn enabled_profiles(flags: &ProjectFlags, environment: &BTreeMap<String, String>) -> Vec<String> {
    let listed = environment.get("COMPOSE_PROFILES").map(String::as_str).unwrap_or_default();
    let listed = listed.split(',').map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned);
    flags.profile.iter().cloned().chain(listed).collect()
}

fn print_warnings(project: &Project) {
    for key in project.ignored_keys() {
        print_message(&format!("WARNING: {key} is not supported and will be ignored"));
    }
    for name in project.unset_variables() {
        print_message(&format!("WARNING: The \"{name}\" variable is not set. Defaulting to a blank string."));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_variables_come_from_flags_or_the_environment() {
        let environment = BTreeMap::from([("COMPOSE_ENV_FILES".to_owned(), "one.env, two.env,".to_owned())]);
        let files = |flags: &[&str]| {
            let env_file = flags.iter().map(|path| (*path).to_owned()).collect();
            env_file_paths(&ProjectFlags { env_file, ..ProjectFlags::default() }, &environment)
        };
        assert_eq!(files(&[]), ["one.env", "two.env"]);
        assert_eq!(files(&["three.env"]), ["three.env"]);
        assert!(env_file_paths(&ProjectFlags::default(), &BTreeMap::new()).is_empty());
    }

    #[test]
    fn a_setting_is_on_when_it_says_so() {
        let settings =
            |value: &str| ComposeEnvSettings(BTreeMap::from([("COMPOSE_REMOVE_ORPHANS".to_owned(), value.to_owned())]));
        let on = |value: &str| settings(value).is_enabled("COMPOSE_REMOVE_ORPHANS");
        assert_eq!([on("1"), on("true"), on("0"), on(""), on("maybe")], [true, true, false, false, false]);
        assert!(!ComposeEnvSettings::default().is_enabled("COMPOSE_REMOVE_ORPHANS"));
    }
}
