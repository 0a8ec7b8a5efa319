//! Adds, deletes and lists the IP addresses of links.

use crate::kernel::netlink::{CREATE, REPLACE, Request, Response};
use crate::kernel::rtnl::{parse_attributes, request};
use ipnet::IpNet;
use rtnetlink::AddressMessageBuilder;
use rtnetlink::packet_core::Parseable;
use rtnetlink::packet_route::address::{AddressAttribute, AddressFlags, AddressHeader, AddressMessage, AddressScope};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use std::net::{Ipv4Addr, Ipv6Addr};

pub fn add(index: u32, address: IpNet) -> Request {
    request(&RouteNetlinkMessage::NewAddress(message(index, address)), CREATE | REPLACE)
}

pub fn delete(index: u32, address: IpNet) -> Request {
    request(&RouteNetlinkMessage::DelAddress(message(index, address)), 0)
}

pub fn dump() -> Request {
    request(&RouteNetlinkMessage::GetAddress(AddressMessage::default()), 0)
}

/// Parses an address dump into (link index, address) pairs. Skips IPv6 link-local addresses, which the kernel manages.
pub fn read(responses: &[Response]) -> Vec<(u32, IpNet)> {
    responses.iter().filter_map(parse).collect()
}

fn message(index: u32, address: IpNet) -> AddressMessage {
    match address {
        IpNet::V4(net) => {
            AddressMessageBuilder::<Ipv4Addr>::new().index(index).address(net.addr(), net.prefix_len()).build()
        }
        IpNet::V6(net) => {
            let builder = AddressMessageBuilder::<Ipv6Addr>::new().index(index);
            let mut message = builder.address(net.addr(), net.prefix_len()).build();
            // IPAM allocated the address, so duplicate address detection would only delay the start by a second.
            message.attributes.push(AddressAttribute::Flags(AddressFlags::Nodad));
            message
        }
    }
}

fn parse(response: &Response) -> Option<(u32, IpNet)> {
    let header = AddressHeader::parse(&response.body).ok()?;
    if header.scope == AddressScope::Link && header.family != AddressFamily::Inet {
        return None;
    }
    // On a point-to-point link, `Address` is the peer's and `Local` is the link's own.
    let mut local = None;
    let mut address = None;
    for attribute in parse_attributes(response, &header, |attribute| AddressAttribute::parse(attribute)) {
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
    use crate::kernel::rtnl::echo;
    use crate::nlattr::Attrs;
    use nix::libc::{IFA_CACHEINFO, IFA_LABEL};

    #[test]
    fn an_address_is_read_although_other_attributes_do_not_parse() {
        for address in ["10.0.1.2/24", "10.0.1.2/32", "fd00::2/64"] {
            let address: IpNet = address.parse().unwrap();
            let mut response = echo(add(7, address));
            response.body.extend(&Attrs::new().bytes(IFA_LABEL, b"\xff\0").bytes(IFA_CACHEINFO, &[1]).0);
            assert_eq!(read(&[response]), [(7, address)]);
        }
    }
}
