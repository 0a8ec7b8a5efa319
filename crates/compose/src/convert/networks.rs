//! Converts a stack's networks and its services' network attachments.

use super::{StackNamespace, list_to_strings, mapping_to_string_map};
use crate::error::Result;
use crate::project::Project;
use crate::yaml_tree::Node;
use skep_api_types::Lossless;
use skep_api_types::network::{Ipam, IpamConfig, NetworkCreateRequest};
use skep_api_types::service::NetworkAttachment;
use std::collections::BTreeSet;

/// The network for services that specify none.
const DEFAULT: &str = "default";
/// The default network driver.
const DEFAULT_DRIVER: &str = "overlay";

/// Networks to create, as pairs of name and request body.
pub(super) type NetworksToCreate = Vec<(String, Lossless<NetworkCreateRequest>)>;

/// Returns the networks to create, sorted by name, and the names of the external ones. Only networks that services use
/// are included.
///
/// # Errors
/// A value is invalid.
pub(super) fn convert_stack_networks(
    project: &Project,
    namespace: &StackNamespace<'_>,
) -> Result<(NetworksToCreate, Vec<String>)> {
    let used: BTreeSet<String> =
        project.section_entries("services").flat_map(|(_, service)| service_network_keys(service)).collect();
    let mut made = Vec::new();
    let mut external = Vec::new();
    for key in used {
        let node = project.find_definition("networks", &key);
        if node.map_or(Ok(false), |node| node.get_bool_or_false("external"))? {
            external.push(network_name(project, &key, namespace));
        } else {
            made.push((network_name(project, &key, namespace), build_create_body(node, namespace)?.into()));
        }
    }
    made.sort_by(|a, b| a.0.cmp(&b.0));
    Ok((made, external))
}

/// Converts a service's network attachments, sorted by network name.
///
/// # Errors
/// A network is undefined.
pub(super) fn convert_network_attachments(
    project: &Project,
    key: &str,
    service: &Node,
    namespace: &StackNamespace<'_>,
) -> Result<Vec<NetworkAttachment>> {
    let mut all = Vec::new();
    for name in service_network_keys(service) {
        if name != DEFAULT && project.find_definition("networks", &name).is_none() {
            return Err(service.error_at_node(&format!("service {key}: undefined network \"{name}\"")));
        }
        let given = service.get("networks").and_then(|networks| networks.get(&name));
        let target = network_name(project, &name, namespace);
        let mut aliases = list_to_strings(given.and_then(|given| given.get("aliases")));
        // The predefined node-local networks do not support aliases.
        if !matches!(target.as_str(), "host" | "bridge" | "none" | "default") {
            aliases.push(key.to_owned());
        }
        let driver_opts = mapping_to_string_map(given.and_then(|given| given.get("driver_opts")));
        all.push(NetworkAttachment { target, aliases, driver_opts });
    }
    all.sort_by(|a, b| a.target.cmp(&b.target));
    Ok(all)
}

fn service_network_keys(service: &Node) -> Vec<String> {
    let named: Vec<String> =
        service.get("networks").into_iter().flat_map(Node::entries).map(|(name, _)| name.clone()).collect();
    // A network without settings has a null value, and `entries` includes it.
    if named.is_empty() { vec![DEFAULT.to_owned()] } else { named }
}

pub(super) fn network_name(project: &Project, key: &str, namespace: &StackNamespace<'_>) -> String {
    let name =
        project.find_definition("networks", key).map(|node| node.get_string_or_empty("name")).unwrap_or_default();
    if name.is_empty() { namespace.prefixed_name(key) } else { name }
}

fn build_create_body(node: Option<&Node>, namespace: &StackNamespace<'_>) -> Result<NetworkCreateRequest> {
    let text = |key: &str| node.map(|node| node.get_string_or_empty(key)).unwrap_or_default();
    let flag = |key: &str| node.map_or(Ok(false), |node| node.get_bool_or_false(key));
    let driver = text("driver");
    Ok(NetworkCreateRequest {
        check_duplicate: Some(true),
        driver: if driver.is_empty() { DEFAULT_DRIVER.into() } else { driver },
        labels: namespace.labels_with_namespace(node.and_then(|node| node.get("labels"))),
        options: mapping_to_string_map(node.and_then(|node| node.get("driver_opts"))),
        internal: flag("internal")?,
        attachable: flag("attachable")?,
        enable_ipv6: Some(flag("enable_ipv6")?),
        ipam: node.and_then(|node| node.get("ipam")).map(convert_ipam),
        ..NetworkCreateRequest::default()
    })
}

pub(super) fn convert_ipam(ipam: &Node) -> Ipam {
    Ipam {
        driver: ipam.get_string_or_empty("driver"),
        options: ipam.get("options").map(|options| mapping_to_string_map(Some(options))),
        config: ipam.get("config").map_or(&[][..], Node::list_items).iter().map(convert_ipam_pool).collect(),
    }
}

fn convert_ipam_pool(node: &Node) -> IpamConfig {
    IpamConfig {
        subnet: node.get_string_or_empty("subnet"),
        ip_range: node.get_string_or_empty("ip_range"),
        gateway: node.get_string_or_empty("gateway"),
        auxiliary: mapping_to_string_map(node.get("aux_addresses")),
    }
}
