//! Swarm fixtures for the test lab: one overlay, the gateway bridge, and tasks attached to both.

use super::{Namespace, bridge_network, endpoint};
use skep_model::id::{ContainerId, EndpointId, NetworkId, ServiceId};
use skep_model::network::mac_from_ip;
use skep_model::network_state::{DesiredEndpoint, DesiredNetwork, GATEWAY_NETWORK, NetworkKind, Subnet};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Returns the id of the service that all tasks belong to.
pub fn service_id() -> ServiceId {
    ServiceId("service1".into())
}

pub fn overlay_id() -> NetworkId {
    NetworkId("overlaynetworkidoflength25".into())
}

pub fn overlay() -> DesiredNetwork {
    DesiredNetwork {
        id: overlay_id(),
        name: "mesh".into(),
        kind: NetworkKind::Overlay { vni: 4097, vxlan_port: 4789 },
        subnets: vec![Subnet { net: "10.0.1.0/24".parse().unwrap(), gateway: Some("10.0.1.1".parse().unwrap()) }],
        internal: false,
        mtu: 0,
        dns: true,
        encrypted: false,
        exits: Vec::new(),
    }
}

/// Returns the gateway bridge network, on which containers cannot reach each other.
pub fn gateway_bridge() -> DesiredNetwork {
    let mut network = bridge_network(9);
    network.name = GATEWAY_NETWORK.into();
    network.dns = false;
    if let NetworkKind::Bridge { inter_container, .. } = &mut network.kind {
        *inter_container = false;
    }
    network
}

/// Returns both endpoints of task `last`: first the overlay, then the gateway bridge.
pub fn attachments(last: u8, namespace: &Namespace) -> Vec<DesiredEndpoint> {
    let address: IpAddr = format!("10.0.1.{last}").parse().unwrap();
    let mut out = endpoint(9, last, &namespace.path());
    out.interface = "eth1".into();
    out.service = Some(service_id());
    let overlay_endpoint = DesiredEndpoint {
        id: EndpointId(format!("overlay{last}")),
        network: overlay_id(),
        interface: "eth0".into(),
        addresses: vec![format!("{address}/24").parse().unwrap()],
        mac: mac_from_ip(address),
        default_route: false,
        ..out.clone()
    };
    vec![overlay_endpoint, out]
}

pub fn container(last: u8) -> ContainerId {
    endpoint(9, last, std::path::Path::new("/")).container
}

/// Counts the responses by their first word.
pub fn spread(responses: impl Iterator<Item = String>) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for response in responses {
        *counts.entry(response.split(' ').next().unwrap_or_default().to_owned()).or_default() += 1;
    }
    counts
}
