//! Builds the body of `/containers/create` for a service.

use super::{files, host, mounts, networks, parse_seconds};
use crate::convert::service::environment;
use crate::convert::set_if_some;
use crate::convert::{string_list, texts};
use crate::error::Result;
use crate::files::Files;
use crate::project::Project;
use crate::short_syntax::parse_port_range;
use crate::tree::Node;
use crate::units;
use serde_json::{Map, Value as Json, json};
use std::fmt;

/// Maximum number of ports that one service may expose.
const EXPOSED_MAX: u32 = 65_536;
/// The default mode of a file that is copied into a container.
const MODE_DEFAULT: u32 = 0o444;

/// A file to put into a container before it starts.
#[derive(Clone, PartialEq, Eq)]
pub struct PlacedFile {
    /// Absolute path in the container.
    pub path: String,
    pub user: u64,
    pub group: u64,
    pub mode: u32,
    pub content: Vec<u8>,
}

/// Formats the file without its content, which may be a secret.
impl fmt::Debug for PlacedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PlacedFile").field("path", &self.path).finish_non_exhaustive()
    }
}

/// Builds the create request for a service's containers.
///
/// # Errors
/// A value is invalid, or a file cannot be read.
pub(super) fn create_body(
    project: &Project,
    key: &str,
    node: &Node,
    image: &str,
    health: Option<Json>,
    files: &dyn Files,
) -> Result<Json> {
    let (network_mode, endpoints) = networks::convert_endpoints(project, key, node)?;
    let ports = host::port_bindings(node)?;
    let mounts = mounts::convert(project, node)?;
    let mut exposed: Map<String, Json> = ports.keys().map(|port| (port.clone(), json!({}))).collect();
    exposed.extend(exposed_ports(node)?);
    let mut body = json!({
        "Image": image,
        "Hostname": node.text_of("hostname"),
        "Domainname": node.text_of("domainname"),
        "User": node.text_of("user"),
        "WorkingDir": node.text_of("working_dir"),
        "Env": environment_list(node),
        "Labels": texts(node.get("labels")),
        "Tty": node.flag("tty")?,
        "OpenStdin": node.flag("stdin_open")?,
        "StopSignal": node.text_of("stop_signal"),
        "ExposedPorts": exposed,
        "HostConfig": host::host_config(node, network_mode, ports, mounts, project.directory(), files)?,
        "NetworkingConfig": {"EndpointsConfig": endpoints},
    });
    // An empty list resets the image's value.
    for (name, field) in [("command", "Cmd"), ("entrypoint", "Entrypoint")] {
        set_if_some(&mut body, field, node.get(name).map(|words| string_list(Some(words)).into()));
    }
    set_if_some(&mut body, "Healthcheck", health);
    set_if_some(
        &mut body,
        "StopTimeout",
        node.get("stop_grace_period").map(parse_seconds).transpose()?.map(Json::from),
    );
    let mac = node.get("mac_address").filter(|_| node.get("network_mode").is_some());
    set_if_some(&mut body, "MacAddress", mac.and_then(Node::as_text).map(Json::from));
    Ok(body)
}

/// Returns the service's environment, dropping names that have no value.
fn environment_list(node: &Node) -> Vec<String> {
    environment(node).into_iter().filter(|line| line.contains('=')).collect()
}

/// Converts `expose` to the API's `ExposedPorts`, expanding ranges.
///
/// # Errors
/// A port is invalid, or there are too many.
fn exposed_ports(node: &Node) -> Result<Map<String, Json>> {
    let mut all = Map::new();
    let mut count = 0;
    for item in node.get("expose").map_or(&[][..], Node::items) {
        let text = item.as_text().unwrap_or_default();
        let (ports, protocol) = text.split_once('/').unwrap_or((&text, "tcp"));
        let (first, last) = parse_port_range(ports).ok_or_else(|| {
            item.error_here(&format!("expose: \"{text}\" is not a port: type 8000, 8000/udp or 8000-8010"))
        })?;
        count += last - first;
        if count > EXPOSED_MAX {
            return Err(item.error_here(&format!("expose: more than {EXPOSED_MAX} ports")));
        }
        all.extend((first..=last).map(|port| (format!("{port}/{protocol}"), json!({}))));
    }
    Ok(all)
}

/// Returns the secrets and configs whose content is inline or comes from an environment variable. These are copied into
/// the containers.
///
/// # Errors
/// A secret or config is undefined or has no content, or its UID or GID is not numeric.
pub(super) fn files_to_copy(project: &Project, node: &Node) -> Result<Vec<PlacedFile>> {
    let mut placed = Vec::new();
    for section in ["secrets", "configs"] {
        for reference in node.get(section).map_or(&[][..], Node::items) {
            let (source, Some(defined)) = mounts::find_definition(project, section, reference)? else { continue };
            if !defined.text_of("file").is_empty() || defined.flag("external")? {
                continue;
            }
            placed.push(PlacedFile {
                path: mounts::target(reference, &source, mounts::directory(section)),
                user: reference.get("uid").map_or(Ok(0), Node::as_count)?,
                group: reference.get("gid").map_or(Ok(0), Node::as_count)?,
                mode: reference.get("mode").map_or(Ok(MODE_DEFAULT), units::file_mode)?,
                content: files::inline_content(project, section, &source, defined)?,
            });
        }
    }
    Ok(placed)
}
