//! Networks of a project, and how its containers connect to them.

use super::{SingleHostNetwork, network_or_volume_name};
use crate::convert::{list_to_strings, mapping_to_string_map, networks as shared};
use crate::error::Result;
use crate::project::Project;
use crate::yaml_tree::Node;
use skep_api_types::container_config::Endpoints;
use skep_api_types::network::NetworkCreateRequest;
use skep_api_types::network_endpoint::{EndpointIpam, EndpointSettings};

/// The network for services that specify none.
pub(super) const DEFAULT: &str = "default";
/// The default network driver.
const DRIVER: &str = "bridge";

/// Converts the top-level network named `key`. `user` is the YAML node that refers to the network, whose position is
/// shown in errors.
///
/// # Errors
/// The network is undefined, or a value is invalid.
pub(super) fn convert_network(project: &Project, key: &str, user: &Node) -> Result<SingleHostNetwork> {
    let node = if key == DEFAULT {
        project.find_definition("networks", key)
    } else {
        project.require_top_level_definition("networks", key, user)?
    };
    let external = node.map_or(Ok(false), |node| node.get_bool_or_false("external"))?;
    let body = if external { None } else { Some(build_create_body(node)?) };
    Ok(SingleHostNetwork { key: key.to_owned(), name: network_or_volume_name(project, node, key), body })
}

fn build_create_body(node: Option<&Node>) -> Result<NetworkCreateRequest> {
    let text = |key: &str| node.map(|node| node.get_string_or_empty(key)).unwrap_or_default();
    let flag = |key: &str| node.map_or(Ok(false), |node| node.get_bool_or_false(key));
    let driver = text("driver");
    Ok(NetworkCreateRequest {
        driver: if driver.is_empty() { DRIVER.into() } else { driver },
        labels: mapping_to_string_map(node.and_then(|node| node.get("labels"))),
        options: mapping_to_string_map(node.and_then(|node| node.get("driver_opts"))),
        internal: flag("internal")?,
        attachable: flag("attachable")?,
        enable_ipv6: Some(flag("enable_ipv6")?),
        enable_ipv4: node.and_then(|node| node.get("enable_ipv4")).map(Node::as_bool).transpose()?,
        ipam: node.and_then(|node| node.get("ipam")).map(shared::convert_ipam),
        ..NetworkCreateRequest::default()
    })
}

/// Returns the keys of the networks that a service joins. Empty if it sets `network_mode`.
pub(super) fn service_network_keys(service: &Node) -> Vec<String> {
    if service.get("network_mode").is_some() {
        return Vec::new();
    }
    let named: Vec<String> = match service.get("networks") {
        Some(networks) => networks.entries().map(|(name, _)| name.clone()).collect(),
        None => Vec::new(),
    };
    if named.is_empty() { vec![DEFAULT.to_owned()] } else { named }
}

/// Returns a service's `NetworkMode` and its endpoints by network name.
///
/// # Errors
/// A network is undefined, or both `networks` and `network_mode` are set.
pub(super) fn convert_network_endpoints(project: &Project, key: &str, service: &Node) -> Result<(String, Endpoints)> {
    if let Some(mode) = service.get("network_mode") {
        if service.get("networks").is_some() {
            let message = format!("service {key} declares mutually exclusive `network_mode` and `networks`");
            return Err(mode.error_at_node(&format!("{message}: remove one of them")));
        }
        let mode = mode.as_text().unwrap_or_default();
        // Of all network modes, only `bridge` supports links.
        let links = list_to_strings(service.get("external_links").filter(|_| mode == "bridge"));
        let endpoint = (!links.is_empty())
            .then(|| (mode.clone(), Some(EndpointSettings { links: Some(links), ..EndpointSettings::default() })));
        return Ok((mode, endpoint.into_iter().collect()));
    }
    let mut order: Vec<(i64, String)> = Vec::new();
    let mut all = Endpoints::new();
    for name in service_network_keys(service) {
        let target = convert_network(project, &name, service)?.name;
        let given = service.get("networks").and_then(|networks| networks.get(&name));
        let priority = given.and_then(|given| given.get("priority")).map_or(Ok(0), Node::as_int)?;
        all.insert(target.clone(), Some(convert_endpoint(key, service, given)?));
        order.push((-priority, target));
    }
    order.sort();
    let first = order.into_iter().next().map(|(_, name)| name).unwrap_or_default();
    Ok((first, all))
}

fn convert_endpoint(key: &str, service: &Node, given: Option<&Node>) -> Result<EndpointSettings> {
    let mut aliases = vec![key.to_owned()];
    aliases.extend(list_to_strings(given.and_then(|given| given.get("aliases"))));
    let text = |name: &str| given.and_then(|given| given.get(name)).and_then(Node::as_text);
    if let Some(addresses) = given.and_then(|given| given.get("link_local_ips")) {
        return Err(addresses.error_at_node("link-local addresses cannot be chosen: leave link_local_ips out"));
    }
    let links = list_to_strings(service.get("external_links"));
    let addresses = EndpointIpam {
        ipv4_address: text("ipv4_address").unwrap_or_default(),
        ipv6_address: text("ipv6_address").unwrap_or_default(),
        link_local_ips: Vec::new(),
    };
    let options = given.and_then(|given| given.get("driver_opts"));
    Ok(EndpointSettings {
        aliases: Some(aliases),
        links: (!links.is_empty()).then_some(links),
        gw_priority: given.and_then(|given| given.get("gw_priority")).map_or(Ok(0), Node::as_int)?,
        ipam_config: (addresses != EndpointIpam::default()).then_some(addresses),
        mac_address: text("mac_address").unwrap_or_else(|| service.get_string_or_empty("mac_address")),
        driver_opts: options.map(|options| mapping_to_string_map(Some(options))),
        ..EndpointSettings::default()
    })
}
