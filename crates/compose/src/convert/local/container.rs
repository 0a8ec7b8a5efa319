//! Builds the body of `/containers/create` for a service.

use super::{host_config, mounts, networks, parse_seconds, secrets_and_configs};
use crate::convert::service::sorted_env_vars;
use crate::convert::{list_to_strings, mapping_to_string_map};
use crate::error::Result;
use crate::file_reader::FileReader;
use crate::project::Project;
use crate::short_syntax::parse_port_range;
use crate::units;
use crate::yaml_tree::Node;
use skep_api_types::EmptyJsonObject;
use skep_api_types::container::Healthcheck;
use skep_api_types::container_config::{Config, ContainerCreateRequest, NetworkingConfig, StringOrList};
use std::collections::BTreeMap;
use std::fmt;

/// Maximum number of ports that one service may expose.
const EXPOSED_MAX: u32 = 65_536;
/// The default mode of a file that is copied into a container.
const MODE_DEFAULT: u32 = 0o444;

/// A file to put into a container before it starts.
#[derive(Clone, PartialEq, Eq)]
pub struct FileToCopy {
    /// Absolute path in the container.
    pub path: String,
    pub user: u64,
    pub group: u64,
    pub mode: u32,
    pub content: Vec<u8>,
}

/// Formats the file without its content, which may be a secret.
impl fmt::Debug for FileToCopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PlacedFile").field("path", &self.path).finish_non_exhaustive()
    }
}

/// Builds the create request for a service's containers.
///
/// # Errors
/// A value is invalid, or a file cannot be read.
pub(super) fn build_create_body(
    project: &Project,
    key: &str,
    node: &Node,
    image: &str,
    health: Option<Healthcheck>,
    files: &dyn FileReader,
) -> Result<ContainerCreateRequest> {
    let (network_mode, endpoints) = networks::convert_network_endpoints(project, key, node)?;
    let ports = host_config::convert_port_bindings(node)?;
    let mounts = mounts::convert_service_mounts(project, node)?;
    let mut exposed: BTreeMap<String, EmptyJsonObject> =
        ports.keys().map(|port| (port.clone(), EmptyJsonObject)).collect();
    exposed.extend(exposed_ports(node)?);
    // An empty list resets the image's value.
    let words = |key: &str| node.get(key).map(|words| StringOrList(list_to_strings(Some(words))));
    let mac = node.get("mac_address").filter(|_| node.get("network_mode").is_some());
    let config = Config {
        image: image.into(),
        hostname: node.get_string_or_empty("hostname"),
        domainname: node.get_string_or_empty("domainname"),
        user: node.get_string_or_empty("user"),
        working_dir: node.get_string_or_empty("working_dir"),
        env: Some(environment_list(node)),
        labels: Some(mapping_to_string_map(node.get("labels"))),
        tty: node.get_bool_or_false("tty")?,
        open_stdin: node.get_bool_or_false("stdin_open")?,
        stop_signal: node.get_string_or_empty("stop_signal"),
        exposed_ports: exposed,
        cmd: words("command"),
        entrypoint: words("entrypoint"),
        healthcheck: health,
        stop_timeout: node.get("stop_grace_period").map(parse_seconds).transpose()?,
        mac_address: mac.and_then(Node::as_text).unwrap_or_default(),
        ..Config::default()
    };
    let host_config = host_config::build_host_config(node, network_mode, ports, mounts, project.directory(), files)?;
    Ok(ContainerCreateRequest { config, host_config, networking: NetworkingConfig { endpoints_config: endpoints } })
}

/// Returns the service's environment, dropping names that have no value.
fn environment_list(node: &Node) -> Vec<String> {
    sorted_env_vars(node).into_iter().filter(|line| line.contains('=')).collect()
}

/// Converts `expose` to the API's `ExposedPorts`, expanding ranges.
///
/// # Errors
/// A port is invalid, or there are too many.
fn exposed_ports(node: &Node) -> Result<BTreeMap<String, EmptyJsonObject>> {
    let mut all = BTreeMap::new();
    let mut count = 0;
    for item in node.get("expose").map_or(&[][..], Node::list_items) {
        let text = item.as_text().unwrap_or_default();
        let (ports, protocol) = text.split_once('/').unwrap_or((&text, "tcp"));
        let (first, last) = parse_port_range(ports).ok_or_else(|| {
            item.error_at_node(&format!("expose: \"{text}\" is not a port: type 8000, 8000/udp or 8000-8010"))
        })?;
        count += last - first;
        if count > EXPOSED_MAX {
            return Err(item.error_at_node(&format!("expose: more than {EXPOSED_MAX} ports")));
        }
        all.extend((first..=last).map(|port| (format!("{port}/{protocol}"), EmptyJsonObject)));
    }
    Ok(all)
}

/// Returns the secrets and configs whose content is inline or comes from an environment variable. These are copied into
/// the containers.
///
/// # Errors
/// A secret or config is undefined or has no content, or its UID or GID is not numeric.
pub(super) fn secrets_and_configs_to_copy(project: &Project, node: &Node) -> Result<Vec<FileToCopy>> {
    let mut placed = Vec::new();
    for section in ["secrets", "configs"] {
        for reference in node.get(section).map_or(&[][..], Node::list_items) {
            let (source, Some(defined)) = mounts::find_definition(project, section, reference)? else { continue };
            if !defined.get_string_or_empty("file").is_empty() || defined.get_bool_or_false("external")? {
                continue;
            }
            placed.push(FileToCopy {
                path: mounts::secret_or_config_target_path(
                    reference,
                    &source,
                    mounts::default_target_directory(section),
                ),
                user: reference.get("uid").map_or(Ok(0), Node::as_unsigned)?,
                group: reference.get("gid").map_or(Ok(0), Node::as_unsigned)?,
                mode: reference.get("mode").map_or(Ok(MODE_DEFAULT), units::parse_file_mode)?,
                content: secrets_and_configs::read_inline_or_env_content(project, section, &source, defined)?,
            });
        }
    }
    Ok(placed)
}
