//! The MTU and the source address of the VXLAN tunnels.

use super::{HostNetworkProperties, link_alias};
use crate::desired_state::DesiredState;
use crate::ipsec;
use crate::kernel_state::{ANY_IPV6_SOURCE_SUFFIX, LinkConfig, LinkKind, VxlanConfig};
use crate::link_paths::{ActiveLink, mtu_in_tunnel};
use crate::nft::expression::IpFamily;
use crate::socket_helpers::wildcard_address;
use crate::wireguard::LINK_MTU;
use skep_model::network_state::{DesiredNetwork, NetworkKind};
use std::net::IpAddr;

const OVERLAY_MTU: u32 = 1450;

/// The host link that carries the VXLAN tunnels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnderlayLink {
    pub address: IpAddr,
    pub mtu: u32,
    /// Whether `address` belongs to a NAT in front of the link.
    pub is_translated: bool,
}

impl UnderlayLink {
    /// Returns the data path address if the link has it.
    pub(crate) fn local_address(self) -> Option<IpAddr> {
        (!self.is_translated).then_some(self.address)
    }

    /// Returns the largest packet that fits into a VXLAN tunnel over this link.
    fn inner_mtu(self) -> u32 {
        // VXLAN 8, UDP 8, inner Ethernet 14, and the outer IP header.
        let overhead = if self.address.is_ipv4() { 50 } else { 70 };
        self.mtu.saturating_sub(overhead)
    }

    /// Returns the largest packet that fits into `network`'s tunnel, allowing for encryption overhead.
    fn max_mtu_for_network(self, network: &DesiredNetwork) -> u32 {
        if network.encrypted { ipsec::mtu_with_encryption(self.inner_mtu()) } else { self.inner_mtu() }
    }

    /// Returns an error message if the network's MTU does not fit this link.
    pub fn mtu_error(self, network: &DesiredNetwork) -> Option<String> {
        let room = self.max_mtu_for_network(network);
        let is_overlay = matches!(network.kind, NetworkKind::Overlay { .. });
        (is_overlay && network.mtu > room).then(|| {
            format!("network {}: an MTU of {} does not fit, this node's link takes {room}", network.name, network.mtu)
        })
    }
}

/// Returns the MTU of an overlay or of the routing mesh on this node.
pub(crate) fn tunnel_mtu(desired: &DesiredState, network: &DesiredNetwork, underlay: Option<UnderlayLink>) -> u32 {
    if network.mtu != 0 {
        return network.mtu;
    }
    // Never exceed the default, because the path at the other end may have a smaller MTU.
    let usual = if network.encrypted { ipsec::mtu_with_encryption(OVERLAY_MTU) } else { OVERLAY_MTU };
    let plain = underlay.map_or(usual, |underlay| usual.min(underlay.max_mtu_for_network(network)));
    // Below its minimum, containers would lose their IPv6 addresses. The tunnel's packets are fragmented instead.
    let has_ipv6 = network.subnets.iter().any(|subnet| subnet.net.addr().is_ipv6());
    let plain = if has_ipv6 { plain.max(crate::kernel_state::IPV6_MTU_MIN) } else { plain };
    // A container drops packets above its MTU, so all nodes should have the same one. On a path with less room, the
    // kernel tells the sender or fragments.
    let Some(link) = desired.active_link().filter(|link| link.state.plain_nodes.is_empty()) else { return plain };
    let linked = mtu_in_tunnel(link.state.inner, LINK_MTU);
    if link.carries_all_tunnels() { linked } else { linked.min(plain) }
}

/// Returns the largest packet of `network` that fits this node's own interface, and every path of the link.
pub(super) fn narrowest_room(
    desired: &DesiredState,
    network: &DesiredNetwork,
    underlay: Option<UnderlayLink>,
) -> Option<u32> {
    let plain = underlay.map(|underlay| underlay.max_mtu_for_network(network));
    desired.active_link().map(ActiveLink::narrowest_tunnel_mtu).into_iter().chain(plain).min()
}

/// Returns the source address of the tunnels' packets. With the link it differs between paths, and is unspecified.
pub(super) fn tunnel_source(desired: &DesiredState, host_properties: &HostNetworkProperties<'_>) -> Option<IpAddr> {
    match desired.active_link().filter(|link| link.carries_any_tunnel()) {
        Some(link) => Some(wildcard_address(IpFamily::from_address(link.state.inner.range().addr()))),
        None => host_properties.underlay.and_then(UnderlayLink::local_address),
    }
}

pub(super) fn tunnel_link_config(network: &DesiredNetwork, mut tunnel: VxlanConfig, mtu: u32) -> LinkConfig {
    let mut alias = link_alias("network", network.id.as_str());
    match tunnel.local.filter(IpAddr::is_unspecified) {
        Some(IpAddr::V4(_)) => tunnel.local = None,
        Some(IpAddr::V6(_)) => alias += ANY_IPV6_SOURCE_SUFFIX,
        None => {}
    }
    LinkConfig { kind: LinkKind::Vxlan(tunnel), mtu, alias, port: None }
}
