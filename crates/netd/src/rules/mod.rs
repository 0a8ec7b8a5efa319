//! Pure functions that build nftables tables from the desired state, one for each kind of namespace.

pub mod anti_spoofing;
pub mod asymmetric_routing;
mod backend_map;
pub mod dns_redirect;
pub mod egress_blocking;
pub mod encrypted_tunnels;
pub mod host_forwarding_filter;
pub mod host_table;
pub mod ingress;
mod ipvs_fwmarks;
mod loopback_subnets;
mod node_link;
pub mod overlay_vips;
pub mod vxlan_traffic;

use crate::nft::expression::{IpFamily, PROTOCOL_SCTP, PROTOCOL_TCP, PROTOCOL_UDP, ip_to_bytes};
use skep_model::network::Protocol;
use std::net::IpAddr;

/// Name of the set of skep's bridges in the host's table.
const BRIDGES: &str = "bridges";

/// The base chain priority that nftables calls `raw`, which runs before connection tracking.
const PRIORITY_RAW: i32 = -300;
const PRIORITY_MANGLE: i32 = -150;
const PRIORITY_DESTINATION_NAT: i32 = -100;
const PRIORITY_FILTER: i32 = 0;
const PRIORITY_SOURCE_NAT: i32 = 100;
/// A chain priority after the host's own rules, which may overwrite a packet's mark.
const PRIORITY_LAST: i32 = 300;
/// The chain priority at which frames are filtered before the bridge learns MAC addresses from them.
const PRIORITY_BRIDGE_FILTER: i32 = -200;

/// The protocol's number in an IP header.
pub fn protocol_number(protocol: Protocol) -> u8 {
    match protocol {
        Protocol::Tcp => PROTOCOL_TCP,
        Protocol::Udp => PROTOCOL_UDP,
        Protocol::Sctp => PROTOCOL_SCTP,
    }
}

/// Encodes `protocol . port` as a set key.
fn protocol_port_key(protocol: Protocol, port: u16) -> Vec<u8> {
    let [high, low] = port.to_be_bytes();
    vec![protocol_number(protocol), 0, 0, 0, high, low, 0, 0]
}

/// Encodes `address . port` as a map value or part of a key.
fn address_port_key(address: IpAddr, port: u16) -> Vec<u8> {
    let mut bytes = ip_to_bytes(address);
    bytes.extend_from_slice(&port.to_be_bytes());
    bytes.extend_from_slice(&[0, 0]);
    bytes
}

/// Returns the first address of the given family.
pub(crate) fn first_address_in_family(addresses: &[ipnet::IpNet], family: IpFamily) -> Option<IpAddr> {
    addresses.iter().map(ipnet::IpNet::addr).find(|address| IpFamily::from_address(*address) == family)
}
