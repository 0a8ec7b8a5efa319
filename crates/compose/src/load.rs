//! Loads several compose files, with their `include` and `extends` references, into one project.

mod extends;

use crate::canonical::{RewriteContext, check_service, resolve_path, rewrite, set_default_build_contexts};
use crate::error::{Error, Result};
use crate::files::{Files, Input, read_text};
use crate::interpolate::{self, Mode, VariableUsage};
use crate::merge::{merge, remove_resets};
use crate::project::{LocalContext, Project};
use crate::shape::DeploymentKind;
use crate::tree::Node;
use crate::yaml::{self, FILE_BYTES_MAX};
use crate::{dotenv, naming, order, schema, service_env};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

/// Maximum number of files that one project may read, including those named by `include` and `extends`.
const FILES_MAX: usize = 256;
/// Maximum size of an env file in bytes.
const VARIABLES_BYTES_MAX: usize = 1 << 20;

/// The compose files to load and the environment to load them in.
pub struct Request {
    pub inputs: Vec<Input>,
    /// The base of relative paths: the absolute directory of the first file.
    pub directory: PathBuf,
    pub environment: BTreeMap<String, String>,
    /// Enabled profiles. A stack also enables those in `COMPOSE_PROFILES`.
    pub profiles: Vec<String>,
    /// Whether to substitute variables. `false` leaves `$V` unchanged.
    pub interpolate: bool,
    /// Set to load the project for containers on this host instead of a swarm stack.
    pub local: Option<LocalRequest>,
}

/// Load options that apply only to `skep compose` on a single host, and not to swarm stacks.
#[derive(Debug, Clone, Default)]
pub struct LocalRequest {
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
    /// Whether services may refer to networks, volumes and other objects that the compose files do not define.
    pub unchecked: bool,
}

/// Reads, validates and merges the requested compose files.
///
/// # Errors
/// The first problem found, with its file position if it has one.
pub fn load(request: &Request, files: &dyn Files) -> Result<Project> {
    let purpose = if request.local.is_some() { DeploymentKind::Local } else { DeploymentKind::Stack };
    let mut loader = Loader {
        files,
        purpose,
        interpolate: request.interpolate,
        keep_paths: request.local.as_ref().is_some_and(|local| local.keep_paths),
        home: request.environment.get("HOME").cloned(),
        findings: VariableUsage::default(),
        ignored: BTreeSet::new(),
        opened: 0,
        ports: 0,
        copied: 0,
        documents: BTreeMap::new(),
    };
    let given = request.local.as_ref().map(|local| local.variables.as_slice()).unwrap_or_default();
    let beside = [request.directory.join(".env")];
    let variables = if given.is_empty() { &beside } else { given };
    let mut environment = loader.load_environment(&request.environment, variables, !given.is_empty())?;
    let mut texts = Vec::new();
    for input in &request.inputs {
        texts.push(match &input.text {
            Some(text) => text.clone(),
            None => loader.read(&input.path, FILE_BYTES_MAX)?,
        });
    }
    let mut name = String::new();
    if let Some(local) = &request.local {
        name = naming::choose_project_name(
            local.name.as_deref(),
            &request.inputs,
            &texts,
            &environment,
            &request.directory,
        )?;
        environment.insert(naming::VARIABLE.into(), name.clone());
    }
    let mut root: Option<Node> = None;
    for (input, text) in request.inputs.iter().zip(&texts) {
        let scope = LoadScope { directory: &request.directory, environment: &environment };
        let node = loader.file(&input.path, text, &scope, &mut Vec::new())?;
        root = Some(match root {
            Some(base) => merge(base, node)?,
            None => node,
        });
    }
    let mut root = root.ok_or_else(|| Error::Whole("no compose file was given".into()))?;
    remove_resets(&mut root);
    let mut project = Project::new(root, environment, loader.ignored, loader.findings);
    finalize_project(&mut project, name, request, files)?;
    Ok(project)
}

/// Selects services by profile, fills in their labels and environment from external files and variables, and validates
/// the project.
fn finalize_project(project: &mut Project, name: String, request: &Request, files: &dyn Files) -> Result<()> {
    if let Some(local) = &request.local {
        project.make_local(LocalContext {
            name,
            directory: request.directory.clone(),
            unchecked: local.unchecked,
            interpolated: request.interpolate,
        });
        project.choose_profiles(&project.profiles_with(&request.profiles, &local.enabled));
        project.for_services(|service| check_service(service, request.interpolate))?;
        if request.interpolate {
            project.for_services(|service| service_env::merge_label_files(service, files))?;
        }
    } else {
        let listed = project.variable("COMPOSE_PROFILES").map(String::as_str).unwrap_or_default();
        let listed = listed.split(',').map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned);
        let asked: Vec<String> = request.profiles.iter().cloned().chain(listed).collect();
        project.choose_profiles(&asked);
        project.ignore_undefined_dependencies();
    }
    // Without interpolation, `env_file` entries stay unresolved too.
    if request.interpolate || request.local.is_none() {
        let outside = project.environment().clone();
        let taken = request.local.as_ref().map(|local| !local.keep_env_files);
        project.for_services(|service| service_env::resolve_environment(service, files, &outside, taken))?;
    }
    project.check()?;
    order::check(project)
}

struct LoadScope<'a> {
    directory: &'a Path,
    environment: &'a BTreeMap<String, String>,
}

pub(crate) struct Loader<'a> {
    files: &'a dyn Files,
    purpose: DeploymentKind,
    interpolate: bool,
    keep_paths: bool,
    home: Option<String>,
    findings: VariableUsage,
    ignored: BTreeSet<String>,
    opened: usize,
    ports: usize,
    /// Number of values that `extends` has copied so far.
    pub(crate) copied: usize,
    /// Cache of the compose files that `extends` refers to, parsed and rewritten to the long syntax.
    documents: BTreeMap<PathBuf, Node>,
}

impl Loader<'_> {
    /// Loads one file and resolves its `include` and `extends` references.
    fn file(&mut self, path: &Path, text: &str, scope: &LoadScope<'_>, chain: &mut Vec<String>) -> Result<Node> {
        let shown = path.to_string_lossy().into_owned();
        if chain.contains(&shown) {
            chain.push(shown);
            return Err(Error::Loop { what: "include", chain: chain.clone() });
        }
        chain.push(shown);
        let mut root = self.document(path, text, scope)?;
        extends::resolve(&mut root, self, path, &mut |loader, file| {
            loader.load_extended_file(file, scope.environment)
        })?;
        let included = root.map_mut().and_then(|map| map.remove("include"));
        // This file overrides the files that it includes. Among those, earlier files take precedence.
        let mut below: Option<Node> = None;
        for item in included.iter().flat_map(|list| list.node.items()) {
            let node = self.include(item, scope, chain)?;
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
    fn document(&mut self, path: &Path, text: &str, scope: &LoadScope<'_>) -> Result<Node> {
        let shown = path.to_string_lossy();
        let home = self.home.clone();
        let mut around = RewriteContext::new(scope.directory, home.as_deref(), self.purpose);
        around.ports = self.ports.into();
        around.interpolated = self.interpolate;
        around.keep_paths = self.keep_paths;
        let mut whole: Option<Node> = None;
        for mut node in yaml::parse(&shown, text)?.into_iter().filter(|node| !node.is_null()) {
            let mode = match self.purpose {
                _ if !self.interpolate => Mode::Find,
                DeploymentKind::Stack => Mode::ReplaceStrictly,
                DeploymentKind::Local => Mode::Replace,
            };
            interpolate::interpolate_tree(&mut node, scope.environment, &mut self.findings, mode)?;
            schema::check(&node, self.purpose, &mut self.ignored)?;
            rewrite(&mut node, &around)?;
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
        let text = self.read(path, FILE_BYTES_MAX)?;
        let directory = path.parent().unwrap_or_else(|| Path::new("/"));
        let node = self.document(path, &text, &LoadScope { directory, environment })?;
        self.documents.insert(path.to_owned(), node.clone());
        Ok(node)
    }

    /// Loads the definitions of an included project.
    fn include(&mut self, item: &Node, scope: &LoadScope<'_>, chain: &mut Vec<String>) -> Result<Node> {
        let words = |key: &str| match item.get(key) {
            Some(node) if node.is_scalar() => vec![node.as_text().unwrap_or_default()],
            Some(node) => node.items().iter().filter_map(Node::as_text).collect(),
            None => Vec::new(),
        };
        let paths = if item.is_scalar() { vec![item.as_text().unwrap_or_default()] } else { words("path") };
        let home = self.home.clone();
        let base = RewriteContext::new(scope.directory, home.as_deref(), self.purpose);
        let absolute = |path: &String| PathBuf::from(resolve_path(&base, path));
        let paths: Vec<PathBuf> = paths.iter().map(absolute).collect();
        let Some(first) = paths.first().filter(|path| !path.as_os_str().is_empty()) else {
            return Err(item.error_here("include needs a path"));
        };
        let directory = match item.text_of("project_directory").as_str() {
            "" => first.parent().unwrap_or_else(|| Path::new("/")).to_owned(),
            given => resolve_path(&base, given).into(),
        };
        let named: Vec<PathBuf> = words("env_file").iter().map(absolute).collect();
        let required = !named.is_empty();
        let variables = if required { named } else { vec![directory.join(".env")] };
        let environment = self.load_environment(scope.environment, &variables, required)?;
        let scope = LoadScope { directory: &directory, environment: &environment };
        let mut whole: Option<Node> = None;
        for path in &paths {
            let text = self.read(path, FILE_BYTES_MAX)?;
            let node = self.file(path, &text, &scope, chain)?;
            whole = Some(match whole {
                Some(base) => merge(base, node)?,
                None => node,
            });
        }
        let mut included = whole.ok_or_else(|| item.error_here("include needs a path"))?;
        remove_resets(&mut included);
        set_default_build_contexts(&mut included, &directory)?;
        if let Some(map) = included.map_mut() {
            map.retain(|section, _| !section.starts_with("x-") && !matches!(section.as_str(), "version" | "name"));
        }
        Ok(included)
    }

    /// Merges env files with the variables in `outside`. Later files override earlier ones, and `outside` overrides
    /// them all.
    fn load_environment(
        &mut self,
        outside: &BTreeMap<String, String>,
        paths: &[PathBuf],
        required: bool,
    ) -> Result<BTreeMap<String, String>> {
        let mut all = BTreeMap::new();
        for path in paths {
            let text = match self.read(path, VARIABLES_BYTES_MAX) {
                Err(Error::Read { cause, .. }) if !required && cause.kind() == io::ErrorKind::NotFound => continue,
                other => other?,
            };
            let found = dotenv::parse_with_fallback(&text, outside, &all)
                .map_err(|(line, message)| Error::Whole(format!("{}:{line}: {message}", path.display())))?;
            all.extend(found);
        }
        all.extend(outside.clone());
        Ok(all)
    }

    fn read(&mut self, path: &Path, limit: usize) -> Result<String> {
        self.opened += 1;
        if self.opened > FILES_MAX {
            return Err(Error::Whole(format!("{}: more than {FILES_MAX} files in one project", path.display())));
        }
        read_text(self.files, path, limit)
    }
}
