//! Networks of a project, and how its containers connect to them.

use super::{SingleHostNetwork, network_or_volume_name};
use crate::convert::{list_to_strings, mapping_to_string_map, networks as shared, set_if_some};
use crate::error::Result;
use crate::project::Project;
use crate::yaml_tree::Node;
use serde_json::{Map, Value as Json, json};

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

fn build_create_body(node: Option<&Node>) -> Result<Json> {
    let text = |key: &str| node.map(|node| node.get_string_or_empty(key)).unwrap_or_default();
    let flag = |key: &str| node.map_or(Ok(false), |node| node.get_bool_or_false(key));
    let driver = text("driver");
    let mut body = json!({
        "Driver": if driver.is_empty() { DRIVER } else { &driver },
        "Labels": mapping_to_string_map(node.and_then(|node| node.get("labels"))),
        "Options": mapping_to_string_map(node.and_then(|node| node.get("driver_opts"))),
        "Internal": flag("internal")?,
        "Attachable": flag("attachable")?,
        "EnableIPv6": flag("enable_ipv6")?,
    });
    let ipv4 = node.and_then(|node| node.get("enable_ipv4")).map(Node::as_bool).transpose()?;
    set_if_some(&mut body, "EnableIPv4", ipv4.map(Json::from));
    set_if_some(
        &mut body,
        "IPAM",
        node.and_then(|node| node.get("ipam")).map(|ipam| json!(shared::convert_ipam(ipam))),
    );
    Ok(body)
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
pub(super) fn convert_network_endpoints(
    project: &Project,
    key: &str,
    service: &Node,
) -> Result<(String, Map<String, Json>)> {
    if let Some(mode) = service.get("network_mode") {
        if service.get("networks").is_some() {
            let message = format!("service {key} declares mutually exclusive `network_mode` and `networks`");
            return Err(mode.error_at_node(&format!("{message}: remove one of them")));
        }
        let mode = mode.as_text().unwrap_or_default();
        // Of all network modes, only `bridge` supports links.
        let links = list_to_strings(service.get("external_links").filter(|_| mode == "bridge"));
        let endpoint = (!links.is_empty()).then(|| (mode.clone(), json!({ "Links": links })));
        return Ok((mode, endpoint.into_iter().collect()));
    }
    let mut order: Vec<(i64, String)> = Vec::new();
    let mut all = Map::new();
    for name in service_network_keys(service) {
        let target = convert_network(project, &name, service)?.name;
        let given = service.get("networks").and_then(|networks| networks.get(&name));
        let priority = given.and_then(|given| given.get("priority")).map_or(Ok(0), Node::as_int)?;
        all.insert(target.clone(), convert_endpoint(key, service, given)?);
        order.push((-priority, target));
    }
    order.sort();
    let first = order.into_iter().next().map(|(_, name)| name).unwrap_or_default();
    Ok((first, all))
}

fn convert_endpoint(key: &str, service: &Node, given: Option<&Node>) -> Result<Json> {
    let mut aliases = vec![key.to_owned()];
    aliases.extend(list_to_strings(given.and_then(|given| given.get("aliases"))));
    let mut wire = json!({ "Aliases": aliases });
    let text = |name: &str| given.and_then(|given| given.get(name)).and_then(Node::as_text);
    if let Some(addresses) = given.and_then(|given| given.get("link_local_ips")) {
        return Err(addresses.error_at_node("link-local addresses cannot be chosen: leave link_local_ips out"));
    }
    let links = list_to_strings(service.get("external_links"));
    set_if_some(&mut wire, "Links", (!links.is_empty()).then(|| links.into()));
    let priority = given.and_then(|given| given.get("gw_priority")).map(Node::as_int).transpose()?;
    set_if_some(&mut wire, "GwPriority", priority.map(Json::from));
    let mut addresses = json!({});
    set_if_some(&mut addresses, "IPv4Address", text("ipv4_address").map(Json::from));
    set_if_some(&mut addresses, "IPv6Address", text("ipv6_address").map(Json::from));
    if addresses.as_object().is_some_and(|object| !object.is_empty()) {
        wire["IPAMConfig"] = addresses;
    }
    let mac = text("mac_address").or_else(|| service.get("mac_address").and_then(Node::as_text));
    set_if_some(&mut wire, "MacAddress", mac.map(Json::from));
    let options = given.and_then(|given| given.get("driver_opts"));
    set_if_some(&mut wire, "DriverOpts", options.map(|options| json!(mapping_to_string_map(Some(options)))));
    Ok(wire)
}
