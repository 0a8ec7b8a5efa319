//! Describes the swarm's networks to the engine, for `network ls` and `network inspect` on this node. Does no I/O.

use skep_model::id::EndpointId;
use skep_model::network::{
    IpamConfig, NetworkContainer, NetworkInfo, NetworkScope, NetworkSpec, format_mac, mac_from_ip,
};
use skep_model::network_state::{ClusterNetState, DesiredNetwork, NetworkKind};
use skep_model::stored::UnknownFields;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

const VXLAN_OPTION: &str = "com.docker.network.driver.overlay.vxlanid_list";

/// Describes an overlay for the engine. Returns `None` for node-local networks, which the engine already knows.
pub(crate) fn describe_overlay_network(state: &ClusterNetState, network: &DesiredNetwork) -> Option<NetworkInfo> {
    let (vni, ingress) = match network.kind {
        NetworkKind::Overlay { vni, .. } => (vni, false),
        NetworkKind::Mesh { vni, .. } => (vni, true),
        NetworkKind::Bridge { .. } | NetworkKind::Direct { .. } => return None,
    };
    let ipam = network.subnets.iter().map(|subnet| IpamConfig {
        subnet: Some(subnet.net),
        ip_range: None,
        gateway: subnet.gateway,
        aux_addresses: BTreeMap::new(),
        unknown: UnknownFields::NONE,
    });
    Some(NetworkInfo {
        id: network.id.clone(),
        scope: NetworkScope::Swarm,
        spec: NetworkSpec {
            name: network.name.clone(),
            driver: "overlay".into(),
            internal: network.internal,
            enable_ipv6: network.subnets.iter().any(|subnet| subnet.net.addr().is_ipv6()),
            ingress,
            options: [(VXLAN_OPTION.to_owned(), vni.to_string())].into(),
            ipam_driver: "default".into(),
            ipam: ipam.collect(),
            ..NetworkSpec::default()
        },
        vni,
        balancer: load_balancer_endpoint(state, network),
        peers: peer_addresses(state, network),
        ..NetworkInfo::default()
    })
}

fn load_balancer_endpoint(state: &ClusterNetState, network: &DesiredNetwork) -> Option<NetworkContainer> {
    let own = *state.load_balancer_addresses.get(&network.id)?;
    Some(NetworkContainer {
        name: format!("{}-endpoint", network.name),
        // A unique id with the same length and alphabet as a real endpoint id.
        endpoint_id: EndpointId(format!("{:0<64.64}", hex_encode(network.id.as_str()))),
        mac_address: format_mac(mac_from_ip(own.addr())),
        ipv4: Some(own),
        ipv6: state.load_balancer_addresses_ipv6.get(&network.id).copied(),
        unknown: UnknownFields::NONE,
    })
}

fn hex_encode(text: &str) -> String {
    text.bytes().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the tunnel addresses of this node and of all nodes with an endpoint on the network.
fn peer_addresses(state: &ClusterNetState, network: &DesiredNetwork) -> Vec<IpAddr> {
    let remotes = state.remotes.get(&network.id).into_iter().flatten().map(|remote| remote.tunnel);
    let nodes: BTreeSet<IpAddr> = remotes.chain(state.data_path_address).collect();
    nodes.into_iter().collect()
}
