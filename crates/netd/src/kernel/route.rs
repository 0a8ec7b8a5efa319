//! Routes: the default route, the single route of each of skep's routing tables, and local routes to `::1`.

use crate::kernel::netlink::{CREATE, REPLACE, Request, Response};
use crate::kernel::rtnl::{parse_attributes, request};
use crate::plan::{DefaultRoute, TableRoute};
use nix::libc::RT_TABLE_LOCAL;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_core::ParseableParametrized;
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteLwEnCapType, RouteMessage, RouteProtocol, RouteType,
};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Routing protocol number that identifies skep's rules and routes; shown as `proto` in listings.
pub(super) const SKEP_PROTOCOL: RouteProtocol = RouteProtocol::Other(83);
/// Prefix length of a single IPv6 address.
const HOST_PREFIX_LENGTH: u8 = 128;

/// The parts of a route in the kernel that netd compares.
pub struct ObservedRoute {
    header: RouteHeader,
    /// The ID of the routing table. It may come from an attribute, since the message header has room only for IDs below
    /// 256.
    table: u32,
    destination: Option<IpAddr>,
    interface: String,
    gateway: Option<IpAddr>,
}

/// Builds the request that adds or replaces the default route.
pub fn set_default(index: u32, gateway: IpAddr) -> Request {
    let mut message = default_route_via(gateway);
    message.attributes.push(RouteAttribute::Oif(index));
    request(&RouteNetlinkMessage::NewRoute(message), CREATE | REPLACE)
}

/// Builds the request that adds or replaces a routing table's default route.
pub fn set_in_table(route: &TableRoute, index: u32) -> Request {
    let mut message = table_route_message(route);
    message.attributes.push(RouteAttribute::Oif(index));
    request(&RouteNetlinkMessage::NewRoute(message), CREATE | REPLACE)
}

pub fn delete_from_table(route: &TableRoute) -> Request {
    request(&RouteNetlinkMessage::DelRoute(table_route_message(route)), 0)
}

/// Builds the request that adds a local route to `::1` on a link.
pub fn set_loopback(index: u32) -> Request {
    let message = RouteMessageBuilder::<Ipv6Addr>::new()
        .destination_prefix(Ipv6Addr::LOCALHOST, HOST_PREFIX_LENGTH)
        .output_interface(index)
        .table_id(RT_TABLE_LOCAL.into())
        .protocol(SKEP_PROTOCOL)
        .kind(RouteType::Local)
        .build();
    // No `REPLACE`: each link has its own route, which must not replace another link's.
    request(&RouteNetlinkMessage::NewRoute(message), CREATE)
}

pub fn dump() -> Request {
    request(&RouteNetlinkMessage::GetRoute(RouteMessage::default()), 0)
}

/// Parses the default routes and skep's own routes from a dump. `links` maps interface indices to names.
pub fn read(responses: &[Response], links: &BTreeMap<u32, &String>) -> Vec<ObservedRoute> {
    responses.iter().filter_map(|response| parse(response, links)).collect()
}

impl ObservedRoute {
    /// Returns the route if it is a default route of the main table and has a gateway.
    pub fn as_default(&self) -> Option<DefaultRoute> {
        let gateway = self.gateway?;
        let is_default = self.header.destination_prefix_length == 0 && self.header.table == RouteHeader::RT_TABLE_MAIN;
        is_default.then(|| DefaultRoute { interface: self.interface.clone(), gateway })
    }

    /// Returns the route if it belongs to one of skep's routing tables.
    pub fn as_table_route(&self) -> Option<TableRoute> {
        let gateway = self.gateway?;
        let is_own = self.header.destination_prefix_length == 0 && self.header.protocol == SKEP_PROTOCOL;
        is_own.then(|| TableRoute { table: self.table, interface: self.interface.clone(), gateway })
    }

    /// Returns the link's name if this is skep's route to `::1`.
    pub fn loopback_interface(&self) -> Option<String> {
        let is_own = self.header.table == RT_TABLE_LOCAL && self.header.protocol == SKEP_PROTOCOL;
        (is_own && self.destination == Some(Ipv6Addr::LOCALHOST.into())).then(|| self.interface.clone())
    }
}

fn default_route_via(gateway: IpAddr) -> RouteMessage {
    match gateway {
        IpAddr::V4(gateway) => RouteMessageBuilder::<Ipv4Addr>::new().gateway(gateway).build(),
        IpAddr::V6(gateway) => RouteMessageBuilder::<Ipv6Addr>::new().gateway(gateway).build(),
    }
}

fn table_route_message(route: &TableRoute) -> RouteMessage {
    let mut message = default_route_via(route.gateway);
    message.header.table = RouteHeader::RT_TABLE_UNSPEC;
    message.header.protocol = SKEP_PROTOCOL;
    message.attributes.push(RouteAttribute::Table(route.table));
    message
}

fn parse(response: &Response, links: &BTreeMap<u32, &String>) -> Option<ObservedRoute> {
    let header = RouteHeader::parse(&response.body).ok()?;
    // A router may have a million other routes.
    if header.destination_prefix_length != 0 && header.protocol != SKEP_PROTOCOL {
        return None;
    }
    let context = (header.address_family, header.kind, RouteLwEnCapType::None);
    let mut table = header.table.into();
    let mut destination = None;
    let mut interface = None;
    let mut gateway = None;
    for attribute in
        parse_attributes(response, &header, |attribute| RouteAttribute::parse_with_param(attribute, context))
    {
        match attribute {
            RouteAttribute::Table(id) => table = id,
            RouteAttribute::Destination(address) => destination = ip_of(&address),
            RouteAttribute::Oif(index) => interface = links.get(&index),
            RouteAttribute::Gateway(address) => gateway = ip_of(&address),
            _ => {}
        }
    }
    Some(ObservedRoute { header, table, destination, interface: (*interface?).clone(), gateway })
}

fn ip_of(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(ip) => Some((*ip).into()),
        RouteAddress::Inet6(ip) => Some((*ip).into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::rtnl::echo;

    #[test]
    fn each_kind_of_route_is_read_back_as_that_kind_only() {
        let name = "mesh".to_owned();
        let links = BTreeMap::from([(5, &name)]);
        let read_back = |request| {
            let route = read(&[echo(request)], &links).remove(0);
            (route.as_default(), route.as_table_route(), route.loopback_interface())
        };
        for gateway in ["198.18.0.2", "fd00::2"] {
            let gateway = gateway.parse().unwrap();
            let default = DefaultRoute { interface: name.clone(), gateway };
            assert_eq!(read_back(set_default(5, gateway)), (Some(default), None, None));
            let route = TableRoute { table: 79_460_002, interface: name.clone(), gateway };
            assert_eq!(read_back(set_in_table(&route, 5)), (None, Some(route), None));
        }
        assert_eq!(read_back(set_loopback(5)), (None, None, Some(name.clone())));
    }
}
