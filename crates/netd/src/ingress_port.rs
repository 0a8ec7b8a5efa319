//! A published port of the routing mesh: its targets and its packet mark.

use crate::ipvs::table::Service;
use skep_model::network::Protocol;
use std::net::IpAddr;

/// A destination to which a connection may be led.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Target {
    pub address: IpAddr,
    pub port: u16,
}

/// A port of the routing mesh with what is behind it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct IngressPort {
    pub published_port: u16,
    pub protocol: Protocol,
    /// All connections of one client go to one task.
    pub by_source: bool,
    /// Another program of this host serves the port: only what other nodes send is ours.
    pub is_foreign: bool,
    /// Tasks here, and other nodes, each as often as it has tasks; nobody where the port is foreign.
    pub everywhere: Vec<Target>,
    /// For what comes from other nodes: it ends here.
    pub here: Vec<Target>,
    /// Tasks here that are told to stop.
    pub draining: Vec<Target>,
    /// Tasks here of which no manager has said yet that they run.
    pub fresh: Vec<Target>,
}

/// Marks of the mesh's ports; on the host other marks are not ours.
pub const MARK: u32 = 0x5ce0_0000;
pub const MARK_MASK: u32 = 0xfffc_0000;

/// Whether this is a port of the mesh.
pub fn is_mesh(service: &Service) -> bool {
    service.mark & MARK_MASK == MARK
}

/// The mark of a port: its protocol and number, so that there is nothing to remember.
pub fn mark_of(port: &IngressPort) -> u32 {
    let protocol: u32 = match port.protocol {
        Protocol::Tcp => 0,
        Protocol::Udp => 1,
        Protocol::Sctp => 2,
    };
    MARK | protocol << 16 | u32::from(port.published_port)
}
