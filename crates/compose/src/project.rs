//! A loaded compose project, with its files merged, variables substituted and short syntax expanded.

use crate::error::{Error, Result};
use crate::interpolate::{Variable, VariableUsage};
use crate::tree::{Map, Node};
use crate::yaml_writer;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The condition of a `depends_on` entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// The dependency's tasks are running.
    Started,
    /// The dependency's tasks are running and pass their health checks.
    Healthy,
    /// The dependency's tasks have exited successfully.
    Completed,
}

/// One entry of `depends_on`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dependency {
    /// The service's key in the file.
    pub service: String,
    pub condition: Condition,
    /// Whether the dependent service restarts when this dependency does.
    pub restart: bool,
    /// `false` if the dependent service can start without this dependency.
    pub required: bool,
}

/// A loaded compose project, ready for conversion to a stack. Does not implement `Debug`, because its variables may
/// hold secrets.
pub struct Project {
    root: Node,
    environment: BTreeMap<String, String>,
    ignored: BTreeSet<String>,
    unset: BTreeSet<String>,
    used: BTreeSet<Variable>,
    local: Option<LocalContext>,
    /// Services that are disabled because none of their profiles is enabled.
    left_out: BTreeSet<String>,
    /// The error message for each invalid or unsupported service of a single-host project, by service name. These
    /// services can be neither created nor built.
    refused: BTreeMap<String, String>,
}

/// A local project's name, base directory and loading options.
pub(crate) struct LocalContext {
    pub(crate) name: String,
    pub(crate) directory: PathBuf,
    /// Whether services may refer to networks, volumes and other objects that the compose files do not define.
    pub(crate) unchecked: bool,
    /// Whether variables have been substituted.
    pub(crate) interpolated: bool,
}

impl Project {
    pub(crate) fn new(
        root: Node,
        environment: BTreeMap<String, String>,
        ignored: BTreeSet<String>,
        findings: VariableUsage,
    ) -> Self {
        let VariableUsage { unset, used, .. } = findings;
        let left_out = BTreeSet::new();
        let refused = BTreeMap::new();
        Self { root, environment, ignored, unset, used, local: None, left_out, refused }
    }

    pub(crate) fn make_local(&mut self, surroundings: LocalContext) {
        self.local = Some(surroundings);
    }

    pub(crate) fn is_local(&self) -> bool {
        self.local.is_some()
    }

    /// Returns whether services may refer to networks, volumes and other objects that the compose files do not define.
    pub(crate) fn is_unchecked(&self) -> bool {
        self.local.as_ref().is_some_and(|local| local.unchecked)
    }

    /// Returns whether variables have been substituted.
    pub(crate) fn is_interpolated(&self) -> bool {
        self.local.as_ref().is_none_or(|local| local.interpolated)
    }

    /// Applies `work` to every service. In a single-host project, an error is recorded for the failing service and the
    /// others continue.
    ///
    /// # Errors
    /// The project is a stack and `work` fails.
    pub(crate) fn for_services(&mut self, mut work: impl FnMut(&mut Node) -> Result<()>) -> Result<()> {
        let services = self.root.map_mut().and_then(|map| map.get_mut("services")).and_then(|all| all.node.map_mut());
        for (name, entry) in services.into_iter().flatten() {
            if self.refused.contains_key(name) {
                continue;
            }
            match work(&mut entry.node) {
                Err(error) if self.local.is_some() => {
                    self.refused.insert(name.clone(), error.to_string());
                }
                done => done?,
            }
        }
        Ok(())
    }

    /// Checks that no error was recorded for `service` during loading.
    ///
    /// # Errors
    /// The recorded reason why the service cannot be created.
    pub(crate) fn check_service_error(&self, service: &str) -> Result<()> {
        self.refused.get(service).map_or(Ok(()), |reason| Err(Error::Whole(reason.clone())))
    }

    /// Returns the project's name. It is empty for a stack, whose name is passed to [`Project::to_stack`] instead.
    #[must_use]
    pub fn name(&self) -> &str {
        self.local.as_ref().map(|local| local.name.as_str()).unwrap_or_default()
    }

    /// Returns the services that are disabled because none of their profiles is enabled.
    pub fn left_out(&self) -> impl Iterator<Item = &str> {
        self.left_out.iter().map(String::as_str)
    }

    pub(crate) fn directory(&self) -> &Path {
        self.local.as_ref().map_or_else(|| Path::new("/"), |local| local.directory.as_path())
    }

    pub(crate) fn root(&self) -> &Node {
        &self.root
    }

    /// Looks up a variable in the project's environment, which includes `.env`.
    pub(crate) fn variable(&self, name: &str) -> Option<&String> {
        self.environment.get(name)
    }

    /// Returns the compose file keys that have no effect in this project, such as `build` in a swarm stack.
    pub fn ignored(&self) -> impl Iterator<Item = &str> {
        self.ignored.iter().map(String::as_str)
    }

    /// Returns the variables that the files use but that are not set.
    pub fn unset(&self) -> impl Iterator<Item = &str> {
        self.unset.iter().map(String::as_str)
    }

    /// Variables that the files use.
    pub fn variables(&self) -> impl Iterator<Item = &Variable> {
        self.used.iter()
    }

    /// Returns the project's environment, which includes `.env`.
    #[must_use]
    pub fn environment(&self) -> &BTreeMap<String, String> {
        &self.environment
    }

    /// The merged project as a compose file.
    #[must_use]
    pub fn to_yaml(&self) -> String {
        yaml_writer::yaml(&self.root)
    }

    pub(crate) fn section(&self, name: &str) -> impl Iterator<Item = (&String, &Node)> {
        self.root.get(name).and_then(Node::map).into_iter().flatten().map(|(name, entry)| (name, &entry.node))
    }

    pub(crate) fn object(&self, section: &str, name: &str) -> Option<&Node> {
        // A network or volume may be defined by its name alone, so a null value counts as a definition.
        self.root.get(section)?.map()?.get(name).map(|entry| &entry.node)
    }

    /// Looks up a network, volume, secret or config that a service refers to. Returns `None` if it is undefined and the
    /// project allows undefined references.
    ///
    /// # Errors
    /// The object is undefined and the project does not allow that.
    pub(crate) fn defined(&self, section: &str, name: &str, user: &Node) -> Result<Option<&Node>> {
        let found = self.object(section, name);
        if found.is_none() && !self.is_unchecked() {
            let what = section.trim_end_matches('s');
            let message = format!("service refers to undefined {what} {name}: define it below {section}");
            return Err(user.error_here(&message));
        }
        Ok(found)
    }

    /// Returns the profiles to activate: those that the user requested (`asked`), plus those of the services that the
    /// user named (`enabled`).
    pub(crate) fn profiles_with(&self, asked: &[String], enabled: &[String]) -> Vec<String> {
        let named = self.section("services").filter(|(name, _)| enabled.contains(name));
        let theirs = named.flat_map(|(_, service)| service.get("profiles").map_or(&[][..], Node::items));
        asked.iter().cloned().chain(theirs.filter_map(Node::as_text)).collect()
    }

    /// Returns all profiles that the services declare.
    #[must_use]
    pub fn profiles(&self) -> BTreeSet<String> {
        let all = self.section("services").flat_map(|(_, node)| node.get("profiles").map_or(&[][..], Node::items));
        all.filter_map(Node::as_text).collect()
    }

    /// Removes each service that declares profiles, unless one of them is among the enabled profiles in `asked`.
    pub(crate) fn choose_profiles(&mut self, asked: &[String]) {
        let wanted = |node: &Node| {
            let profiles = node.get("profiles").map_or(&[][..], Node::items);
            let named = |profile: &Node| profile.as_text().is_some_and(|name| asked.contains(&name));
            profiles.is_empty() || asked.iter().any(|name| name == "*") || profiles.iter().any(named)
        };
        let mut left_out = BTreeSet::new();
        if let Some(services) = self.services_mut() {
            left_out.extend(services.iter().filter(|(_, entry)| !wanted(&entry.node)).map(|(name, _)| name.clone()));
            services.retain(|_, entry| wanted(&entry.node));
        }
        self.left_out = left_out;
    }

    /// Records each required dependency on an undefined service as an ignored key, so that the user gets a warning
    /// instead of an error. In a stack, the dependent service then starts without waiting for it.
    pub(crate) fn ignore_undefined_dependencies(&mut self) {
        let is_absent = |name: &String, node: &Node| {
            self.object("services", name).is_none()
                && node.get("required").is_none_or(|flag| flag.as_bool().unwrap_or(true))
        };
        let dependencies = self.section("services").flat_map(|(_, service)| service.get("depends_on"));
        let absent = dependencies.flat_map(Node::entries).filter(|(name, node)| is_absent(name, node));
        let absent: Vec<String> = absent.map(|(name, _)| format!("depends_on.{name}")).collect();
        self.ignored.extend(absent);
    }

    /// Checks that every service of a stack has an image and valid dependencies.
    pub(crate) fn check(&self) -> Result<()> {
        for (name, service) in self.section("services").filter(|_| !self.is_local()) {
            if service.text_of("image").is_empty() {
                let message = format!("invalid image reference for service {name}: no image specified");
                return Err(Error::at(&service.at, message));
            }
            self.dependencies(name)?;
        }
        Ok(())
    }

    /// Returns a service's dependencies, omitting optional ones that are undefined.
    ///
    /// # Errors
    /// A required service is undefined, or a condition is unknown.
    pub(crate) fn dependencies(&self, name: &str) -> Result<Vec<Dependency>> {
        self.each_dependency(name).into_iter().collect()
    }

    /// Returns a service's valid dependencies and skips the invalid ones.
    pub(crate) fn valid_dependencies(&self, name: &str) -> Vec<Dependency> {
        self.each_dependency(name).into_iter().flatten().collect()
    }

    fn each_dependency(&self, name: &str) -> Vec<Result<Dependency>> {
        let Some(node) = self.object("services", name) else { return Vec::new() };
        let undefined = |at: &Node, service: &str| {
            let message = format!("service \"{name}\" depends on undefined service \"{service}\"");
            let instead = match self.left_out.contains(service) {
                true => "none of its profiles is enabled: enable one with --profile, or set required: false",
                false => "define it, or remove it from depends_on",
            };
            at.error_here(&format!("{message}: {instead}"))
        };
        let mut all = Vec::new();
        let mut named = BTreeSet::new();
        for (service, node) in node.get("depends_on").into_iter().flat_map(Node::entries) {
            named.insert(service.clone());
            match parse_dependency(service, node) {
                Ok(dependency) if self.object("services", service).is_none() => {
                    if dependency.required && self.is_local() && !self.is_unchecked() {
                        all.push(Err(undefined(node, service)));
                    }
                }
                dependency => all.push(dependency),
            }
        }
        for (service, restart) in if self.is_local() { implicit_dependencies(node) } else { Vec::new() } {
            if !named.insert(service.clone()) {
                continue;
            }
            if self.object("services", &service).is_some() {
                all.push(Ok(Dependency { service, condition: Condition::Started, restart, required: true }));
            } else if !self.is_unchecked() {
                all.push(Err(undefined(node, &service)));
            }
        }
        all
    }

    fn services_mut(&mut self) -> Option<&mut Map> {
        self.root.map_mut()?.get_mut("services")?.node.map_mut()
    }
}

fn parse_dependency(service: &str, node: &Node) -> Result<Dependency> {
    let condition = match node.text_of("condition").as_str() {
        "service_started" => Condition::Started,
        "service_healthy" => Condition::Healthy,
        "service_completed_successfully" => Condition::Completed,
        other => {
            let known = "service_started, service_healthy or service_completed_successfully";
            return Err(node.error_here(&format!("depends_on condition \"{other}\" is not known: {known}")));
        }
    };
    let required = node.get("required").map_or(Ok(true), Node::as_bool)?;
    Ok(Dependency { service: service.to_owned(), condition, restart: node.flag("restart")?, required })
}

/// Returns the services that a service implicitly depends on through shared namespaces, `volumes_from` or links. Each
/// is paired with whether restarting it also restarts the dependent service. That is `false` for `volumes_from`,
/// because volumes outlive their container.
fn implicit_dependencies(service: &Node) -> Vec<(String, bool)> {
    let spaces = ["network_mode", "ipc", "pid"].into_iter().filter_map(|key| {
        let text = service.text_of(key);
        text.strip_prefix("service:").map(|name| (name.to_owned(), true))
    });
    let first = |text: String| text.split(':').next().unwrap_or_default().to_owned();
    let words = |key: &str| service.get(key).map_or(&[][..], Node::items).iter().filter_map(Node::as_text);
    let volumes = words("volumes_from").filter(|text| !text.starts_with("container:")).map(|text| (first(text), false));
    spaces.chain(volumes).chain(words("links").map(|text| (first(text), true))).collect()
}
