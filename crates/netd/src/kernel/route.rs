//! Routes: the default route, the single route of each of skep's routing tables, routes with an MTU, and local
//! routes to `::1`.

use crate::kernel::netlink::{CREATE, NetlinkRequest, NetlinkResponse, REPLACE};
use crate::kernel::rtnetlink_codec::{encode_request, parse_attributes};
use crate::kernel_state::{DefaultRoute, PolicyTableRoute};
use ipnet::IpNet;
use nix::libc::RT_TABLE_LOCAL;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_core::ParseableParametrized;
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteLwEncapType, RouteMessage, RouteMetric,
    RouteMetricLock, RouteProtocol, RouteType,
};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Routing protocol number that identifies skep's rules and routes; shown as `proto` in listings.
pub(super) const SKEP_PROTOCOL: RouteProtocol = RouteProtocol::Other(83);
/// Prefix length of a single IPv6 address.
const HOST_PREFIX_LENGTH: u8 = 128;
/// Without this lock, forwarded IPv6 packets ignore a route's MTU.
const LOCK_MTU: RouteMetricLock = RouteMetricLock::Mtu;

/// The parts of a route in the kernel that netd compares.
pub struct ObservedRoute {
    header: RouteHeader,
    /// The ID of the routing table. It may come from an attribute, since the message header has room only for IDs below
    /// 256.
    table: u32,
    destination: Option<IpAddr>,
    interface: String,
    gateway: Option<IpAddr>,
    mtu: Option<u32>,
}

/// Builds the request that adds or replaces the default route.
pub fn set_default_route_request(index: u32, gateway: IpAddr) -> NetlinkRequest {
    let mut message = default_route_via(gateway);
    message.attributes.push(RouteAttribute::Oif(index));
    encode_request(&RouteNetlinkMessage::NewRoute(message), CREATE | REPLACE)
}

/// Builds the request that adds or replaces a routing table's default route.
pub fn set_policy_route_request(route: &PolicyTableRoute, index: u32) -> NetlinkRequest {
    let mut message = policy_route_message(route);
    message.attributes.push(RouteAttribute::Oif(index));
    encode_request(&RouteNetlinkMessage::NewRoute(message), CREATE | REPLACE)
}

pub fn delete_policy_route_request(route: &PolicyTableRoute) -> NetlinkRequest {
    encode_request(&RouteNetlinkMessage::DelRoute(policy_route_message(route)), 0)
}

/// Builds the request that adds a local route to `::1` on a link.
pub fn add_loopback_route_request(index: u32) -> NetlinkRequest {
    let message = RouteMessageBuilder::<Ipv6Addr>::new_static()
        .destination_prefix(Ipv6Addr::LOCALHOST, HOST_PREFIX_LENGTH)
        .output_interface(index)
        .table_id(RT_TABLE_LOCAL.into())
        .protocol(SKEP_PROTOCOL)
        .kind(RouteType::Local)
        .build();
    // No `REPLACE`: each link has its own route, which must not replace another link's.
    encode_request(&RouteNetlinkMessage::NewRoute(message), CREATE)
}

/// Builds the request that adds or replaces a route with its own MTU.
pub fn set_mtu_route_request(index: u32, source: Option<IpAddr>, destination: IpNet, mtu: u32) -> NetlinkRequest {
    let mut message = link_route_message(index, destination);
    message.attributes.extend(source.map(|source| RouteAttribute::PrefSource(source.into())));
    message.attributes.push(RouteAttribute::Metrics(vec![RouteMetric::Mtu(mtu), RouteMetric::Lock(LOCK_MTU)]));
    encode_request(&RouteNetlinkMessage::NewRoute(message), CREATE | REPLACE)
}

pub fn delete_mtu_route_request(index: u32, destination: IpNet) -> NetlinkRequest {
    encode_request(&RouteNetlinkMessage::DelRoute(link_route_message(index, destination)), 0)
}

fn link_route_message(index: u32, destination: IpNet) -> RouteMessage {
    let length = destination.prefix_len();
    let mut message = match destination.addr() {
        IpAddr::V4(address) => {
            RouteMessageBuilder::<Ipv4Addr>::new_static().destination_prefix(address, length).build()
        }
        IpAddr::V6(address) => {
            RouteMessageBuilder::<Ipv6Addr>::new_static().destination_prefix(address, length).build()
        }
    };
    message.header.protocol = SKEP_PROTOCOL;
    message.attributes.push(RouteAttribute::Oif(index));
    message
}

pub fn dump_routes_request() -> NetlinkRequest {
    encode_request(&RouteNetlinkMessage::GetRoute(RouteMessage::default()), 0)
}

/// Parses the default routes and skep's own routes from a dump. `links` maps interface indices to names.
pub fn parse_route_dump(responses: &[NetlinkResponse], links: &BTreeMap<u32, &String>) -> Vec<ObservedRoute> {
    responses.iter().filter_map(|response| parse_route_message(response, links)).collect()
}

impl ObservedRoute {
    /// Returns the route if it is a default route of the main table and has a gateway.
    pub fn as_default_route(&self) -> Option<DefaultRoute> {
        let gateway = self.gateway?;
        let is_default = self.header.destination_prefix_length == 0 && self.header.table == RouteHeader::RT_TABLE_MAIN;
        is_default.then(|| DefaultRoute { interface: self.interface.clone(), gateway })
    }

    /// Returns the route if it belongs to one of skep's routing tables.
    pub fn as_policy_route(&self) -> Option<PolicyTableRoute> {
        let gateway = self.gateway?;
        let is_own = self.header.destination_prefix_length == 0 && self.header.protocol == SKEP_PROTOCOL;
        is_own.then(|| PolicyTableRoute { table: self.table, interface: self.interface.clone(), gateway })
    }

    /// Returns the link, destination and MTU of a route that skep has given one.
    pub fn as_mtu_route(&self) -> Option<((String, IpNet), u32)> {
        // The kernel's cache of path MTUs inherits the protocol.
        let mtu = self.mtu.filter(|_| !self.header.flags.contains(RouteFlags::Cloned))?;
        Some((
            (self.interface.clone(), IpNet::new(self.destination?, self.header.destination_prefix_length).ok()?),
            mtu,
        ))
    }

    /// Returns the link's name if this is skep's route to `::1`.
    pub fn ipv6_loopback_route_interface(&self) -> Option<String> {
        let is_own = self.header.table == RT_TABLE_LOCAL && self.header.protocol == SKEP_PROTOCOL;
        (is_own && self.destination == Some(Ipv6Addr::LOCALHOST.into())).then(|| self.interface.clone())
    }
}

fn default_route_via(gateway: IpAddr) -> RouteMessage {
    match gateway {
        IpAddr::V4(gateway) => RouteMessageBuilder::<Ipv4Addr>::new_static().gateway(gateway).build(),
        IpAddr::V6(gateway) => RouteMessageBuilder::<Ipv6Addr>::new_static().gateway(gateway).build(),
    }
}

fn policy_route_message(route: &PolicyTableRoute) -> RouteMessage {
    let mut message = default_route_via(route.gateway);
    message.header.table = RouteHeader::RT_TABLE_UNSPEC;
    message.header.protocol = SKEP_PROTOCOL;
    message.attributes.push(RouteAttribute::Table(route.table));
    message
}

fn parse_route_message(response: &NetlinkResponse, links: &BTreeMap<u32, &String>) -> Option<ObservedRoute> {
    let header = RouteHeader::parse(&response.body).ok()?;
    // A router may have a million other routes.
    if header.destination_prefix_length != 0 && header.protocol != SKEP_PROTOCOL {
        return None;
    }
    let context = (header.address_family, RouteLwEncapType::None);
    let mut table = header.table.into();
    let mut destination = None;
    let mut interface = None;
    let mut gateway = None;
    let mut mtu = None;
    for attribute in
        parse_attributes(response, &header, |attribute| RouteAttribute::parse_with_param(attribute, context))
    {
        match attribute {
            RouteAttribute::Metrics(metrics) => {
                mtu = metrics.iter().find_map(|metric| match metric {
                    RouteMetric::Mtu(mtu) => Some(*mtu),
                    _ => None,
                });
            }
            RouteAttribute::Table(id) => table = id,
            RouteAttribute::Destination(address) => destination = route_address_to_ip(&address),
            RouteAttribute::Oif(index) => interface = links.get(&index),
            RouteAttribute::Gateway(address) => gateway = route_address_to_ip(&address),
            _ => {}
        }
    }
    Some(ObservedRoute { header, table, destination, interface: (*interface?).clone(), gateway, mtu })
}

fn route_address_to_ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(ip) => Some((*ip).into()),
        RouteAddress::Inet6(ip) => Some((*ip).into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::rtnetlink_codec::simulate_dump_response;

    #[test]
    fn each_kind_of_route_is_read_back_as_that_kind_only() {
        let name = "mesh".to_owned();
        let links = BTreeMap::from([(5, &name)]);
        let read_back = |request| {
            let route = parse_route_dump(&[simulate_dump_response(request)], &links).remove(0);
            (route.as_default_route(), route.as_policy_route(), route.ipv6_loopback_route_interface())
        };
        for gateway in ["198.18.0.2", "fd00::2"] {
            let gateway = gateway.parse().unwrap();
            let default = DefaultRoute { interface: name.clone(), gateway };
            assert_eq!(read_back(set_default_route_request(5, gateway)), (Some(default), None, None));
            let route = PolicyTableRoute { table: 79_460_002, interface: name.clone(), gateway };
            assert_eq!(read_back(set_policy_route_request(&route, 5)), (None, Some(route), None));
        }
        assert_eq!(read_back(add_loopback_route_request(5)), (None, None, Some(name.clone())));
    }
}
