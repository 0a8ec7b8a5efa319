//! The WireGuard link between the nodes: its setting, its addresses, what a node is told, and what it reports.
//!
//! A node has one address in each of several *blocks*. Block 0 leads to it directly, and each other block through one
//! manager. The sender thus chooses the path with the address, and both ends need not agree on it.
//!
//! All paths can also be probed at once. A relay decrypts what it passes on.

use crate::stored::Stored;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The link's UDP port. WireGuard's usual port is left to the host's own VPN.
pub const LINK_PORT: u16 = 2377;
/// The label of the swarm that sets [`Encryption`]. Removing it changes nothing.
pub const ENCRYPTION_LABEL: &str = "skep.encryption";
/// The label of the swarm whose every new value makes the nodes replace their keys.
pub const KEY_ROTATION_LABEL: &str = "skep.link-key-rotation";
/// The label of the swarm that makes linked nodes test plain VXLAN too, before encryption is turned off.
pub const PLAIN_CHECK_LABEL: &str = "skep.link-plain-check";

const NUMBER_BITS: u8 = 12;
pub const NODE_NUMBER_MAX: u16 = (1 << NUMBER_BITS) - 1;
pub const DIRECT_BLOCK: u8 = 0;
pub const RELAYS_MAX: u8 = 7;
/// A part of the benchmarking range (RFC 2544).
const RANGE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(198, 19, 0, 0), 17);
/// A unique local range (RFC 4193) that spells `skep-link`.
const RANGE_IPV6: Ipv6Net = Ipv6Net::new_assert(Ipv6Addr::new(0xfd73, 0x6b65, 0x702d, 0x6c69, 0x6e6b, 0, 0, 0), 113);
/// The range of carrier-grade NAT (RFC 6598), which Tailscale uses too.
pub const SHARED_ADDRESS_SPACE: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(100, 64, 0, 0), 10));

pub type PublicKey = [u8; 32];

/// Whether the traffic between nodes uses the link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum Encryption {
    #[default]
    Off,
    /// A pair of nodes without a working link uses plain VXLAN.
    Preferred,
    Required,
}

impl Encryption {
    /// Reads the setting from the swarm's labels.
    ///
    /// # Errors
    /// The value is unknown.
    pub fn from_labels(labels: &BTreeMap<String, String>) -> crate::Result<Option<Self>> {
        match labels.get(ENCRYPTION_LABEL).map_or("", |value| value.trim()) {
            "" => Ok(None),
            "off" => Ok(Some(Self::Off)),
            "preferred" => Ok(Some(Self::Preferred)),
            "required" => Ok(Some(Self::Required)),
            other => {
                Err(crate::Error::invalid(format!("invalid encryption {other:?}: use required, preferred or off")))
            }
        }
    }
}

/// The addresses inside the link. They are IPv6 only if all nodes' own are, because one VXLAN device must reach both
/// the linked and the plain nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum InnerAddresses {
    #[default]
    Ipv4,
    Ipv6,
}

impl InnerAddresses {
    pub fn range(self) -> IpNet {
        match self {
            Self::Ipv4 => RANGE.into(),
            Self::Ipv6 => RANGE_IPV6.into(),
        }
    }

    pub fn address(self, block: u8, number: u16) -> IpAddr {
        let offset = u32::from(block) << NUMBER_BITS | u32::from(number);
        match self {
            Self::Ipv4 => Ipv4Addr::from(RANGE.addr().to_bits() | offset).into(),
            Self::Ipv6 => Ipv6Addr::from(RANGE_IPV6.addr().to_bits() | u128::from(offset)).into(),
        }
    }

    /// Returns the address with the prefix length of its block.
    pub fn address_in_block(self, block: u8, number: u16) -> IpNet {
        IpNet::new_assert(self.address(block, number), self.range().max_prefix_len() - NUMBER_BITS)
    }

    /// Returns the block and the node's number, if `address` is inside the link.
    pub fn split(address: IpAddr) -> Option<(u8, u16)> {
        let offset = match address {
            IpAddr::V4(address) if RANGE.contains(&address) => address.to_ipv6_mapped().segments()[7],
            IpAddr::V6(address) if RANGE_IPV6.contains(&address) => address.segments()[7],
            _ => return None,
        };
        Some((u8::try_from(offset >> NUMBER_BITS).ok()?, offset & NODE_NUMBER_MAX))
    }
}

/// What a node is told about the link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkState {
    pub is_required: bool,
    pub inner: InnerAddresses,
    pub vxlan_port: u16,
    /// The value of [`KEY_ROTATION_LABEL`].
    pub key_rotation: String,
    /// Whether [`PLAIN_CHECK_LABEL`] is set.
    #[serde(default)]
    pub checks_plain: bool,
    /// Set on a manager with autolock, whose disk must give no access to the swarm.
    #[serde(default)]
    pub keeps_key_in_memory: bool,
    pub own: LinkNode,
    /// Sorted by `tunnel`.
    pub peers: Vec<LinkNode>,
    /// The names of the live nodes that have no link, by their data path addresses.
    pub plain_nodes: BTreeMap<IpAddr, String>,
}

/// Ordered by `tunnel` first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LinkNode {
    /// The address that stands for the node in the network state. It is the data path address, or the inner address if
    /// another node has the same one, as behind one NAT.
    pub tunnel: IpAddr,
    pub name: String,
    pub number: u16,
    pub key: PublicKey,
    /// The block that leads through this node.
    pub relay_block: Option<u8>,
    /// Where the node may be reachable, the best first.
    pub endpoints: Vec<IpAddr>,
    pub is_down: bool,
}

impl LinkState {
    pub fn peer_at(&self, tunnel: IpAddr) -> Option<&LinkNode> {
        self.peers.binary_search_by_key(&tunnel, |peer| peer.tunnel).ok().map(|index| &self.peers[index])
    }

    pub fn relay(&self, block: u8) -> Option<&LinkNode> {
        self.peers.iter().find(|peer| peer.relay_block == Some(block))
    }
}

/// How a node sends to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LinkPath {
    /// No path has worked yet. Packets wait for the direct one.
    #[default]
    Connecting,
    Direct,
    /// Through the manager with this block.
    Relayed(u8),
    Plain,
}

impl LinkPath {
    /// Returns the block of the path's addresses, or `None` if it is outside the link.
    pub fn block(self) -> Option<u8> {
        match self {
            Self::Connecting | Self::Direct => Some(DIRECT_BLOCK),
            Self::Relayed(block) => Some(block),
            Self::Plain => None,
        }
    }
}

/// What a node reports about its link.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkStatus {
    pub encryption: Encryption,
    /// `kernel` or `user space`; empty without a device.
    pub implementation: String,
    /// Why this node has no device.
    pub failure: Option<String>,
    pub pairs: Vec<PairStatus>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PairStatus {
    pub name: String,
    pub tunnel: IpAddr,
    pub path: LinkPath,
    /// The endpoint, or the name of the relay.
    pub via: String,
    /// `None` while the other node does not respond.
    pub round_trip_us: Option<u64>,
    /// The largest packet of a container that passes whole, if that is measured.
    pub mtu: Option<u32>,
    /// Whether the link has not worked for several seconds, although the node is not known to be down.
    pub has_failed: bool,
    /// Whether a probe outside the link has just passed.
    #[serde(default)]
    pub plain_responds: bool,
    /// Whether only small packets pass, so that no MTU helps.
    #[serde(default)]
    pub is_too_narrow: bool,
}

/// Whether packets to an address may cross the internet.
pub fn is_public_address(address: IpAddr) -> bool {
    let is_private = match address {
        IpAddr::V4(address) => address.is_private() || address.is_link_local(),
        IpAddr::V6(address) => address.is_unique_local() || address.is_unicast_link_local(),
    };
    !(is_private || address.is_loopback() || SHARED_ADDRESS_SPACE.contains(&address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inner_address_tells_its_block_and_node() {
        for inner in [InnerAddresses::Ipv4, InnerAddresses::Ipv6] {
            for (block, number) in [(DIRECT_BLOCK, 1), (3, 256), (RELAYS_MAX, NODE_NUMBER_MAX)] {
                assert_eq!(InnerAddresses::split(inner.address(block, number)), Some((block, number)));
            }
        }
        assert_eq!(InnerAddresses::Ipv4.address_in_block(1, 2).to_string(), "198.19.16.2/20");
        assert_eq!(InnerAddresses::split([198, 19, 128, 1].into()), None);
    }
}
