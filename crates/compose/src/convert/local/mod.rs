//! Converts a project to containers, networks and volumes on a single host, with the same names and settings as `docker
//! compose`.

mod build;
mod container;
mod hooks_and_watch;
pub(super) mod host_config;
mod mounts;
mod networks;
mod render;

use super::{list_to_strings, secrets_and_configs, service};
use crate::dependency_order;
use crate::error::Result;
use crate::file_reader::FileReader;
use crate::project::{Dependency, Project};
use crate::schema_keys::SERVICE;
use crate::schema_types::ValueShape;
use crate::yaml_tree::{Node, Value};
use crate::{type_coercion, units};
pub use build::BuildSpec;
pub use container::FileToCopy;
pub use hooks_and_watch::{LifecycleHook, WatchAction, WatchRule};
use serde_json::Value as Json;
use skep_api_types::container::Healthcheck;
use skep_api_types::container_config::ContainerCreateRequest;
use skep_api_types::network::NetworkCreateRequest;
use skep_api_types::volume::VolumeCreateRequest;
use std::collections::BTreeMap;

/// The networks, volumes and services of a single-host project.
#[derive(Debug)]
pub struct SingleHostProject {
    pub name: String,
    /// The networks that at least one service uses.
    pub networks: Vec<SingleHostNetwork>,
    /// The volumes that at least one service uses.
    pub volumes: Vec<SingleHostVolume>,
    /// The services in dependency order.
    pub services: Vec<LocalService>,
}

/// A network to create, or an external one that must exist.
#[derive(Debug, Clone)]
pub struct SingleHostNetwork {
    /// The network's key in the compose file.
    pub key: String,
    pub name: String,
    /// The body of `/networks/create`, or `None` for an external network.
    pub body: Option<NetworkCreateRequest>,
}

/// A volume to create, or an external one that must exist.
#[derive(Debug, Clone)]
pub struct SingleHostVolume {
    /// The volume's key in the compose file.
    pub key: String,
    pub name: String,
    /// The body of `/volumes/create`, or `None` for an external volume.
    pub body: Option<VolumeCreateRequest>,
}

/// A service of a single-host project. Its `Debug` output omits the create request, which may contain secrets.
#[derive(Clone, Default)]
pub struct LocalService {
    /// The service's key in the compose file.
    pub key: String,
    /// The image name from the file, or else one derived from the project name and the service key.
    pub image: String,
    pub build: Option<BuildSpec>,
    /// The pull policy as written, such as `always`, `missing`, `never`, `build`, `daily` or `every_12h`. May be empty.
    pub pull_policy: String,
    pub platform: String,
    /// The number of containers.
    pub scale: u64,
    /// The fixed name of the service's single container, if the file sets one.
    pub container_name: Option<String>,
    /// The body of `POST /containers/create`, without the compose project labels. Its namespace modes (`service:NAME`)
    /// and `VolumesFrom` still refer to other services by name, and the caller must replace those names with container
    /// IDs. It is empty if the service is refused.
    pub body: Box<ContainerCreateRequest>,
    pub depends_on: Vec<Dependency>,
    pub has_health_check: bool,
    /// Secrets and configs whose content is inline or comes from the environment. They are copied into each container
    /// before it starts.
    pub files: Vec<FileToCopy>,
    /// Whether `up` shows the service's output.
    pub attach: bool,
    /// The service's definition as normalized JSON. It is hashed to detect whether existing containers are out of date.
    pub definition: String,
    /// The service's definition as JSON, with its values spelled as in the compose file. skep's first releases hashed
    /// this form, so it is needed to recognize their containers as up to date.
    pub written_definition: String,
    /// The error message if the service's definition is invalid or unsupported, in which case `body` is null and the
    /// service can be neither created nor built. The error is stored instead of returned, so that the project can still
    /// be listed, stopped and removed.
    pub refused: Option<String>,
    /// Hooks that run in order in each container after it starts.
    pub post_start: Vec<LifecycleHook>,
    /// Hooks that run in each container before it is stopped.
    pub pre_stop: Vec<LifecycleHook>,
    /// The `develop.watch` rules for reacting to file changes.
    pub watch: Vec<WatchRule>,
}

impl std::fmt::Debug for LocalService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalService").field("key", &self.key).field("image", &self.image).finish_non_exhaustive()
    }
}

/// Service keys, such as `scale` and `profiles`, that are left out when deciding whether a container must be recreated,
/// because they do not change the container's own configuration.
const NON_DEFINING_KEYS: [&str; 9] =
    ["attach", "build", "depends_on", "deploy", "develop", "profiles", "pull_policy", "pull_refresh_after", "scale"];

impl Project {
    /// Converts the project for a single host. Services that cannot be created are marked by [`LocalService::refused`].
    ///
    /// # Errors
    /// The services have a dependency cycle.
    pub fn to_single_host(&self, files: &dyn FileReader) -> Result<SingleHostProject> {
        let services = dependency_order::services_in_start_order(self)?
            .iter()
            .map(|key| convert_service(self, key, files))
            .collect();
        // Invalid networks and volumes are reported by the services that use them.
        let mut networks = BTreeMap::new();
        let mut volumes = BTreeMap::new();
        for (_, service) in self.section_entries("services") {
            let joined = networks::service_network_keys(service)
                .into_iter()
                .filter_map(|key| networks::convert_network(self, &key, service).ok());
            networks.extend(joined.map(|network| (network.key.clone(), network)));
            let mounted =
                mounts::used_volume_keys(service).filter_map(|key| mounts::convert_volume(self, &key, service).ok());
            volumes.extend(mounted.map(|volume| (volume.key.clone(), volume)));
        }
        let networks = networks.into_values().collect();
        let volumes = volumes.into_values().collect();
        Ok(SingleHostProject { name: self.name().to_owned(), networks, volumes, services })
    }

    /// Returns the services that have a `build` section, in a project from [`crate::load_for_deploy`]. Only their key,
    /// image name and build are set.
    ///
    /// # Errors
    /// A `build` section is invalid.
    pub fn services_to_build(&self) -> Result<Vec<LocalService>> {
        let mut services = Vec::new();
        for (key, node) in self.section_entries("services") {
            let image = node.get_string_or_empty("image");
            if let Some(build) = build::convert_build_section(self, node, &image)? {
                services.push(LocalService { key: key.clone(), image, build: Some(build), ..LocalService::default() });
            }
        }
        Ok(services)
    }
}

/// Converts a service for a single host. For an invalid service, the result holds only the error and the fields that
/// `ps`, `stop` and `down` need.
fn convert_service(project: &Project, key: &str, files: &dyn FileReader) -> LocalService {
    let nothing = Node::new(&project.root_yaml_node().at, Value::Null);
    let node = project.find_definition("services", key).unwrap_or(&nothing);
    let named = node.get_string_or_empty("image");
    let image = if named.is_empty() { format!("{}-{key}", project.name()) } else { named };
    let mut service = LocalService {
        key: key.to_owned(),
        build: build::convert_build_section(project, node, &image).ok().flatten(),
        image,
        pull_policy: node.get_string_or_empty("pull_policy"),
        platform: node.get_string_or_empty("platform"),
        scale: replica_count(node).unwrap_or(1),
        container_name: node.get("container_name").and_then(Node::as_text),
        depends_on: project.valid_service_dependencies(key),
        attach: true,
        definition: serialize_for_config_hash(node),
        written_definition: per_container_settings_json(node).to_string(),
        ..LocalService::default()
    };
    if let Err(error) = validate_and_fill_service(project, node, files, &mut service) {
        *service.body = ContainerCreateRequest::default();
        service.refused = Some(error.to_string());
    }
    service
}

/// Validates a service and fills in its remaining fields.
///
/// # Errors
/// A setting is invalid or unsupported, or refers to something undefined.
fn validate_and_fill_service(
    project: &Project,
    node: &Node,
    files: &dyn FileReader,
    service: &mut LocalService,
) -> Result<()> {
    replica_count(node)?;
    build::convert_build_section(project, node, &service.image)?;
    project.ensure_service_is_valid(&service.key)?;
    let key = &service.key;
    if let Some(provider) = node.get("provider") {
        let kind = provider.get_string_or_empty("type");
        return Err(provider.error_at_node(&format!(
            "service \"{key}\" comes from the provider \"{kind}\", and providers are not supported: give it an image or a build"
        )));
    }
    if node.get_string_or_empty("image").is_empty() && service.build.is_none() {
        return Err(
            node.error_at_node(&format!("service \"{key}\" has neither an image nor a build context specified"))
        );
    }
    if service.scale > 1 && service.container_name.is_some() {
        return Err(node.error_at_node(&format!(
            "can't set container_name and {key} as container name must be unique: it would be {} containers",
            service.scale
        )));
    }
    check_pull_policy(node)?;
    project.dependencies(key)?;
    service.attach = node.get("attach").map_or(Ok(true), Node::as_bool)?;
    let health = node.get("healthcheck").map(convert_health_check).transpose()?;
    service.has_health_check = service::has_health_test(health.as_ref());
    if let Some(steps) = node.get("pre_start") {
        let instead = "make it a service of its own, and depend on it with condition: service_completed_successfully";
        return Err(
            steps.error_at_node(&format!("pre_start is not supported, and \"{key}\" may depend on it: {instead}"))
        );
    }
    service.post_start = hooks_and_watch::convert_hooks(project, node, "post_start")?;
    service.pre_stop = hooks_and_watch::convert_hooks(project, node, "pre_stop")?;
    service.watch = hooks_and_watch::convert_watch_rules(project, node)?;
    service.files = container::secrets_and_configs_to_copy(project, node)?;
    *service.body = container::build_create_body(project, key, node, &service.image, health, files)?;
    Ok(())
}

/// Converts a service's `healthcheck` to the API's format. If the check is disabled, its `test` is ignored rather than
/// rejected.
///
/// # Errors
/// A value is invalid.
fn convert_health_check(node: &Node) -> Result<Healthcheck> {
    let test = list_to_strings(node.get("test"));
    if node.get_bool_or_false("disable")? || test.first().is_some_and(|word| word == "NONE") {
        return Ok(Healthcheck::disabled());
    }
    if test.first().is_some_and(|word| !matches!(word.as_str(), "CMD" | "CMD-SHELL")) {
        return Err(node.error_at_node(
            "healthcheck.test must begin with CMD, CMD-SHELL or NONE, or be a single string for the shell",
        ));
    }
    service::convert_health_check(node)
}

/// Validates a service's pull policy.
///
/// # Errors
/// The policy is not in the Compose specification.
fn check_pull_policy(node: &Node) -> Result<()> {
    let Some(given) = node.get("pull_policy") else { return Ok(()) };
    let word = given.as_text().unwrap_or_default();
    let known = ["", "always", "missing", "if_not_present", "never", "build", "refresh", "daily", "weekly"];
    let every = |text: &str| units::parse_duration_ns(&Node::new_string(&given.at, text)).is_ok();
    if known.contains(&word.as_str()) || word.strip_prefix("every_").is_some_and(every) {
        return Ok(());
    }
    let words = "always, missing, never, build, refresh, daily, weekly or every_12h";
    Err(given.error_at_node(&format!("pull_policy \"{word}\" is not known: {words}")))
}

fn replica_count(node: &Node) -> Result<u64> {
    let plan = node.get("deploy");
    let replicas = plan.and_then(|plan| plan.get("replicas")).or_else(|| node.get("scale"));
    replicas.map_or(Ok(1), Node::as_unsigned)
}

/// Returns a service's definition as JSON, without the keys that do not affect an individual container, such as `scale`
/// and `profiles`.
fn per_container_settings_json(node: &Node) -> Json {
    let mut json = node.to_json();
    if let Some(object) = json.as_object_mut() {
        object.retain(|key, _| !NON_DEFINING_KEYS.contains(&key.as_str()) && !key.starts_with("x-"));
        // Only the resources and the restart policy under `deploy` affect a container.
        for key in ["resources", "restart_policy"] {
            if let Some(part) = node.get("deploy").and_then(|plan| plan.get(key)) {
                object.insert(format!("deploy.{key}"), part.to_json());
            }
        }
    }
    json
}

/// Serializes a service's definition for detecting changes. Values are normalized first, so that `64m` and `67108864`
/// give the same text.
///
/// The text does not identify the actual networks and volumes that the service uses, so callers must compare those
/// separately.
fn serialize_for_config_hash(node: &Node) -> String {
    let mut node = node.clone();
    type_coercion::coerce_to_schema(&mut node, &ValueShape::Table(SERVICE));
    per_container_settings_json(&node).to_string()
}

/// Returns the name of a network or volume: its explicit `name`, or else the project name and the compose file key
/// joined as `PROJECT_KEY`.
fn network_or_volume_name(project: &Project, node: Option<&Node>, key: &str) -> String {
    let given = node.map(|node| node.get_string_or_empty("name")).unwrap_or_default();
    if given.is_empty() { format!("{}_{key}", project.name()) } else { given }
}

/// Parses a duration into seconds, rounding up.
fn parse_seconds(node: &Node) -> Result<i64> {
    Ok((units::parse_duration_ns(node)? + 999_999_999) / 1_000_000_000)
}
