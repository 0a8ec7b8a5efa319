//! A published port of the routing mesh: its targets and its packet mark.

use crate::ipvs::table::IpvsServiceId;
use skep_model::network::Protocol;
use std::net::IpAddr;

/// An address and port to which a connection may be forwarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ForwardTarget {
    pub address: IpAddr,
    pub port: u16,
}

/// A port published through the routing mesh, and the backends to which its connections are forwarded.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct IngressPort {
    pub published_port: u16,
    pub protocol: Protocol,
    /// Whether all connections from one client go to the same task.
    pub by_source: bool,
    /// Whether only this host's own connections to 127.0.0.1 are balanced.
    pub is_loopback: bool,
    /// Whether another program on this host listens on the port. If so, skep leaves direct clients to that program, and
    /// handles only the connections that other nodes forward here.
    pub is_foreign: bool,
    /// The backends across which connections from external clients are balanced. Each task on this node is listed once,
    /// and each other node is listed once for every task that it runs. Empty if another program on this host listens on
    /// the port.
    pub everywhere: Vec<ForwardTarget>,
    /// Whether all of the port's backends are on unreachable nodes. If so, they are still listed in `everywhere` as a
    /// last resort.
    pub all_unreachable: bool,
    /// The backends for connections that other nodes forwarded here. These are only tasks on this node, because such a
    /// connection must not be forwarded again.
    pub here: Vec<ForwardTarget>,
    /// Local tasks that are stopping.
    pub draining: Vec<ForwardTarget>,
    /// The backends for tasks on this node that have started, but that the managers do not list as running yet.
    pub fresh: Vec<ForwardTarget>,
}

/// Base value of the firewall marks that identify routing mesh ports. A port's mark is this value combined with its
/// protocol and port number.
pub const MARK: u32 = 0x5ce0_0000;
pub const MARK_MASK: u32 = 0xfffc_0000;

/// Whether an IPVS service belongs to a routing mesh port.
pub fn is_routing_mesh_service(service: &IpvsServiceId) -> bool {
    service.mark & MARK_MASK == MARK
}

/// Returns the firewall mark of an ingress port. The mark is computed from the protocol and port number, so it need not
/// be allocated or stored.
pub fn ingress_port_fwmark(port: &IngressPort) -> u32 {
    let protocol: u32 = match port.protocol {
        Protocol::Tcp => 0,
        Protocol::Udp => 1,
        Protocol::Sctp => 2,
    };
    MARK | protocol << 16 | u32::from(port.published_port)
}
