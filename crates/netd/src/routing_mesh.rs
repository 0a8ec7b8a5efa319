//! This node's view of the routing mesh: the other nodes, their addresses on the mesh tunnel ("hop addresses"), and the
//! packet marks that route replies back to them.

use crate::desired_state::DesiredState;
use crate::nft::expression::IpFamily;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use skep_model::network_state::{DesiredNetwork, NetworkKind};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Base of the nodes' IPv4 addresses on the routing mesh tunnel. It is the benchmarking range (RFC 2544), so that it
/// overlaps no real network.
const HOPS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);
const HOPS_PREFIX: u8 = 16;

/// Base of the nodes' IPv6 addresses on the routing mesh tunnel: a unique local range (RFC 4193) that spells
/// `skep-mesh`.
const HOPS_IPV6: Ipv6Addr = Ipv6Addr::new(0xfd73, 0x6b65, 0x702d, 0x6d65, 0x7368, 0, 0, 0);
const HOPS_PREFIX_IPV6: u8 = 112;

/// The bits of the firewall mark that skep uses to route a reply through the routing mesh tunnel, back to the node that
/// forwarded the connection. They hold the fixed prefix [`MARK`], followed by the 16-bit number that identifies that
/// node in the mesh. The low 12 bits are left for the host's own use.
pub const MARK_MASK: u32 = 0xffff_f000;
pub const MARK: u32 = 0x7000_0000;
/// The bits of a routing mesh firewall mark that hold its fixed prefix, as opposed to a node's number.
pub const MARK_PREFIX_MASK: u32 = 0xf000_0000;

/// Another node in the routing mesh.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct MeshPeer {
    pub number: u16,
    pub mac: [u8; 6],
    /// The address of the peer's VXLAN tunnel endpoint.
    pub node: IpAddr,
}

impl MeshPeer {
    /// Returns the firewall mark that routes replies back through this peer. It uses only the bits in [`MARK_MASK`].
    pub fn reply_fwmark(&self) -> u32 {
        MARK | u32::from(self.number) << MARK_MASK.trailing_zeros()
    }
}

/// This node's view of the routing mesh.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoutingMesh<'a> {
    pub(crate) network: &'a DesiredNetwork,
    pub(crate) vni: u32,
    pub(crate) port: u16,
    pub(crate) own: IpAddr,
    pub(crate) number: u16,
    pub peers: BTreeSet<MeshPeer>,
    /// The addresses of other nodes, used to recognise connections that those nodes originate.
    pub node_addresses: BTreeSet<IpAddr>,
    /// See [`crate::link_paths::forced_mss`]. It depends on the host, and not only on the desired state.
    pub(crate) forced_mss: Option<u16>,
    /// Whether the host may have no route to IPv4 clients, because it advertises IPv6. The reverse path filter then needs
    /// the reply's mark on each request to find one.
    pub(crate) marks_requests: bool,
}

impl<'a> RoutingMesh<'a> {
    /// Builds the mesh from the desired state. Returns `None` until this node has an address on the ingress network.
    pub fn from_desired_state(desired: &'a DesiredState) -> Option<Self> {
        let networks = &desired.cluster.networks;
        let (network, vni, port) = networks.iter().find_map(|network| match network.kind {
            NetworkKind::Mesh { vni, vxlan_port } => Some((network, vni, vxlan_port)),
            NetworkKind::Bridge { .. } | NetworkKind::Overlay { .. } | NetworkKind::Direct { .. } => None,
        })?;
        let own = desired.cluster.load_balancer_addresses.get(&network.id)?.addr();
        let remotes = desired.cluster.remotes.get(&network.id).into_iter().flatten();
        let peers = remotes.filter_map(|remote| {
            let number = node_number_from_address(network, *remote.addresses.first()?)?;
            Some(MeshPeer { number, mac: remote.mac, node: remote.tunnel })
        });
        let peers: BTreeSet<MeshPeer> = peers.collect();
        let node_addresses = peers.iter().map(|peer| peer.node).chain(desired.cluster.node_addresses.clone()).collect();
        let number = node_number_from_address(network, own)?;
        let marks_requests = desired.cluster.link.as_ref().is_some_and(|link| link.own.tunnel.is_ipv6());
        Some(Self { network, vni, port, own, number, peers, node_addresses, forced_mss: None, marks_requests })
    }

    /// Returns the addresses that all other nodes have on the routing mesh tunnel.
    pub fn peer_mesh_addresses(&self) -> Vec<IpAddr> {
        self.peers
            .iter()
            .flat_map(|peer| FAMILIES.map(|family| node_number_to_mesh_address(family, peer.number)))
            .collect()
    }

    /// Returns the address on the routing mesh tunnel of the peer whose ingress network address is `node_address`, or
    /// `None` if the peer is unknown.
    pub fn peer_mesh_address(&self, node_address: IpAddr, family: IpFamily) -> Option<IpAddr> {
        let number = node_number_from_address(self.network, node_address)?;
        self.peers.iter().any(|peer| peer.number == number).then(|| node_number_to_mesh_address(family, number))
    }

    /// Returns the tunnel endpoint of the peer with this ingress network address.
    pub fn peer_tunnel_endpoint(&self, node_address: IpAddr) -> Option<IpAddr> {
        let number = node_number_from_address(self.network, node_address)?;
        self.peers.iter().find(|peer| peer.number == number).map(|peer| peer.node)
    }
}

/// Returns the number that identifies a node in the routing mesh, which is the host part of its `address` on the
/// ingress `network`.
pub(crate) fn node_number_from_address(network: &DesiredNetwork, address: IpAddr) -> Option<u16> {
    let subnet = network.subnets.iter().find(|subnet| subnet.net.contains(&address))?.net;
    let (IpAddr::V4(address), IpNet::V4(subnet)) = (address, subnet) else { return None };
    let [_, _, high, low] = (u32::from(address) - u32::from(subnet.network())).to_be_bytes();
    Some(u16::from_be_bytes([high, low]))
}

pub(crate) fn node_number_to_mesh_address(family: IpFamily, number: u16) -> IpAddr {
    match family {
        IpFamily::V4 => Ipv4Addr::from(u32::from(HOPS) | u32::from(number)).into(),
        IpFamily::V6 => Ipv6Addr::from(u128::from(HOPS_IPV6) | u128::from(number)).into(),
    }
}

pub(crate) fn is_mesh_address(address: IpAddr) -> bool {
    own_mesh_addresses(0, &FAMILIES).any(|hops| hops.contains(&address))
}

/// Returns the addresses to assign to this node's routing mesh tunnel interface, given the node's `number`.
pub(crate) fn own_mesh_addresses(number: u16, families: &[IpFamily]) -> impl Iterator<Item = IpNet> {
    let net = move |family: &IpFamily| match node_number_to_mesh_address(*family, number) {
        IpAddr::V4(hop) => Ipv4Net::new(hop, HOPS_PREFIX).ok().map(IpNet::V4),
        IpAddr::V6(hop) => Ipv6Net::new(hop, HOPS_PREFIX_IPV6).ok().map(IpNet::V6),
    };
    families.iter().filter_map(net)
}

pub(crate) const FAMILIES: [IpFamily; 2] = [IpFamily::V4, IpFamily::V6];
