//! The path that this node has chosen to each other node, and what follows from it for the tunnels.

use crate::wireguard::LINK_MTU;
use serde::{Deserialize, Serialize};
use skep_model::node_link::{DIRECT_BLOCK, InnerAddresses, LinkNode, LinkPath, LinkState};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Probes go to the VXLAN port with this VNI, so that firewalls treat them like the tunnels. A rule then passes them to
/// netd's socket.
pub const PROBE_VNI: u32 = 0x00ff_fffe;

/// Kept in netd's state file, so that a restart changes no path.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkPaths {
    pub by_number: BTreeMap<u16, ChosenPath>,
    /// The port of netd's socket for probes.
    pub probe_port: Option<u16>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ChosenPath {
    pub path: LinkPath,
    /// Also set for a moment after a plain pair has got its link, until the other node has switched too.
    pub accepts_plain: bool,
    /// The largest packet inside the link.
    pub mtu: u32,
}

impl Default for ChosenPath {
    fn default() -> Self {
        Self { path: LinkPath::Connecting, accepts_plain: false, mtu: LINK_MTU }
    }
}

impl ChosenPath {
    pub const PLAIN: Self = Self { path: LinkPath::Plain, accepts_plain: true, mtu: LINK_MTU };
}

/// A link that has peers, with the paths to them.
#[derive(Debug, Clone, Copy)]
pub struct ActiveLink<'a> {
    pub state: &'a LinkState,
    pub paths: &'a LinkPaths,
}

impl<'a> ActiveLink<'a> {
    pub fn path_to(self, peer: &LinkNode) -> ChosenPath {
        self.paths.by_number.get(&peer.number).copied().unwrap_or_default()
    }

    pub fn peers(self) -> impl Iterator<Item = (&'a LinkNode, ChosenPath)> {
        self.state.peers.iter().map(move |peer| (peer, self.path_to(peer)))
    }

    /// Returns the inner address to use for the node with this tunnel address, unless its traffic is plain.
    pub fn inner_destination(self, tunnel: IpAddr) -> Option<IpAddr> {
        let Some(peer) = self.state.peer_at(tunnel) else {
            // No node has the number 0, so the link discards these packets.
            return self.state.is_required.then(|| self.state.inner.address(DIRECT_BLOCK, 0));
        };
        Some(self.state.inner.address(self.path_to(peer).path.block()?, peer.number))
    }

    pub fn carries_any_tunnel(self) -> bool {
        self.peers().any(|(_, chosen)| chosen.path != LinkPath::Plain)
    }

    pub fn carries_all_tunnels(self) -> bool {
        self.state.plain_nodes.is_empty() && self.peers().all(|(_, chosen)| chosen.path != LinkPath::Plain)
    }

    /// Returns the largest packet of a container that fits every path.
    pub fn narrowest_tunnel_mtu(self) -> u32 {
        mtu_in_tunnel(self.state.inner, self.peers().map(|(_, chosen)| chosen.mtu).min().unwrap_or(LINK_MTU))
    }
}

/// Returns the TCP MSS for tunnels with so little `room` that the kernel cannot tell the senders. It knows no MTU below
/// 1280 for IPv6, neither of the tunnel's packets nor of those inside.
pub fn forced_mss(room: u32) -> Option<u16> {
    const IPV6_AND_TCP_HEADER_BYTES: u32 = 60;
    let mss = u16::try_from(room.saturating_sub(IPV6_AND_TCP_HEADER_BYTES)).ok();
    mss.filter(|_| room < crate::kernel_state::IPV6_MTU_MIN)
}

/// Returns what VXLAN leaves of a path's `mtu`.
pub fn mtu_in_tunnel(inner: InnerAddresses, mtu: u32) -> u32 {
    mtu.saturating_sub(if inner == InnerAddresses::Ipv4 { 50 } else { 70 })
}
