//! Connects the typed messages of the `rtnetlink` crate to netd's blocking netlink socket.
//!
//! The crate's own connection is not used. It is asynchronous, while netd enters a namespace with its thread and sends
//! requests in batches. It also drops a whole message if one attribute does not parse, which a newer kernel can cause.

use crate::kernel::netlink::{NetlinkRequest, NetlinkResponse};
use crate::nft::expression::IpFamily;
use crate::nlattr::split_attributes;
use rtnetlink::packet_core::{DecodeError, Emitable, NlaBuffer};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Encodes a message as a request with the given `NLM_F_*` flags.
pub fn encode_request(message: &RouteNetlinkMessage, flags: u16) -> NetlinkRequest {
    NetlinkRequest { message_type: message.message_type(), flags, body: encode(message) }
}

/// Parses the attributes that follow `header` in a response, and skips those that `parse` rejects.
pub fn parse_attributes<A>(
    response: &NetlinkResponse,
    header: &impl Emitable,
    parse: impl Fn(&NlaBuffer<'_>) -> Result<A, DecodeError>,
) -> Vec<A> {
    let encoded = response.body.get(encode(header).len()..).unwrap_or_default();
    split_attributes(encoded).filter_map(|attribute| parse(&attribute).ok()).collect()
}

fn encode(message: &impl Emitable) -> Vec<u8> {
    let mut bytes = Vec::new();
    message.emit(&mut bytes).expect("names and aliases are far shorter than the 64 KiB of an attribute");
    bytes
}

pub fn to_netlink_address_family(family: IpFamily) -> AddressFamily {
    match family {
        IpFamily::V4 => AddressFamily::Inet,
        IpFamily::V6 => AddressFamily::Inet6,
    }
}

/// Decodes an IPv4 or IPv6 address, depending on the number of bytes.
pub fn parse_ip(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.len() {
        4 => Some(Ipv4Addr::from(<[u8; 4]>::try_from(bytes).ok()?).into()),
        16 => Some(Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?).into()),
        _ => None,
    }
}

/// Returns a request as the kernel would echo it in a dump.
#[cfg(test)]
pub fn simulate_dump_response(request: NetlinkRequest) -> NetlinkResponse {
    NetlinkResponse { message_type: request.message_type, body: request.body }
}
