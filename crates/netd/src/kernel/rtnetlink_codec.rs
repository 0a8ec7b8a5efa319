//! Connects the typed messages of the `rtnetlink` crate to netd's blocking netlink socket.
//!
//! The crate's own connection is not used. It is asynchronous, while netd enters a namespace with its thread and sends
//! requests in batches. It also drops a whole message if one attribute does not parse, which a newer kernel can cause.

use crate::kernel::netlink::{NetlinkRequest, NetlinkResponse};
use crate::nft::expression::IpFamily;
use rtnetlink::packet_core::{DecodeError, Emitable, NlaBuffer, NlasIterator};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Encodes a message as a request with the given `NLM_F_*` flags.
pub fn encode_request(message: &RouteNetlinkMessage, flags: u16) -> NetlinkRequest {
    let mut body = vec![0; message.buffer_len()];
    message.emit(&mut body);
    NetlinkRequest { message_type: message.message_type(), flags, body }
}

/// Parses the attributes that follow `header` in a response, and skips those that `parse` rejects.
pub fn parse_attributes<A>(
    response: &NetlinkResponse,
    header: &impl Emitable,
    parse: impl Fn(&NlaBuffer<&[u8]>) -> Result<A, DecodeError>,
) -> Vec<A> {
    let encoded = response.body.get(header.buffer_len()..).unwrap_or_default();
    NlasIterator::new(encoded).map_while(Result::ok).filter_map(|attribute| parse(&attribute).ok()).collect()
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
