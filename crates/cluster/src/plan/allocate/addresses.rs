//! Round-robin allocation of a network's addresses. A freed address is not reused immediately, because caches and
//! connections may still refer to its previous holder.

use crate::overlay_network::{IpFamily, is_overlay, network_ip_families};
use crate::store::{AddressOwner, Store};
use ipnet::IpNet;
use skep_model::network::{IpamConfig, NetworkSpec};
use skep_model::service::ClusterNetwork;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Returns a subnet of the network that overlaps `subnet`.
pub(crate) fn find_overlapping_subnet(spec: &NetworkSpec, subnet: &IpNet) -> Option<IpNet> {
    let mut own = spec.ipam.iter().filter_map(|config| config.subnet);
    own.find(|net| net.contains(subnet) || subnet.contains(net))
}

/// Whether `subnet` overlaps any subnet of the network.
pub(crate) fn overlaps_network_subnets(spec: &NetworkSpec, subnet: &IpNet) -> bool {
    find_overlapping_subnet(spec, subnet).is_some()
}

/// Returns the first host address of a subnet, used as the default gateway.
pub(crate) fn first_host_address(subnet: &IpNet) -> IpAddr {
    u128_to_address(address_to_u128(subnet.network()).saturating_add(1), IpFamily::from_address(subnet.addr()))
}

/// Number of free addresses at which a network counts as nearly full.
const FEW_ADDRESSES: u128 = 8;
/// Maximum number of addresses allocated from one range. The limit ensures that no two addresses of an IPv6 range have
/// the same last four bytes, by which load balancers identify a VIP.
const RANGE_MAX: u128 = u32::MAX as u128 - 1;

/// Whether any overlay network has so few free addresses that a node could be waiting for its load balancer address
/// there.
pub(crate) fn is_any_network_nearly_full(store: &Store) -> bool {
    store.networks().filter(|network| is_overlay(network)).any(|network| {
        network_ip_families(network).iter().any(|family| {
            let hosts: u128 = address_ranges(&network.spec, *family).map(|range| range.count()).sum();
            hosts > 0 && is_pool_exhausted(store, network, *family, hosts.saturating_sub(FEW_ADDRESSES))
        })
    })
}

/// Records `address` as the last one allocated in its family.
pub(crate) fn record_last_allocated_address(network: &mut ClusterNetwork, address: IpAddr) {
    match IpFamily::from_address(address) {
        IpFamily::V4 => network.last_address = Some(address),
        IpFamily::V6 => network.last_address_ipv6 = Some(address),
    }
}

/// Returns the next free address of a family after the last one allocated, with its subnet's prefix length.
///
/// # Errors
/// The network is full.
pub(crate) fn next_free_address(store: &Store, network: &ClusterNetwork, family: IpFamily) -> Result<IpNet, String> {
    let used = store.allocated_addresses(network.id.as_str());
    let is_free = |number: &u128| {
        let address = u128_to_address(*number, family);
        // The last four bytes are the load balancer's mark, and zero means no mark.
        let has_mark = family == IpFamily::V4 || !number.is_multiple_of(1 << 32);
        has_mark
            && !used.is_some_and(|used| used.contains_key(&address) || has_fwmark_collision(used, address))
            && !is_reserved_address(&network.spec, &address)
    };
    let ranges: Vec<AddressRange> = address_ranges(&network.spec, family).collect();
    let hosts: u128 = ranges.iter().map(AddressRange::count).sum();
    let full = || no_free_address_message(&network.spec, family, hosts);
    // Holders are never outside the ranges, so a full network needs no search.
    let gateways = network.spec.ipam.iter().filter(|config| is_gateway_in_host_range(config, family)).count() as u128;
    if is_pool_exhausted(store, network, family, hosts.saturating_sub(gateways)) {
        return Err(full());
    }
    let last = match family {
        IpFamily::V4 => network.last_address,
        IpFamily::V6 => network.last_address_ipv6,
    };
    let last = last.filter(|last| IpFamily::from_address(*last) == family).map_or(0, address_to_u128);
    // Search after the last allocated address first, then wrap around.
    let behind = ranges
        .iter()
        .filter(|range| range.high > last)
        .map(|range| AddressRange { low: range.low.max(last + 1), ..*range });
    let found = behind.chain(ranges.iter().copied()).find_map(|range| {
        let number = (range.low..=range.high).find(is_free)?;
        IpNet::new(u128_to_address(number, family), range.prefix).ok()
    });
    found.ok_or_else(full)
}

/// Checks that a requested static address is free, and returns it with its subnet's prefix length.
///
/// # Errors
/// The address is in use, reserved or outside the network's subnets.
pub(crate) fn validate_static_address(
    store: &Store,
    network: &ClusterNetwork,
    address: IpAddr,
) -> Result<IpNet, String> {
    let spec = &network.spec;
    let mut subnets = spec.ipam.iter().filter_map(|config| config.subnet);
    let Some(subnet) = subnets.find(|subnet| subnet.contains(&address)) else {
        let text = format!("no configured subnet contains IP address {address}");
        return Err(format!("invalid config for network {}: {text}", spec.name));
    };
    let is_edge = [subnet.network(), subnet.broadcast()].contains(&address);
    let used = store.allocated_addresses(network.id.as_str());
    let used = used.is_some_and(|used| used.contains_key(&address) || has_fwmark_collision(used, address));
    let free = !is_edge && !used && !is_reserved_address(spec, &address);
    free.then(|| IpNet::new(address, subnet.prefix_len()).ok()).flatten().ok_or_else(|| "Address already in use".into())
}

/// Whether an IPv6 address has the same last four bytes as an address in `used`. That would be a conflict even across
/// subnets, because load balancers use those bytes as a VIP's firewall mark.
fn has_fwmark_collision(used: &BTreeMap<IpAddr, AddressOwner>, address: IpAddr) -> bool {
    let mark = |address: &IpAddr| match address {
        IpAddr::V4(_) => None,
        IpAddr::V6(v6) => Some(v6.to_bits() as u32),
    };
    address.is_ipv6() && used.keys().any(|other| mark(other) == mark(&address))
}

/// Builds the "no free address" message. The family is mentioned only for IPv6.
fn no_free_address_message(spec: &NetworkSpec, family: IpFamily, hosts: u128) -> String {
    match family {
        IpFamily::V4 => format!("network {} has no free address ({hosts} of {hosts})", spec.name),
        IpFamily::V6 => {
            let subnets = spec.ipam.iter().filter_map(|config| config.subnet).filter(|net| net.addr().is_ipv6());
            let subnets: Vec<String> = subnets.map(|net| net.to_string()).collect();
            format!("network {} has no free IPv6 address in {} ({hosts} of {hosts})", spec.name, subnets.join(", "))
        }
    }
}

/// Whether the network's addresses of this family are all in use, given that it has `room` allocatable addresses.
fn is_pool_exhausted(store: &Store, network: &ClusterNetwork, family: IpFamily, room: u128) -> bool {
    let Some(used) = store.allocated_addresses(network.id.as_str()) else { return room == 0 };
    if (used.len() as u128) < room {
        return false;
    }
    let count = |used: &BTreeMap<IpAddr, AddressOwner>| {
        used.keys().filter(|address| IpFamily::from_address(**address) == family).count()
    };
    !network.spec.enable_ipv6 || count(used) as u128 >= room
}

/// Whether the gateway's address lies in the allocatable range.
fn is_gateway_in_host_range(config: &IpamConfig, family: IpFamily) -> bool {
    let Some(gateway) = config.gateway.filter(|gateway| IpFamily::from_address(*gateway) == family) else {
        return false;
    };
    allocatable_range(config, family).is_some_and(|range| (range.low..=range.high).contains(&address_to_u128(gateway)))
}

fn is_reserved_address(spec: &NetworkSpec, address: &IpAddr) -> bool {
    spec.ipam.iter().any(|config| {
        config.gateway.as_ref() == Some(address) || config.aux_addresses.values().any(|reserved| reserved == address)
    })
}

/// The allocatable addresses of one subnet, as integers.
#[derive(Debug, Clone, Copy)]
struct AddressRange {
    low: u128,
    high: u128,
    /// The subnet's prefix length.
    prefix: u8,
}

impl AddressRange {
    fn count(&self) -> u128 {
        self.high - self.low + 1
    }
}

fn address_ranges(spec: &NetworkSpec, family: IpFamily) -> impl Iterator<Item = AddressRange> + '_ {
    spec.ipam.iter().filter_map(move |config| allocatable_range(config, family))
}

fn allocatable_range(config: &IpamConfig, family: IpFamily) -> Option<AddressRange> {
    let subnet = config.subnet.filter(|subnet| IpFamily::from_address(subnet.addr()) == family)?;
    let last = address_to_u128(subnet.broadcast());
    let (mut low, mut high) = match family {
        IpFamily::V4 => (address_to_u128(subnet.network()).checked_add(1)?, last.checked_sub(1)?),
        // The first address is the subnet-router anycast address, and IPv6 has no broadcast.
        IpFamily::V6 => (address_to_u128(subnet.network()).checked_add(1)?, last),
    };
    if let Some(range) = config.ip_range.filter(|range| IpFamily::from_address(range.addr()) == family) {
        low = low.max(address_to_u128(range.network()));
        high = high.min(address_to_u128(range.broadcast()));
    }
    high = high.min(low.saturating_add(RANGE_MAX));
    (low <= high).then_some(AddressRange { low, high, prefix: subnet.prefix_len() })
}

fn address_to_u128(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(v4) => u128::from(u32::from(v4)),
        IpAddr::V6(v6) => u128::from(v6),
    }
}

fn u128_to_address(number: u128, family: IpFamily) -> IpAddr {
    match family {
        // Numbers from an IPv4 range always fit.
        IpFamily::V4 => Ipv4Addr::from(u32::try_from(number).unwrap_or(u32::MAX)).into(),
        IpFamily::V6 => Ipv6Addr::from(number).into(),
    }
}
