//! Adds, deletes and lists the IP addresses of links.

use crate::kernel::netlink::{CREATE, NetlinkRequest, NetlinkResponse, REPLACE};
use crate::kernel::rtnetlink_codec::{encode_request, parse_attributes};
use ipnet::IpNet;
use rtnetlink::AddressMessageBuilder;
use rtnetlink::packet_core::ParseableParametrized;
use rtnetlink::packet_route::address::{AddressAttribute, AddressFlags, AddressHeader, AddressMessage, AddressScope};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use std::net::{Ipv4Addr, Ipv6Addr};

pub fn add_address_request(index: u32, address: IpNet) -> NetlinkRequest {
    encode_request(&RouteNetlinkMessage::NewAddress(address_message(index, address)), CREATE | REPLACE)
}

pub fn delete_address_request(index: u32, address: IpNet) -> NetlinkRequest {
    encode_request(&RouteNetlinkMessage::DelAddress(address_message(index, address)), 0)
}

pub fn dump_addresses_request() -> NetlinkRequest {
    encode_request(&RouteNetlinkMessage::GetAddress(AddressMessage::default()), 0)
}

/// Parses an address dump into (link index, address) pairs. Skips IPv6 link-local addresses, which the kernel manages.
pub fn parse_address_dump(responses: &[NetlinkResponse]) -> Vec<(u32, IpNet)> {
    responses.iter().filter_map(parse_address_message).collect()
}

fn address_message(index: u32, address: IpNet) -> AddressMessage {
    match address {
        IpNet::V4(net) => {
            AddressMessageBuilder::<Ipv4Addr>::new().ifindex(index).address(net.addr(), net.prefix_len()).build()
        }
        IpNet::V6(net) => {
            let builder = AddressMessageBuilder::<Ipv6Addr>::new().ifindex(index);
            let mut message = builder.address(net.addr(), net.prefix_len()).build();
            // IPAM allocated the address, so duplicate address detection would only delay the start by a second.
            message.attributes.push(AddressAttribute::Flags(AddressFlags::NoDad));
            message
        }
    }
}

fn parse_address_message(response: &NetlinkResponse) -> Option<(u32, IpNet)> {
    let header = AddressHeader::parse(&response.body).ok()?;
    if header.scope == AddressScope::Link && header.family != AddressFamily::Inet {
        return None;
    }
    // On a point-to-point link, `Address` is the peer's and `Local` is the link's own.
    let mut local = None;
    let mut address = None;
    for attribute in
        parse_attributes(response, &header, |attribute| AddressAttribute::parse_with_param(attribute, header.family))
    {
        match attribute {
            AddressAttribute::Local(ip) => local = Some(ip),
            AddressAttribute::Address(ip) => address = Some(ip),
            _ => {}
        }
    }
    Some((header.index, IpNet::new(local.or(address)?, header.prefix_len).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::rtnetlink_codec::simulate_dump_response;
    use crate::nlattr::NetlinkAttrWriter;
    use nix::libc::{IFA_CACHEINFO, IFA_LABEL};

    #[test]
    fn an_address_is_read_although_other_attributes_do_not_parse() {
        for address in ["10.0.1.2/24", "10.0.1.2/32", "fd00::2/64"] {
            let address: IpNet = address.parse().unwrap();
            let mut response = simulate_dump_response(add_address_request(7, address));
            response
                .body
                .extend(&NetlinkAttrWriter::new().put_bytes(IFA_LABEL, b"\xff\0").put_bytes(IFA_CACHEINFO, &[1]).0);
            assert_eq!(parse_address_dump(&[response]), [(7, address)]);
        }
    }
}
