//! Finds the host's addresses at which clients and other nodes arrive.

use crate::socket_helpers::source_address_for;
use skep_model::network_state::bridge_names::is_docker_bridge_name;
use std::net::IpAddr;

#[derive(Debug, Clone)]
pub struct LinkAddress {
    pub link: String,
    pub index: u32,
    pub address: IpAddr,
}

/// Returns an address of each family, IPv4 first, of the link with the default route, or else of the first link.
pub fn uplink_addresses() -> Vec<LinkAddress> {
    let mut all = external_addresses();
    let routes = procfs::net::route().unwrap_or_default();
    let default = routes.into_iter().filter(|route| route.mask.is_unspecified()).min_by_key(|route| route.metrics);
    let link = default.map(|route| route.iface).or_else(|| Some(all.first()?.link.clone()));
    all.retain(|one| Some(&one.link) == link.as_ref());
    all.sort_by_key(|one| one.address.is_ipv6());
    all.dedup_by_key(|one| one.address.is_ipv6());
    all
}

/// Pairs each of `peers` that has a route with the address that faces it.
pub fn addresses_facing(peers: &[IpAddr]) -> Vec<(IpAddr, LinkAddress)> {
    let all = external_addresses();
    let mut pairs = Vec::new();
    for peer in peers {
        let source = source_address_for(*peer).ok();
        pairs.extend(all.iter().find(|one| Some(one.address) == source).map(|own| (*peer, own.clone())));
    }
    pairs
}

fn external_addresses() -> Vec<LinkAddress> {
    let mut all = Vec::new();
    for entry in nix::ifaddrs::getifaddrs().into_iter().flatten() {
        let link = entry.interface_name;
        let is_internal = link == "lo" || link.starts_with("skep-") || is_docker_bridge_name(&link);
        let Some(socket) = entry.address.filter(|_| !is_internal) else { continue };
        let address = match (socket.as_sockaddr_in(), socket.as_sockaddr_in6()) {
            (Some(v4), _) => IpAddr::V4(v4.ip()),
            (_, Some(v6)) if !v6.ip().is_unicast_link_local() => IpAddr::V6(v6.ip()),
            _ => continue,
        };
        if let Ok(index) = nix::net::if_::if_nametoindex(link.as_str()) {
            all.push(LinkAddress { link, index, address });
        }
    }
    all
}
