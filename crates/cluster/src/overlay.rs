//! Properties of overlay networks, shared by edits, planners and assignments.

use skep_model::service::ClusterNetwork;
use std::net::IpAddr;

/// Internet protocol version of an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Family {
    V4,
    V6,
}

impl Family {
    pub(crate) fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }
}

/// Returns the address families in which every endpoint of the network has an address.
pub(crate) fn families(network: &ClusterNetwork) -> &'static [Family] {
    if network.spec.enable_ipv6 { &[Family::V4, Family::V6] } else { &[Family::V4] }
}

/// Whether the network spans nodes, so that the managers allocate its addresses.
pub(crate) fn is_overlay(network: &ClusterNetwork) -> bool {
    !network.node_local && network.spec.driver == "overlay"
}
