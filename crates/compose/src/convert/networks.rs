//! Converts a stack's networks and its services' network attachments.

use super::set_if_some;
use super::{Namespace, string_list, texts};
use crate::error::Result;
use crate::project::Project;
use crate::tree::Node;
use serde_json::Value as Json;
use serde_json::json;
use std::collections::BTreeSet;

/// The network for services that specify none.
const DEFAULT: &str = "default";
/// The default network driver.
const DEFAULT_DRIVER: &str = "overlay";

/// Networks to create, as pairs of name and request body.
pub(super) type NetworksToCreate = Vec<(String, Json)>;

/// Returns the networks to create, sorted by name, and the names of the external ones. Only networks that services use
/// are included.
///
/// # Errors
/// A value is invalid.
pub(super) fn convert(project: &Project, namespace: &Namespace<'_>) -> Result<(NetworksToCreate, Vec<String>)> {
    let used: BTreeSet<String> = project.section("services").flat_map(|(_, service)| network_keys(service)).collect();
    let mut made = Vec::new();
    let mut external = Vec::new();
    for key in used {
        let node = project.object("networks", &key);
        if node.map_or(Ok(false), |node| node.flag("external"))? {
            external.push(network_name(project, &key, namespace));
        } else {
            made.push((network_name(project, &key, namespace), create_body(node, namespace)?));
        }
    }
    made.sort_by(|a, b| a.0.cmp(&b.0));
    Ok((made, external))
}

/// Converts a service's network attachments, sorted by network name.
///
/// # Errors
/// A network is undefined.
pub(super) fn convert_attachments(
    project: &Project,
    key: &str,
    service: &Node,
    namespace: &Namespace<'_>,
) -> Result<Vec<Json>> {
    let mut all: Vec<(String, Json)> = Vec::new();
    for name in network_keys(service) {
        if name != DEFAULT && project.object("networks", &name).is_none() {
            return Err(service.error_here(&format!("service {key}: undefined network \"{name}\"")));
        }
        let given = service.get("networks").and_then(|networks| networks.get(&name));
        let target = network_name(project, &name, namespace);
        let mut aliases = string_list(given.and_then(|given| given.get("aliases")));
        // The predefined node-local networks do not support aliases.
        if !matches!(target.as_str(), "host" | "bridge" | "none" | "default") {
            aliases.push(key.to_owned());
        }
        let mut wire = json!({"Target": target, "Aliases": aliases});
        let options = given.and_then(|given| given.get("driver_opts"));
        set_if_some(&mut wire, "DriverOpts", options.map(|options| texts(Some(options)).into()));
        all.push((target, wire));
    }
    all.sort_by(|a, b| a.0.cmp(&b.0));
    Ok(all.into_iter().map(|(_, wire)| wire).collect())
}

fn network_keys(service: &Node) -> Vec<String> {
    let named: Vec<String> =
        service.get("networks").into_iter().flat_map(Node::entries).map(|(name, _)| name.clone()).collect();
    // A network without settings has a null value, and `entries` includes it.
    if named.is_empty() { vec![DEFAULT.to_owned()] } else { named }
}

fn network_name(project: &Project, key: &str, namespace: &Namespace<'_>) -> String {
    let name = project.object("networks", key).map(|node| node.text_of("name")).unwrap_or_default();
    if name.is_empty() { namespace.scope(key) } else { name }
}

fn create_body(node: Option<&Node>, namespace: &Namespace<'_>) -> Result<Json> {
    let text = |key: &str| node.map(|node| node.text_of(key)).unwrap_or_default();
    let flag = |key: &str| node.map_or(Ok(false), |node| node.flag(key));
    let driver = text("driver");
    let mut body = json!({
        "CheckDuplicate": true,
        "Driver": if driver.is_empty() { DEFAULT_DRIVER } else { &driver },
        "Labels": namespace.labels(node.and_then(|node| node.get("labels"))),
        "Options": texts(node.and_then(|node| node.get("driver_opts"))),
        "Internal": flag("internal")?,
        "Attachable": flag("attachable")?,
        "EnableIPv6": flag("enable_ipv6")?,
    });
    set_if_some(&mut body, "IPAM", node.and_then(|node| node.get("ipam")).map(ipam));
    Ok(body)
}

pub(super) fn ipam(ipam: &Node) -> Json {
    let ranges: Vec<Json> = ipam.get("config").map_or(&[][..], Node::items).iter().map(convert_ipam_pool).collect();
    let mut wire = json!({"Driver": ipam.text_of("driver"), "Config": ranges});
    set_if_some(&mut wire, "Options", ipam.get("options").map(|options| texts(Some(options)).into()));
    wire
}

fn convert_ipam_pool(node: &Node) -> Json {
    let mut wire = json!({"Subnet": node.text_of("subnet")});
    for (key, field) in [("gateway", "Gateway"), ("ip_range", "IPRange")] {
        set_if_some(&mut wire, field, node.get(key).and_then(Node::as_text).map(Json::from));
    }
    let reserved = node.get("aux_addresses").map(|reserved| texts(Some(reserved)).into());
    set_if_some(&mut wire, "AuxiliaryAddresses", reserved);
    wire
}
