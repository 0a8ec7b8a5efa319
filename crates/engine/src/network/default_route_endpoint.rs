//! Chooses which of a container's network endpoints carries its default route and published ports.

use crate::network::{GATEWAY_NETWORK, NetworkTable, macvlan_or_ipvlan_mode};
use skep_model::container::{ContainerInfo, EndpointInfo};
use skep_model::network::{NetworkInfo, NetworkScope};
use std::cmp::Reverse;
use std::collections::BTreeMap;

type EndpointMap = BTreeMap<String, EndpointInfo>;

/// Returns the endpoint that carries a container's default route and published ports. This is its endpoint on
/// `docker_gwbridge`, if any, or else the externally connected endpoint with the highest gateway priority.
pub(super) fn select_default_route_endpoint<'a>(
    state: &NetworkTable,
    info: &ContainerInfo,
    endpoints: &'a EndpointMap,
) -> Option<(&'a str, &'a EndpointInfo)> {
    let in_order =
        endpoints_in_interface_order(info, endpoints).into_iter().filter_map(|name| Some((name, endpoints.get(name)?)));
    // Ties go to the first endpoint in interface order.
    in_order.min_by_key(|(name, endpoint)| {
        let is_externally_connected = state.records.get(&endpoint.network_id).is_some_and(is_externally_connected);
        let lacks_gateway = (endpoint.gateway.is_none(), endpoint.gateway.or(endpoint.ipv6_gateway).is_none());
        (*name != GATEWAY_NETWORK, !is_externally_connected, lacks_gateway, Reverse(endpoint.config.gateway_priority))
    })
}

/// Whether a container with these endpoints can reach external networks. An endpoint on `docker_gwbridge` does not
/// count if all the container's other networks are internal, because the firewall then allows only reply packets to
/// leave through that bridge.
pub(super) fn has_external_connectivity(state: &NetworkTable, endpoints: &EndpointMap) -> bool {
    let network = |endpoint: &EndpointInfo| state.records.get(&endpoint.network_id);
    let mut others =
        endpoints.iter().filter(|(name, _)| *name != GATEWAY_NETWORK).map(|(_, endpoint)| network(endpoint)).peekable();
    if endpoints.contains_key(GATEWAY_NETWORK) {
        return others.peek().is_none() || !others.all(|network| network.is_some_and(|network| network.spec.internal));
    }
    others.flatten().any(is_externally_connected)
}

/// Whether a container's ports can be published on the host. They are not published for a macvlan or ipvlan network,
/// because there the container's ports are directly reachable.
pub(super) fn can_publish_ports(state: &NetworkTable, info: &ContainerInfo, endpoints: &EndpointMap) -> bool {
    let network = select_default_route_endpoint(state, info, endpoints)
        .and_then(|(_, endpoint)| state.records.get(&endpoint.network_id));
    has_external_connectivity(state, endpoints)
        && network.is_some_and(|network| macvlan_or_ipvlan_mode(&network.spec).is_none())
}

/// Whether a network itself gives its containers external connectivity. An overlay network does not, because its
/// containers reach the outside through `docker_gwbridge`.
fn is_externally_connected(network: &NetworkInfo) -> bool {
    network.scope == NetworkScope::Local && !network.spec.internal && network.spec.driver != "null"
}

/// Returns the names of a container's networks in the order of its interfaces: first the network named by
/// `HostConfig.NetworkMode`, then the others sorted by name, and `docker_gwbridge` last.
pub(super) fn endpoints_in_interface_order<'a>(info: &ContainerInfo, endpoints: &'a EndpointMap) -> Vec<&'a str> {
    let mut names: Vec<&str> = endpoints.keys().map(String::as_str).collect();
    let mode = info.host.network_mode.as_str();
    let is_main =
        |name: &str| name == mode || endpoints.get(name).is_some_and(|endpoint| endpoint.network_id.0 == mode);
    names.sort_by_key(|&name| (name == GATEWAY_NETWORK, !is_main(name)));
    names
}
