//! Isolates containers that are connected only to internal networks and `docker_gwbridge`. Does no IO.
//!
//! Such a container keeps its endpoint on that bridge, because the routing mesh and the HTTPS proxy reach tasks through
//! it. The endpoint is *confined*: it may reply, but cannot open a connection to the host or beyond.

use crate::desired_state::DesiredState;
use skep_model::id::{ContainerId, EndpointId};
use skep_model::network_state::{DesiredEndpoint, GATEWAY_NETWORK, NetworkKind};
use std::collections::{BTreeMap, BTreeSet};

/// A container's endpoint on `docker_gwbridge` that is allowed to reply to connections but not to open them, because
/// the container's other networks are all internal.
#[derive(Debug, Clone, Copy)]
pub struct EgressBlockedEndpoint<'a> {
    pub endpoint: &'a DesiredEndpoint,
    pub bridge: &'a str,
}

/// Returns the `docker_gwbridge` endpoints of containers whose other networks are all internal. These endpoints are
/// allowed to reply to connections, but not to open them.
pub fn egress_blocked_endpoints(desired: &DesiredState) -> Vec<EgressBlockedEndpoint<'_>> {
    let gateway = desired.local.networks.iter().find_map(|network| match &network.kind {
        NetworkKind::Bridge { bridge, .. } if network.name == GATEWAY_NETWORK => Some((&network.id, bridge.as_str())),
        _ => None,
    });
    let has_internal = !desired.internal_networks.is_empty() || desired.networks().any(|network| network.internal);
    let Some((gateway, bridge)) = gateway.filter(|_| has_internal) else {
        return Vec::new();
    };
    let mut is_internal: BTreeMap<&ContainerId, bool> = BTreeMap::new();
    for endpoint in desired.local.endpoints.iter().filter(|endpoint| endpoint.network != *gateway) {
        *is_internal.entry(&endpoint.container).or_insert(true) &= desired.is_network_internal(&endpoint.network);
    }
    let on_gateway = desired.local.endpoints.iter().filter(|endpoint| endpoint.network == *gateway);
    let confined = on_gateway.filter(|endpoint| is_internal.get(&endpoint.container) == Some(&true));
    confined.map(|endpoint| EgressBlockedEndpoint { endpoint, bridge }).collect()
}

/// Returns the gateway bridge endpoints that get no default route, because their container's other networks are all
/// internal. Tasks of services with a routing mesh port are exempt, since they need the route to reply to clients.
pub fn endpoints_without_default_route(desired: &DesiredState) -> BTreeSet<EndpointId> {
    let is_published = |endpoint: &DesiredEndpoint| {
        desired.cluster.ingress.iter().any(|port| Some(&port.service) == endpoint.service.as_ref())
    };
    let endpoints = egress_blocked_endpoints(desired).into_iter().map(|confined| confined.endpoint);
    endpoints.filter(|endpoint| !is_published(endpoint)).map(|endpoint| endpoint.id.clone()).collect()
}
