//! Properties of overlay networks, shared by edits, planners and assignments.

use skep_model::service::ClusterNetwork;
use std::net::IpAddr;

/// Internet protocol version of an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum IpFamily {
    V4,
    V6,
}

impl IpFamily {
    pub(crate) fn from_address(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }
}

/// Returns the address families in which every endpoint of the network has an address.
pub(crate) fn network_ip_families(network: &ClusterNetwork) -> &'static [IpFamily] {
    if network.spec.enable_ipv6 { &[IpFamily::V4, IpFamily::V6] } else { &[IpFamily::V4] }
}

/// Whether the network spans nodes, so that the managers allocate its addresses.
pub(crate) fn is_overlay(network: &ClusterNetwork) -> bool {
    !network.node_local && network.spec.driver == "overlay"
}
