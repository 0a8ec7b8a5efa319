//! The loopback ranges.

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::net::{Ipv4Addr, Ipv6Addr};

pub(super) fn ipv4_loopback_range() -> IpNet {
    Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8).into()
}

/// Returns the IPv4 and IPv6 loopback ranges. The kernel itself blocks outside access to the IPv6 one.
pub(super) fn loopback_ranges() -> [IpNet; 2] {
    [ipv4_loopback_range(), Ipv6Net::new_assert(Ipv6Addr::LOCALHOST, 128).into()]
}
