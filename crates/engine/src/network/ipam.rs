//! IP address management: pure bookkeeping of pools, without kernel access.

use crate::config::AddressPool;
use ipnet::{IpNet, Ipv4Net};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Maximum number of addresses scanned for a free one. Scanning a whole IPv6 pool would never finish.
const SCAN_MAX: u128 = 1 << 20;

/// The address allocator of one subnet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AddressAllocator {
    net: IpNet,
    /// The part of the subnet `net` from which addresses are allocated.
    range: IpNet,
    used: BTreeSet<IpAddr>,
    /// The last allocated address. The next search starts after it, which delays the reuse of a released address. Other
    /// containers could still have that address's old MAC address in their ARP caches.
    last: Option<IpAddr>,
    last_high: Option<IpAddr>,
}

impl AddressAllocator {
    /// Creates a pool in which the `reserved` addresses (gateway, auxiliary) are never allocated.
    pub(crate) fn new(net: IpNet, range: Option<IpNet>, reserved: impl IntoIterator<Item = IpAddr>) -> Self {
        let mut used: BTreeSet<IpAddr> = reserved.into_iter().collect();
        // A two-address subnet has no network or broadcast address.
        if net.max_prefix_len() - net.prefix_len() > 1 {
            used.insert(net.network());
            if net.addr().is_ipv4() {
                used.insert(net.broadcast());
            }
        }
        Self { net, range: range.unwrap_or(net), used, last: None, last_high: None }
    }

    pub(crate) fn subnet(&self) -> IpNet {
        self.net
    }

    /// Allocates the next free address, or returns `None` if there is none.
    pub(crate) fn allocate(&mut self) -> Option<IpAddr> {
        self.last = Some(self.allocate_after(self.range, self.last)?);
        self.last
    }

    /// Like [`Self::allocate`], but prefers the upper half of the range.
    pub(crate) fn allocate_high(&mut self) -> Option<IpAddr> {
        let upper = self.range.subnets(self.range.prefix_len() + 1).ok().and_then(Iterator::last);
        self.last_high = upper.and_then(|upper| self.allocate_after(upper, self.last_high));
        self.last_high.or_else(|| self.allocate())
    }

    fn allocate_after(&mut self, range: IpNet, last: Option<IpAddr>) -> Option<IpAddr> {
        let first = address_to_number(range.network());
        let size = address_to_number(range.broadcast()).saturating_sub(first).saturating_add(1);
        let start = last.map_or(0, |last| address_to_number(last).saturating_sub(first).saturating_add(1));
        let mut candidates =
            (0..size.min(SCAN_MAX)).map(|step| number_to_address(first + (start + step) % size, self.net));
        candidates.find(|candidate| self.used.insert(*candidate))
    }

    /// Reserves a specific address. Returns `false` if it is in use or outside this subnet.
    pub(crate) fn reserve_address(&mut self, address: IpAddr) -> bool {
        self.net.contains(&address) && self.used.insert(address)
    }

    pub(crate) fn release(&mut self, address: IpAddr) {
        self.used.remove(&address);
    }
}

fn address_to_number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(v4) => u128::from(u32::from(v4)),
        IpAddr::V6(v6) => u128::from(v6),
    }
}

fn number_to_address(number: u128, like: IpNet) -> IpAddr {
    match like {
        // An address from an IPv4 pool always fits.
        IpNet::V4(_) => Ipv4Addr::from(u32::try_from(number).unwrap_or(u32::MAX)).into(),
        IpNet::V6(_) => Ipv6Addr::from(number).into(),
    }
}

/// Returns Docker's default pools: 172.18.0.0/16 to 172.31.0.0/16, then 192.168.0.0/16 split into /20s.
fn default_pools() -> Vec<AddressPool> {
    let large = (18..=31).map(|second| (Ipv4Addr::new(172, second, 0, 0), 16, 16));
    let small = (Ipv4Addr::new(192, 168, 0, 0), 16, 20);
    let pool = |(base, prefix, size)| Some(AddressPool { base: Ipv4Net::new(base, prefix).ok()?.into(), size });
    large.chain([small]).filter_map(pool).collect()
}

/// Maximum number of subnets examined in one pool.
const SUBNETS_MAX: usize = 1 << 16;

/// Returns the first IPv4 subnet of the pools that overlaps nothing in `taken`.
pub(crate) fn choose_ipv4_subnet(pools: &[AddressPool], taken: &[IpNet]) -> Option<IpNet> {
    let is_ipv4 = |pool: &&AddressPool| pool.base.addr().is_ipv4();
    if pools.iter().any(|pool| is_ipv4(&pool)) {
        return first_free_subnet(pools.iter().filter(is_ipv4), taken);
    }
    first_free_subnet(default_pools().iter(), taken)
}

/// Returns the first IPv6 subnet of the pools that overlaps nothing in `taken`. IPv6 has no default pools.
pub(crate) fn choose_ipv6_subnet(pools: &[AddressPool], taken: &[IpNet]) -> Option<IpNet> {
    first_free_subnet(pools.iter().filter(|pool| pool.base.addr().is_ipv6()), taken)
}

fn first_free_subnet<'a>(pools: impl Iterator<Item = &'a AddressPool>, taken: &[IpNet]) -> Option<IpNet> {
    let subnets = |pool: &AddressPool| pool.base.subnets(pool.size).into_iter().flatten().take(SUBNETS_MAX);
    pools.flat_map(subnets).find(|candidate| !taken.iter().any(|other| subnets_overlap(*candidate, *other)))
}

/// Whether two subnets share an address.
pub(crate) fn subnets_overlap(a: IpNet, b: IpNet) -> bool {
    a.contains(&b.network()) || b.contains(&a.network())
}

/// Returns a subnet's first host address, which Docker uses as the gateway.
pub(crate) fn default_gateway(net: IpNet) -> IpAddr {
    number_to_address(address_to_number(net.network()) + 1, net)
}

/// Parses the route destinations in `/proc/net/route`, skipping the default route.
pub(crate) fn parse_routes(text: &str) -> Vec<IpNet> {
    let parse = |line: &str| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let part = |index: usize| u32::from_str_radix(fields.get(index)?, 16).ok().map(u32::swap_bytes);
        let destination = part(1)?;
        let mask = part(7)?;
        let net = Ipv4Net::with_netmask(Ipv4Addr::from(destination), Ipv4Addr::from(mask)).ok()?;
        // A VPN covers the default route with two halves.
        (net.prefix_len() > 1).then_some(IpNet::V4(net))
    };
    text.lines().skip(1).filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn high_addresses_come_from_the_lower_half_only_when_the_upper_is_full() {
        let mut pool = AddressAllocator::new(net("10.0.0.0/29"), None, []);
        let given = [(); 4].map(|()| pool.allocate_high().unwrap().to_string());
        assert_eq!(given, ["10.0.0.4", "10.0.0.5", "10.0.0.6", "10.0.0.1"]);
    }

    #[test]
    fn addresses_are_given_in_turn_and_not_reused_at_once() {
        let mut pool = AddressAllocator::new(net("10.0.0.0/29"), None, [ip("10.0.0.1")]);
        assert_eq!(pool.allocate(), Some(ip("10.0.0.2")));
        assert_eq!(pool.allocate(), Some(ip("10.0.0.3")));
        pool.release(ip("10.0.0.2"));
        assert_eq!(pool.allocate(), Some(ip("10.0.0.4")));
        assert_eq!(pool.allocate(), Some(ip("10.0.0.5")));
        assert_eq!(pool.allocate(), Some(ip("10.0.0.6")));
        assert_eq!(pool.allocate(), Some(ip("10.0.0.2")));
        assert_eq!(pool.allocate(), None);
    }

    #[test]
    fn a_claimed_address_is_not_assigned_again() {
        let mut pool = AddressAllocator::new(net("10.0.0.0/24"), Some(net("10.0.0.128/25")), [ip("10.0.0.1")]);
        assert!(
            !pool.reserve_address(ip("10.0.0.1"))
                && !pool.reserve_address(ip("10.0.1.2"))
                && pool.reserve_address(ip("10.0.0.128"))
        );
        assert_eq!(pool.allocate(), Some(ip("10.0.0.129")));
    }

    #[test]
    fn subnets_are_chosen_around_what_exists() {
        let check = |taken: &[&str], expect: Option<&str>| {
            let taken: Vec<IpNet> = taken.iter().map(|text| net(text)).collect();
            assert_eq!(choose_ipv4_subnet(&[], &taken), expect.map(net), "{taken:?}");
        };
        check(&[], Some("172.18.0.0/16"));
        check(&["172.16.0.0/14"], Some("172.20.0.0/16"));
        check(&["172.16.0.0/12", "192.168.0.0/24"], Some("192.168.16.0/20"));
        check(&["0.0.0.0/0"], None);
    }

    #[test]
    fn subnets_come_from_the_owners_pools_alone() {
        let pool = |base: &str, size| AddressPool { base: net(base), size };
        let pools = [pool("10.200.0.0/23", 24), pool("10.9.0.0/16", 16), pool("fd00:7::/48", 64)];
        let mut taken = Vec::new();
        for expect in ["10.200.0.0/24", "10.200.1.0/24", "10.9.0.0/16"] {
            let chosen = choose_ipv4_subnet(&pools, &taken).unwrap();
            assert_eq!(chosen, net(expect));
            taken.push(chosen);
        }
        assert_eq!(choose_ipv4_subnet(&pools, &taken), None);
        assert_eq!(choose_ipv6_subnet(&pools, &[net("fd00:7::/64")]), Some(net("fd00:7:0:1::/64")));
        assert_eq!(choose_ipv6_subnet(&[], &[]), None);
        assert_eq!(choose_ipv4_subnet(&[pool("fd00:7::/48", 64)], &[]), Some(net("172.18.0.0/16")));
    }

    #[test]
    fn routes_of_the_host_are_read() {
        let text = "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\tMTU\tWindow\tIRTT\n\
                    eth0\t00000000\t0102A8C0\t0003\t0\t0\t0\t00000000\t0\t0\t0\n\
                    eth0\t0002A8C0\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\nbroken\n";
        assert_eq!(parse_routes(text), [net("192.168.2.0/24")]);
    }
}
