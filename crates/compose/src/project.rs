//! A loaded compose project, with its files merged, variables substituted and short syntax expanded.

use crate::error::{Error, Result, SourcePosition};
use crate::interpolate::{VariableReference, VariableUsage};
use crate::reading::Reading;
use crate::refusals::Refusals;
use crate::stored_variables::StoredVariables;
use crate::yaml_tree::{Map, Node};
use crate::yaml_writer;
use skep_settings::stack_names::name_in_stack;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The condition of a `depends_on` entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DependsOnCondition {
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
    pub condition: DependsOnCondition,
    /// Whether the service that has this `depends_on` entry is restarted when the dependency is restarted.
    pub restart: bool,
    /// `false` if the dependent service can start without this dependency.
    pub required: bool,
}

/// A loaded compose project, ready to be converted to a swarm stack or to containers on a single host. Does not
/// implement `Debug`, because its variables can hold secrets.
pub struct Project {
    pub(crate) stored: StoredVariables,
    pub(crate) reading: Reading,
    /// What the loading has found wrong with a project that is read as Compose does.
    pub(crate) refusals: Refusals,
    /// The texts of such a project that lack a variable, each with the refusals that no earlier text has.
    pub(crate) missing_values: BTreeMap<SourcePosition, Vec<String>>,
    name: String,
    root: Node,
    environment: BTreeMap<String, String>,
    ignored: BTreeSet<String>,
    unset: BTreeSet<String>,
    used: BTreeSet<VariableReference>,
    local: Option<SingleHostSettings>,
    /// Services that are disabled because none of their profiles is enabled.
    left_out: BTreeSet<String>,
    /// The error message for each invalid or unsupported service of a single-host project, by service name. These
    /// services can be neither created nor built.
    refused: BTreeMap<String, String>,
}

/// The base directory and loading options of a project that `skep compose` runs on a single host.
pub(crate) struct SingleHostSettings {
    pub(crate) directory: PathBuf,
    /// Whether to allow references to networks, volumes and other objects that the compose files do not define.
    pub(crate) unchecked: bool,
    /// Whether variables have been substituted.
    pub(crate) interpolated: bool,
}

impl Project {
    pub(crate) fn new(
        root: Node,
        environment: BTreeMap<String, String>,
        ignored: BTreeSet<String>,
        findings: &VariableUsage,
    ) -> Self {
        let left_out = BTreeSet::new();
        let refused = BTreeMap::new();
        Self {
            stored: StoredVariables::default(),
            reading: Reading::Stack,
            refusals: Refusals::default(),
            missing_values: BTreeMap::new(),
            name: String::new(),
            root,
            environment,
            ignored,
            unset: findings.unset.clone(),
            used: findings.used.clone(),
            local: None,
            left_out,
            refused,
        }
    }

    pub(crate) fn set_name(&mut self, name: String) {
        self.name = name;
    }

    pub(crate) fn set_single_host_settings(&mut self, surroundings: SingleHostSettings) {
        self.local = Some(surroundings);
    }

    pub(crate) fn is_single_host(&self) -> bool {
        self.local.is_some()
    }

    /// Returns whether services are allowed to refer to networks, volumes and other objects that the compose files do
    /// not define.
    pub(crate) fn allows_undefined_references(&self) -> bool {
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
    pub(crate) fn try_for_each_service(&mut self, mut work: impl FnMut(&mut Node) -> Result<()>) -> Result<()> {
        let services =
            self.root.as_map_mut().and_then(|map| map.get_mut("services")).and_then(|all| all.node.as_map_mut());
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
    pub(crate) fn ensure_service_is_valid(&self, service: &str) -> Result<()> {
        self.refused.get(service).map_or(Ok(()), |reason| Err(Error::Whole(reason.clone())))
    }

    /// Returns the project's name. It is empty for a stack that was not loaded by [`crate::load_for_deploy`].
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    #[must_use]
    pub fn reading(&self) -> Reading {
        self.reading
    }

    /// Returns the services that are disabled because none of their profiles is enabled.
    pub fn services_disabled_by_profile(&self) -> impl Iterator<Item = &str> {
        self.left_out.iter().map(String::as_str)
    }

    pub(crate) fn directory(&self) -> &Path {
        self.local.as_ref().map_or_else(|| Path::new("/"), |local| local.directory.as_path())
    }

    pub(crate) fn root_yaml_node(&self) -> &Node {
        &self.root
    }

    /// Lists the names of the external objects in a top-level `section`, such as `volumes`, with their positions.
    #[must_use]
    pub fn external_objects(&self, section: &str) -> Vec<(String, SourcePosition)> {
        let mut all = Vec::new();
        for (_, node) in self.section_entries(section) {
            if node.get_bool_or_false("external").unwrap_or(false) {
                all.push((node.get_string_or_empty("name"), node.at.clone()));
            }
        }
        all
    }

    /// Returns where the files define the service or network whose name in the swarm is `name`.
    #[must_use]
    pub fn position_of(&self, section: &str, name: &str) -> Option<&SourcePosition> {
        let mut entries = self.root.get(section)?.as_map()?.iter();
        let found = entries.find(|(key, entry)| {
            name_in_stack(&self.name, key) == name || entry.node.get_string_or_empty("name") == name
        });
        found.map(|(_, entry)| &entry.key_at)
    }

    /// Looks up a variable in the project's environment, which includes `.env`.
    pub(crate) fn env_variable(&self, name: &str) -> Option<&String> {
        self.environment.get(name)
    }

    /// Returns the compose file keys that have no effect in this project, such as `build` in a swarm stack.
    pub fn ignored_keys(&self) -> impl Iterator<Item = &str> {
        self.ignored.iter().map(String::as_str)
    }

    /// Returns the variables that the files use but that are not set.
    pub fn unset_variables(&self) -> impl Iterator<Item = &str> {
        self.unset.iter().map(String::as_str)
    }

    /// Variables that the files use.
    pub fn used_variables(&self) -> impl Iterator<Item = &VariableReference> {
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
        yaml_writer::serialize_yaml(&self.root)
    }

    pub(crate) fn section_entries(&self, name: &str) -> impl Iterator<Item = (&String, &Node)> {
        self.root.get(name).and_then(Node::as_map).into_iter().flatten().map(|(name, entry)| (name, &entry.node))
    }

    pub(crate) fn find_definition(&self, section: &str, name: &str) -> Option<&Node> {
        // A network or volume may be defined by its name alone, so a null value counts as a definition.
        self.root.get(section)?.as_map()?.get(name).map(|entry| &entry.node)
    }

    /// Looks up a network, volume, secret or config that a service refers to. Returns `None` if it is undefined and the
    /// project allows undefined references.
    ///
    /// # Errors
    /// The object is undefined and the project does not allow that.
    pub(crate) fn require_top_level_definition(&self, section: &str, name: &str, user: &Node) -> Result<Option<&Node>> {
        let found = self.find_definition(section, name);
        if found.is_none() && !self.allows_undefined_references() {
            let what = section.trim_end_matches('s');
            let message = format!("service refers to undefined {what} {name}: define it below {section}");
            return Err(user.error_at_node(&message));
        }
        Ok(found)
    }

    /// Returns the profiles to activate: those that the user requested (`asked`), plus those of the services that the
    /// user named (`enabled`).
    pub(crate) fn effective_profiles(&self, asked: &[String], enabled: &[String]) -> Vec<String> {
        let named = self.section_entries("services").filter(|(name, _)| enabled.contains(name));
        let theirs = named.flat_map(|(_, service)| service.get("profiles").map_or(&[][..], Node::list_items));
        asked.iter().cloned().chain(theirs.filter_map(Node::as_text)).collect()
    }

    /// Returns all profiles that the services declare.
    #[must_use]
    pub fn profiles(&self) -> BTreeSet<String> {
        let all = self
            .section_entries("services")
            .flat_map(|(_, node)| node.get("profiles").map_or(&[][..], Node::list_items));
        all.filter_map(Node::as_text).collect()
    }

    /// Removes each service that declares profiles, unless one of them is among the enabled profiles in `asked`.
    pub(crate) fn filter_services_by_profile(&mut self, asked: &[String]) {
        let wanted = |node: &Node| {
            let profiles = node.get("profiles").map_or(&[][..], Node::list_items);
            let named = |profile: &Node| profile.as_text().is_some_and(|name| asked.contains(&name));
            profiles.is_empty() || asked.iter().any(|name| name == "*") || profiles.iter().any(named)
        };
        let mut left_out = BTreeSet::new();
        if let Some(services) = self.section_mut("services") {
            left_out.extend(services.iter().filter(|(_, entry)| !wanted(&entry.node)).map(|(name, _)| name.clone()));
            services.retain(|_, entry| wanted(&entry.node));
        }
        self.left_out = left_out;
    }

    /// Adds each required `depends_on` entry that names an undefined service to the project's list of ignored keys, so
    /// that the user gets a warning instead of an error. In a swarm stack, the dependent service then starts without
    /// waiting for the undefined one.
    pub(crate) fn ignore_undefined_dependencies(&mut self) {
        let is_absent = |name: &String, node: &Node| {
            self.find_definition("services", name).is_none()
                && node.get("required").is_none_or(|flag| flag.as_bool().unwrap_or(true))
        };
        let dependencies = self.section_entries("services").flat_map(|(_, service)| service.get("depends_on"));
        let absent = dependencies.flat_map(Node::entries).filter(|(name, node)| is_absent(name, node));
        let absent: Vec<String> = absent.map(|(name, _)| format!("depends_on.{name}")).collect();
        self.ignored.extend(absent);
    }

    /// Checks that every service of a stack has an image and valid dependencies.
    pub(crate) fn validate_stack_services(&self) -> Result<()> {
        for (name, service) in self.section_entries("services").filter(|_| !self.is_single_host()) {
            if service.get_string_or_empty("image").is_empty() {
                let hint = if service.get("build").is_some() { "; skep deploy builds it" } else { "" };
                let message = format!("invalid image reference for service {name}: no image specified{hint}");
                return Err(Error::at_position(&service.at, message));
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
        self.parse_dependencies(name).into_iter().collect()
    }

    /// Returns a service's valid dependencies and skips the invalid ones.
    pub(crate) fn valid_service_dependencies(&self, name: &str) -> Vec<Dependency> {
        self.parse_dependencies(name).into_iter().flatten().collect()
    }

    pub(crate) fn parse_dependencies(&self, name: &str) -> Vec<Result<Dependency>> {
        let Some(node) = self.find_definition("services", name) else { return Vec::new() };
        let undefined = |at: &Node, service: &str| {
            let message = format!("service \"{name}\" depends on undefined service \"{service}\"");
            let instead = match self.left_out.contains(service) {
                true => "none of its profiles is enabled: enable one with --profile, or set required: false",
                false => "define it, or remove it from depends_on",
            };
            at.error_at_node(&format!("{message}: {instead}"))
        };
        let follows_compose = self.is_single_host() || self.reading == Reading::Compose;
        let mut all = Vec::new();
        let mut named = BTreeSet::new();
        for (service, node) in node.get("depends_on").into_iter().flat_map(Node::entries) {
            named.insert(service.clone());
            match parse_dependency(service, node) {
                Ok(dependency) if self.find_definition("services", service).is_none() => {
                    if dependency.required && follows_compose && !self.allows_undefined_references() {
                        all.push(Err(undefined(node, service)));
                    }
                }
                dependency => all.push(dependency),
            }
        }
        for (service, restart) in if follows_compose { implicit_dependencies(node) } else { Vec::new() } {
            if !named.insert(service.clone()) {
                continue;
            }
            if self.find_definition("services", &service).is_some() {
                // In a swarm, a link leads to a virtual address, which outlives the tasks.
                let restart = restart && self.is_single_host();
                all.push(Ok(Dependency { service, condition: DependsOnCondition::Started, restart, required: true }));
            } else if !self.allows_undefined_references() {
                all.push(Err(undefined(node, &service)));
            }
        }
        all
    }

    pub(crate) fn section_mut(&mut self, name: &str) -> Option<&mut Map> {
        self.root.as_map_mut()?.get_mut(name)?.node.as_map_mut()
    }
}

fn parse_dependency(service: &str, node: &Node) -> Result<Dependency> {
    let condition = match node.get_string_or_empty("condition").as_str() {
        "service_started" => DependsOnCondition::Started,
        "service_healthy" => DependsOnCondition::Healthy,
        "service_completed_successfully" => DependsOnCondition::Completed,
        other => {
            let known = "service_started, service_healthy or service_completed_successfully";
            return Err(node.error_at_node(&format!("depends_on condition \"{other}\" is not known: {known}")));
        }
    };
    let required = node.get("required").map_or(Ok(true), Node::as_bool)?;
    Ok(Dependency { service: service.to_owned(), condition, restart: node.get_bool_or_false("restart")?, required })
}

/// Returns the services that `service` implicitly depends on through shared namespaces, `volumes_from` or links. Each
/// name is paired with whether restarting that dependency also restarts `service`. The flag is `false` for
/// `volumes_from`, because volumes outlive their container.
fn implicit_dependencies(service: &Node) -> Vec<(String, bool)> {
    let spaces = ["network_mode", "ipc", "pid"].into_iter().filter_map(|key| {
        let text = service.get_string_or_empty(key);
        text.strip_prefix("service:").map(|name| (name.to_owned(), true))
    });
    let first = |text: String| text.split(':').next().unwrap_or_default().to_owned();
    let words = |key: &str| service.get(key).map_or(&[][..], Node::list_items).iter().filter_map(Node::as_text);
    let volumes = words("volumes_from").filter(|text| !text.starts_with("container:")).map(|text| (first(text), false));
    spaces.chain(volumes).chain(words("links").map(|text| (first(text), true))).collect()
}
