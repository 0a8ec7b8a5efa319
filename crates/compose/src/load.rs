//! Loads several compose files, with their `include` and `extends` references, into one project.

mod as_compose;
mod extends;
mod missing_values;

use crate::error::{Error, Result};
use crate::file_reader::{ComposeFileInput, FileReader, read_text};
use crate::interpolate::{self, InterpolationMode, VariableUsage};
use crate::long_syntax::{
    LongSyntaxRewriter, resolve_path, rewrite_to_long_syntax, set_default_build_contexts, set_default_image_names,
    validate_service_values,
};
use crate::merge::{merge, remove_reset_entries};
use crate::project::{Project, SingleHostSettings};
use crate::reading::Reading;
use crate::refusals::Refusals;
use crate::schema_types::DeploymentTarget;
use crate::service_env::{EnvironmentMode, error_at_line, parse_env_file};
use crate::stored_variables::StoredVariables;
use crate::yaml::{self, FILE_BYTES_MAX};
use crate::yaml_tree::Node;
use crate::{dependency_order, dotenv, project_name, schema, service_env};
use skep_api_types::variable::Variables;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

/// Maximum number of files that one project may read, including those named by `include` and `extends`.
const FILES_MAX: usize = 256;
/// Maximum size of an env file in bytes.
const VARIABLES_BYTES_MAX: usize = 1 << 20;

/// The compose files to load and the environment to load them in.
pub struct LoadRequest {
    pub inputs: Vec<ComposeFileInput>,
    /// The base of relative paths: the absolute directory of the first file.
    pub directory: PathBuf,
    pub environment: BTreeMap<String, String>,
    /// The compose profiles to enable. When loading a swarm stack, those in `COMPOSE_PROFILES` are enabled too.
    pub profiles: Vec<String>,
    /// Whether to substitute variables. `false` leaves `$V` unchanged.
    pub interpolate: bool,
    /// `Some` to load the project for `skep compose` on a single host, and `None` to load it as a swarm stack.
    pub local: Option<SingleHostLoadOptions>,
}

/// Load options that apply only to `skep compose` on a single host, and not to swarm stacks.
#[derive(Debug, Clone, Default)]
pub struct SingleHostLoadOptions {
    /// The project name. Takes precedence over the environment, the files and the directory name.
    pub name: Option<String>,
    /// Env files to read instead of `.env`. Later files override earlier ones.
    pub variables: Vec<PathBuf>,
    /// Services to enable regardless of their profiles.
    pub enabled: Vec<String>,
    /// Leaves relative paths unresolved.
    pub keep_paths: bool,
    /// Leaves `env_file` entries unresolved.
    pub keep_env_files: bool,
    /// Whether to allow references to networks, volumes and other objects that the compose files do not define.
    pub unchecked: bool,
}

/// Load options of `skep deploy`, which names a stack and builds its images as compose does for a project.
#[derive(Debug, Clone, Default)]
pub struct DeployLoadOptions {
    /// The stack's name. Takes precedence over the environment, the files and the directory name.
    pub name: Option<String>,
    /// Env files to read instead of `.env`. Later files override earlier ones.
    pub variables: Vec<PathBuf>,
    /// The variables that the swarm stores for the stack.
    pub stored: Variables,
    pub reading: Reading,
}

/// Reads, validates and merges the requested compose files.
///
/// # Errors
/// The first problem found, with its file position if it has one.
pub fn load(request: &LoadRequest, files: &dyn FileReader) -> Result<Project> {
    load_project(request, None, &Variables::new(), files)
}

/// Like [`load`], for a stack that has `stored` variables. `request.local` must be `None`.
///
/// # Errors
/// The first problem found, with its file position if it has one.
pub fn load_stack(request: &LoadRequest, stored: &Variables, files: &dyn FileReader) -> Result<Project> {
    load_project(request, None, stored, files)
}

/// Like [`load`] for a stack, but the stack gets a [`Project::name`], and its `build` sections count; see
/// [`Project::services_to_build`]. `request.local` must be `None`.
///
/// # Errors
/// The first problem found, with its file position if it has one. With [`Reading::Compose`], only a problem that hides
/// the rest of the project is an error here, and [`Project::to_stack`] reports all others.
pub fn load_for_deploy(request: &LoadRequest, options: &DeployLoadOptions, files: &dyn FileReader) -> Result<Project> {
    load_project(request, Some(options), &options.stored, files)
}

/// Returns the name that [`load_for_deploy`] gives the stack. Needs only the variables that the name has.
///
/// # Errors
/// A file is unreadable or malformed, or the name is invalid.
pub fn find_stack_name(request: &LoadRequest, options: &DeployLoadOptions, files: &dyn FileReader) -> Result<String> {
    let mut loader = ProjectLoader::new(request, true, &Variables::new(), files);
    let (environment, texts) = loader.read_inputs(request, &options.variables)?;
    project_name::choose_project_name(
        options.name.as_deref(),
        &request.inputs,
        &texts,
        &environment,
        &request.directory,
    )
}

/// Reads the variables of an env file as a deploy reads `.env`. Its values may refer to those in `outside`.
///
/// # Errors
/// The file is unreadable or malformed, or a value refers to a variable that is `stored` or not set.
pub fn read_env_file(
    input: &ComposeFileInput,
    outside: &BTreeMap<String, String>,
    stored: &Variables,
    files: &dyn FileReader,
) -> Result<BTreeMap<String, String>> {
    let text = match &input.text {
        Some(text) => text.clone(),
        None => read_text(files, &input.path, VARIABLES_BYTES_MAX)?,
    };
    dotenv::require_line_feeds(&text).map_err(|failure| error_at_line(&input.path, failure))?;
    let found = parse_env_file(&input.path, &text, outside, &BTreeMap::new(), stored, Reading::Compose)?;
    match found.incomplete.into_values().min() {
        Some(gap) => Err(error_at_line(&input.path, gap)),
        None => Ok(found.values),
    }
}

fn load_project(
    request: &LoadRequest,
    deploy: Option<&DeployLoadOptions>,
    stored: &Variables,
    files: &dyn FileReader,
) -> Result<Project> {
    let mut loader = ProjectLoader::new(request, deploy.is_some(), stored, files);
    if deploy.is_some_and(|deploy| deploy.reading == Reading::Compose) {
        loader.purpose = DeploymentTarget::ComposeStack;
    }
    let local = request.local.as_ref().map(|local| (&local.name, &local.variables));
    let naming = local.or_else(|| deploy.map(|deploy| (&deploy.name, &deploy.variables)));
    let given = naming.map(|(_, variables)| variables.as_slice()).unwrap_or_default();
    let (mut environment, texts) = loader.read_inputs(request, given)?;
    let mut name = String::new();
    if let Some((given, _)) = naming {
        name = project_name::choose_project_name(
            given.as_deref(),
            &request.inputs,
            &texts,
            &environment,
            &request.directory,
        )?;
        environment.insert(project_name::VARIABLE.into(), name.clone());
    }
    let mut root: Option<Node> = None;
    for (input, text) in request.inputs.iter().zip(&texts) {
        let scope = FileLoadContext { directory: &request.directory, environment: &environment };
        let node = loader.load_file(&input.path, text, &scope, &mut Vec::new());
        let node = node.map_err(|error| loader.with_earlier_refusals(error))?;
        root = Some(match root {
            Some(base) => merge(base, node)?,
            None => node,
        });
    }
    let mut root = root.ok_or_else(|| Error::Whole("no compose file was given".into()))?;
    remove_reset_entries(&mut root);
    if deploy.is_some() {
        set_default_build_contexts(&mut root, &request.directory)?;
        set_default_image_names(&mut root, &name)?;
    }
    let mut project = Project::new(root, environment, loader.ignored, &loader.findings);
    project.set_name(name);
    project.reading = deploy.map_or(Reading::Stack, |deploy| deploy.reading);
    project.stored = loader.stored;
    if project.reading == Reading::Stack {
        resolve_and_validate_project(&mut project, request, files)?;
        return Ok(project);
    }
    let unfiltered = project.root_yaml_node().clone();
    project.filter_services_by_profile(&profiles_of_stack(&project, request));
    project.missing_values = missing_values::find_unset_variables(&unfiltered, &project, &loader.findings);
    missing_values::refuse_incomplete_values(&project, &loader.findings, loader.incomplete, &mut loader.refusals);
    as_compose::resolve_project(&mut project, files, &mut loader.refusals);
    project.refusals = loader.refusals;
    Ok(project)
}

/// Selects services by profile, fills in their labels and environment from external files and variables, and validates
/// the project.
fn resolve_and_validate_project(project: &mut Project, request: &LoadRequest, files: &dyn FileReader) -> Result<()> {
    if let Some(local) = &request.local {
        project.set_single_host_settings(SingleHostSettings {
            directory: request.directory.clone(),
            unchecked: local.unchecked,
            interpolated: request.interpolate,
        });
        project.filter_services_by_profile(&project.effective_profiles(&request.profiles, &local.enabled));
        project.try_for_each_service(|service| validate_service_values(service, request.interpolate))?;
        if request.interpolate {
            project.try_for_each_service(|service| {
                service_env::merge_label_files(service, files, EnvironmentMode::SingleHost)
            })?;
        }
    } else {
        project.filter_services_by_profile(&profiles_of_stack(project, request));
        project.ignore_undefined_dependencies();
    }
    // Without interpolation, `env_file` entries stay unresolved too.
    if request.interpolate || request.local.is_none() {
        let outside = project.environment().clone();
        let stored = project.stored.variables.clone();
        let mode = match &request.local {
            None => EnvironmentMode::Stack,
            Some(local) if local.keep_env_files => EnvironmentMode::SingleHostKeepingFiles,
            Some(_) => EnvironmentMode::SingleHost,
        };
        project.try_for_each_service(|service| {
            service_env::resolve_environment(service, files, &outside, &stored, mode)
        })?;
    }
    project.validate_stack_services()?;
    dependency_order::check_no_dependency_cycle(project)
}

fn profiles_of_stack(project: &Project, request: &LoadRequest) -> Vec<String> {
    let listed = project.env_variable("COMPOSE_PROFILES").map(String::as_str).unwrap_or_default();
    let listed = listed.split(',').map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned);
    request.profiles.iter().cloned().chain(listed).collect()
}

struct FileLoadContext<'a> {
    directory: &'a Path,
    environment: &'a BTreeMap<String, String>,
}

pub(crate) struct ProjectLoader<'a> {
    files: &'a dyn FileReader,
    purpose: DeploymentTarget,
    /// Whether the `build` sections of a stack are used instead of ignored.
    reads_stack_builds: bool,
    interpolate: bool,
    keep_paths: bool,
    home: Option<String>,
    findings: VariableUsage,
    stored: StoredVariables,
    ignored: BTreeSet<String>,
    refusals: Refusals,
    /// Why a variable of an env file lacks a part of its value, by its name.
    incomplete: BTreeMap<String, Error>,
    opened: usize,
    ports: usize,
    /// Number of values that `extends` has copied so far.
    pub(crate) copied: usize,
    /// Cache of the compose files that `extends` refers to, parsed and rewritten to the long syntax.
    documents: BTreeMap<PathBuf, Node>,
}

impl<'a> ProjectLoader<'a> {
    fn new(request: &LoadRequest, reads_stack_builds: bool, stored: &Variables, files: &'a dyn FileReader) -> Self {
        let purpose = if request.local.is_some() { DeploymentTarget::Local } else { DeploymentTarget::Stack };
        Self {
            stored: StoredVariables::new(stored.clone()),
            files,
            purpose,
            reads_stack_builds,
            interpolate: request.interpolate,
            keep_paths: request.local.as_ref().is_some_and(|local| local.keep_paths),
            home: request.environment.get("HOME").cloned(),
            findings: VariableUsage::default(),
            ignored: BTreeSet::new(),
            refusals: Refusals::default(),
            incomplete: BTreeMap::new(),
            opened: 0,
            ports: 0,
            copied: 0,
            documents: BTreeMap::new(),
        }
    }

    /// Adds the problems found so far to an `error` that ends the loading. One of them may be its cause.
    fn with_earlier_refusals(&self, error: Error) -> Error {
        let mut refusals = self.refusals.clone();
        for (at, message) in &self.findings.failures {
            refusals.add_error(Error::at_position(at, message));
        }
        match refusals.into_result() {
            Ok(()) => error,
            Err(earlier) => Error::Several(vec![earlier, error]),
        }
    }

    /// Returns the environment, with the `given` env files or else `.env`, and the texts of the compose files.
    fn read_inputs(
        &mut self,
        request: &LoadRequest,
        given: &[PathBuf],
    ) -> Result<(BTreeMap<String, String>, Vec<String>)> {
        let beside = [request.directory.join(".env")];
        let variables = if given.is_empty() { &beside } else { given };
        let environment = self.load_environment(&request.environment, variables, !given.is_empty())?;
        let mut texts = Vec::new();
        for input in &request.inputs {
            texts.push(match &input.text {
                Some(text) => text.clone(),
                None => self.read_file(&input.path, FILE_BYTES_MAX)?,
            });
        }
        Ok((environment, texts))
    }

    /// Loads one file and resolves its `include` and `extends` references.
    fn load_file(
        &mut self,
        path: &Path,
        text: &str,
        scope: &FileLoadContext<'_>,
        chain: &mut Vec<String>,
    ) -> Result<Node> {
        let shown = path.to_string_lossy().into_owned();
        if chain.contains(&shown) {
            chain.push(shown);
            return Err(Error::Loop { what: "include", chain: chain.clone() });
        }
        chain.push(shown);
        let mut root = self.parse_document(path, text, scope)?;
        extends::resolve_extends(&mut root, self, path, &mut |loader, file| {
            loader.load_extended_file(file, scope.environment)
        })?;
        let included = root.as_map_mut().and_then(|map| map.remove("include"));
        // This file overrides the files that it includes. Among those, earlier files take precedence.
        let mut below: Option<Node> = None;
        for item in included.iter().flat_map(|list| list.node.list_items()) {
            let node = self.load_included_project(item, scope, chain)?;
            below = Some(match below {
                Some(first) => merge(node, first)?,
                None => node,
            });
        }
        chain.pop();
        match below {
            Some(below) => merge(below, root),
            None => Ok(root),
        }
    }

    /// Parses a compose file, substitutes its variables, validates it and rewrites it to the long syntax.
    fn parse_document(&mut self, path: &Path, text: &str, scope: &FileLoadContext<'_>) -> Result<Node> {
        let shown = path.to_string_lossy();
        let home = self.home.clone();
        let mut around = LongSyntaxRewriter::new(scope.directory, home.as_deref(), self.purpose);
        around.ports = self.ports.into();
        around.interpolated = self.interpolate;
        around.keep_paths = self.keep_paths;
        around.notes_written_paths = self.reads_stack_builds;
        let mut whole: Option<Node> = None;
        for mut node in yaml::parse(&shown, text)?.into_iter().filter(|node| !node.is_null()) {
            let mode = match self.purpose {
                _ if !self.interpolate => InterpolationMode::Find,
                DeploymentTarget::Stack => InterpolationMode::ReplaceStrictly,
                DeploymentTarget::ComposeStack => InterpolationMode::ReplaceAndCollect,
                DeploymentTarget::Local => InterpolationMode::Replace,
            };
            if self.interpolate && self.purpose != DeploymentTarget::Local {
                self.stored.prepare_tree(&mut node, &[], scope.environment, &mut self.findings)?;
            }
            interpolate::interpolate_tree(&mut node, scope.environment, &mut self.findings, mode)?;
            let validated = schema::validate_against_schema(&node, self.purpose, &mut self.ignored);
            self.refusals.defer_for(self.purpose, validated)?;
            if self.reads_stack_builds && self.purpose == DeploymentTarget::Stack {
                schema::validate_build_sections(&node, &mut self.ignored)?;
                // Unlike `stack deploy`, `skep deploy` takes the stack's name from the file.
                self.ignored.remove("name");
            }
            rewrite_to_long_syntax(&mut node, &around)?;
            whole = Some(match whole {
                Some(base) => merge(base, node)?,
                None => node,
            });
        }
        self.ports = around.ports.get();
        whole.ok_or_else(|| Error::Whole(format!("{shown}: empty compose file")))
    }

    /// Loads and caches a file that `extends` refers to.
    fn load_extended_file(&mut self, path: &Path, environment: &BTreeMap<String, String>) -> Result<Node> {
        if let Some(known) = self.documents.get(path) {
            return Ok(known.clone());
        }
        let text = self.read_file(path, FILE_BYTES_MAX)?;
        let directory = path.parent().unwrap_or_else(|| Path::new("/"));
        let node = self.parse_document(path, &text, &FileLoadContext { directory, environment })?;
        self.documents.insert(path.to_owned(), node.clone());
        Ok(node)
    }

    /// Loads the definitions of an included project.
    fn load_included_project(
        &mut self,
        item: &Node,
        scope: &FileLoadContext<'_>,
        chain: &mut Vec<String>,
    ) -> Result<Node> {
        let words = |key: &str| match item.get(key) {
            Some(node) if node.is_scalar() => vec![node.as_text().unwrap_or_default()],
            Some(node) => node.list_items().iter().filter_map(Node::as_text).collect(),
            None => Vec::new(),
        };
        let paths = if item.is_scalar() { vec![item.as_text().unwrap_or_default()] } else { words("path") };
        let home = self.home.clone();
        let base = LongSyntaxRewriter::new(scope.directory, home.as_deref(), self.purpose);
        let absolute = |path: &String| PathBuf::from(resolve_path(&base, path));
        let paths: Vec<PathBuf> = paths.iter().map(absolute).collect();
        let Some(first) = paths.first().filter(|path| !path.as_os_str().is_empty()) else {
            return Err(item.error_at_node("include needs a path"));
        };
        let directory = match item.get_string_or_empty("project_directory").as_str() {
            "" => first.parent().unwrap_or_else(|| Path::new("/")).to_owned(),
            given => resolve_path(&base, given).into(),
        };
        let named: Vec<PathBuf> = words("env_file").iter().map(absolute).collect();
        let required = !named.is_empty();
        let variables = if required { named } else { vec![directory.join(".env")] };
        let environment = self.load_environment(scope.environment, &variables, required)?;
        let scope = FileLoadContext { directory: &directory, environment: &environment };
        let mut whole: Option<Node> = None;
        for path in &paths {
            let text = self.read_file(path, FILE_BYTES_MAX)?;
            let node = self.load_file(path, &text, &scope, chain)?;
            whole = Some(match whole {
                Some(base) => merge(base, node)?,
                None => node,
            });
        }
        let mut included = whole.ok_or_else(|| item.error_at_node("include needs a path"))?;
        remove_reset_entries(&mut included);
        set_default_build_contexts(&mut included, &directory)?;
        if let Some(map) = included.as_map_mut() {
            map.retain(|section, _| !section.starts_with("x-") && !matches!(section.as_str(), "version" | "name"));
        }
        Ok(included)
    }

    /// Merges env files with `outside`, the caller's environment. Later files override earlier ones, and `outside`
    /// overrides them all.
    fn load_environment(
        &mut self,
        outside: &BTreeMap<String, String>,
        paths: &[PathBuf],
        required: bool,
    ) -> Result<BTreeMap<String, String>> {
        let mut all = BTreeMap::new();
        for path in paths {
            let text = match self.read_file(path, VARIABLES_BYTES_MAX) {
                Err(Error::Read { cause, .. }) if !required && cause.kind() == io::ErrorKind::NotFound => continue,
                other => other?,
            };
            let reading =
                if self.purpose == DeploymentTarget::ComposeStack { Reading::Compose } else { Reading::Stack };
            let found = parse_env_file(path, &text, outside, &all, &self.stored.variables, reading);
            if found.is_err() || reading == Reading::Compose {
                dotenv::require_line_feeds(&text).map_err(|failure| error_at_line(path, failure))?;
            }
            let found = found?;
            self.incomplete.retain(|name, _| outside.contains_key(name) || !found.values.contains_key(name));
            for (name, gap) in found.incomplete.into_iter().filter(|(name, _)| !outside.contains_key(name)) {
                self.incomplete.insert(name, error_at_line(path, gap));
            }
            all.extend(found.values);
        }
        all.extend(outside.clone());
        // A copy of an example file, or a CI job that lacks a secret, must not empty a stored password.
        all.retain(|name, value| !(value.is_empty() && self.stored.variables.contains_key(name)));
        all.retain(|name, _| self.stored.variables.get(name).is_none_or(|stored| !stored.overrides));
        Ok(all)
    }

    fn read_file(&mut self, path: &Path, limit: usize) -> Result<String> {
        self.opened += 1;
        if self.opened > FILES_MAX {
            return Err(Error::Whole(format!("{}: more than {FILES_MAX} files in one project", path.display())));
        }
        read_text(self.files, path, limit)
    }
}
