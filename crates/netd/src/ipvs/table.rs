//! The IPVS table as a value, and the difference between the desired and observed tables.

use crate::nft::expression::IpFamily;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

/// An IPVS virtual service, identified by the firewall mark of its packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct IpvsServiceId {
    pub mark: u32,
    pub family: IpFamily,
}

/// A destination of an IPVS service. Port 0 keeps the original destination port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct IpvsDestination {
    pub address: IpAddr,
    pub port: u16,
}

/// The scheduler and destinations of a virtual service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IpvsServiceConfig {
    /// Whether all connections from one client go to the same destination.
    pub by_source: bool,
    /// Destinations with their weights. Weight 0 accepts no new connections.
    pub destinations: BTreeMap<IpvsDestination, u32>,
}

/// All IPVS services of a namespace.
pub type IpvsServices = BTreeMap<IpvsServiceId, IpvsServiceConfig>;

/// Seconds after which an idle connection is forgotten.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionTimeouts {
    pub tcp_s: u32,
    /// Timeout of a TCP connection once it has started closing.
    pub tcp_end_s: u32,
    pub udp_s: u32,
}

impl ConnectionTimeouts {
    /// The default timeouts of conntrack.
    pub const CONNTRACK: Self = Self { tcp_s: 432_000, tcp_end_s: 120, udp_s: 120 };
    /// The default timeouts of IPVS.
    pub const IPVS: Self = Self { tcp_s: 900, tcp_end_s: 120, udp_s: 300 };

    /// Returns these timeouts with at least `seconds` for closing TCP connections.
    pub fn with_tcp_end_at_least(self, seconds: u32) -> Self {
        Self { tcp_end_s: self.tcp_end_s.max(seconds), ..self }
    }

    fn fieldwise_max(self, other: Self) -> Self {
        Self {
            tcp_s: self.tcp_s.max(other.tcp_s),
            tcp_end_s: self.tcp_end_s.max(other.tcp_end_s),
            udp_s: self.udp_s.max(other.udp_s),
        }
    }
}

/// The observed IPVS state of one namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedIpvs {
    pub services: IpvsServices,
    /// Services whose scheduler or flags were changed externally.
    pub altered: BTreeSet<IpvsServiceId>,
    pub timeouts: ConnectionTimeouts,
    /// The namespace's conntrack timeouts. IPVS's timeouts must be at least as long, because a connection breaks if
    /// IPVS forgets it while conntrack still tracks it.
    pub conntrack: ConnectionTimeouts,
}

impl Default for ObservedIpvs {
    fn default() -> Self {
        let services = IpvsServices::new();
        let altered = BTreeSet::new();
        Self { services, altered, timeouts: ConnectionTimeouts::IPVS, conntrack: ConnectionTimeouts::CONNTRACK }
    }
}

/// One change to the kernel's IPVS table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IpvsChange {
    SetTimeouts(ConnectionTimeouts),
    /// Creates an IPVS service. The flag is true to pick backends by client address, and false for round robin.
    NewService(IpvsServiceId, bool),
    SetService(IpvsServiceId, bool),
    DeleteService(IpvsServiceId),
    NewDestination(IpvsServiceId, IpvsDestination, u32),
    SetDestination(IpvsServiceId, IpvsDestination, u32),
    DeleteDestination(IpvsServiceId, IpvsDestination),
}

impl fmt::Display for IpvsChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SetTimeouts(timeouts) => write!(f, "timeouts are not {timeouts:?}"),
            Self::NewService(service, _) => write!(f, "service {:#x} is missing", service.mark),
            Self::SetService(service, _) => write!(f, "service {:#x} differs", service.mark),
            Self::DeleteService(service) => write!(f, "service {:#x} is not wanted", service.mark),
            Self::NewDestination(service, to, _) => write!(f, "{} of {:#x} is missing", to.address, service.mark),
            Self::SetDestination(service, to, weight) => {
                write!(f, "weight of {} of {:#x} is not {weight}", to.address, service.mark)
            }
            Self::DeleteDestination(service, to) => write!(f, "{} of {:#x} is not wanted", to.address, service.mark),
        }
    }
}

/// Returns the changes that turn the kernel's table into the desired one. Only services for which `is_ours` holds are
/// removed, since other software on the host may use IPVS too.
///
/// `half_closed_s` is the conntrack timeout for half-closed connections that is set together with these changes, or 0.
pub fn diff_ipvs_table(
    want: Option<&IpvsServices>,
    have: &ObservedIpvs,
    half_closed_s: u32,
    is_ours: impl Fn(&IpvsServiceId) -> bool,
) -> Vec<IpvsChange> {
    let mut changes = Vec::new();
    let nothing = IpvsServiceConfig::default();
    if want.is_some_and(|want| !want.is_empty()) {
        let timeouts = have.timeouts.fieldwise_max(have.conntrack).with_tcp_end_at_least(half_closed_s);
        changes.extend((timeouts != have.timeouts).then_some(IpvsChange::SetTimeouts(timeouts)));
    }
    for (service, wanted) in want.into_iter().flatten() {
        let present = have.services.get(service);
        if present.is_none() {
            changes.push(IpvsChange::NewService(*service, wanted.by_source));
        } else if have.altered.contains(service) || present.is_some_and(|have| have.by_source != wanted.by_source) {
            changes.push(IpvsChange::SetService(*service, wanted.by_source));
        }
        let wanted = &wanted.destinations;
        let present = &present.unwrap_or(&nothing).destinations;
        for (destination, weight) in wanted {
            match present.get(destination) {
                None => changes.push(IpvsChange::NewDestination(*service, *destination, *weight)),
                Some(other) if other != weight => {
                    changes.push(IpvsChange::SetDestination(*service, *destination, *weight))
                }
                Some(_) => {}
            }
        }
        let gone = present.keys().filter(|destination| !wanted.contains_key(*destination));
        changes.extend(gone.map(|destination| IpvsChange::DeleteDestination(*service, *destination)));
    }
    let is_wanted = |service: &IpvsServiceId| want.is_some_and(|want| want.contains_key(service));
    let gone = have.services.keys().filter(|service| is_ours(service) && !is_wanted(service));
    changes.extend(gone.map(|service| IpvsChange::DeleteService(*service)));
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVICE: IpvsServiceId = IpvsServiceId { mark: 0x100, family: IpFamily::V4 };

    fn to(address: &str) -> IpvsDestination {
        IpvsDestination { address: address.parse().unwrap(), port: 0 }
    }

    fn services(destinations: &[(&str, u32)]) -> IpvsServices {
        let destinations = destinations.iter().map(|(address, weight)| (to(address), *weight)).collect();
        BTreeMap::from([(SERVICE, IpvsServiceConfig { by_source: false, destinations })])
    }

    fn seen(services: &IpvsServices) -> ObservedIpvs {
        ObservedIpvs { services: services.clone(), timeouts: ConnectionTimeouts::CONNTRACK, ..ObservedIpvs::default() }
    }

    fn check(want: Option<&IpvsServices>, have: &ObservedIpvs, expect: &[IpvsChange]) {
        assert_eq!(diff_ipvs_table(want, have, 0, |service| service.mark == SERVICE.mark), expect);
    }

    #[test]
    fn differences_are_minimal_and_weights_change_in_place() {
        let base = services(&[("10.0.0.1", 1), ("10.0.0.2", 1)]);
        check(Some(&base), &seen(&base), &[]);
        check(None, &seen(&base), &[IpvsChange::DeleteService(SERVICE)]);
        check(
            Some(&services(&[("10.0.0.1", 0), ("10.0.0.3", 1)])),
            &seen(&base),
            &[
                IpvsChange::SetDestination(SERVICE, to("10.0.0.1"), 0),
                IpvsChange::NewDestination(SERVICE, to("10.0.0.3"), 1),
                IpvsChange::DeleteDestination(SERVICE, to("10.0.0.2")),
            ],
        );
    }

    #[test]
    fn what_others_balance_stays_and_what_others_alter_is_set_right() {
        let base = services(&[]);
        let mut have = seen(&base);
        have.services.insert(IpvsServiceId { mark: 7, family: IpFamily::V4 }, IpvsServiceConfig::default());
        check(Some(&base), &have, &[]);
        have.altered.insert(SERVICE);
        check(Some(&base), &have, &[IpvsChange::SetService(SERVICE, false)]);
        let by_source =
            BTreeMap::from([(SERVICE, IpvsServiceConfig { by_source: true, ..IpvsServiceConfig::default() })]);
        check(Some(&by_source), &seen(&base), &[IpvsChange::SetService(SERVICE, true)]);
    }

    #[test]
    fn timeouts_are_raised_to_those_of_connection_tracking_and_never_lowered() {
        let base = services(&[]);
        let mut have = ObservedIpvs { services: base.clone(), ..ObservedIpvs::default() };
        let expect = ConnectionTimeouts { tcp_s: 432_000, tcp_end_s: 120, udp_s: 300 };
        check(Some(&base), &have, &[IpvsChange::SetTimeouts(expect)]);
        let raised = IpvsChange::SetTimeouts(ConnectionTimeouts { tcp_end_s: 3600, ..expect });
        assert_eq!(diff_ipvs_table(Some(&base), &have, 3600, |_| true), [raised]);
        have.timeouts = ConnectionTimeouts { tcp_s: 1_000_000, ..expect };
        check(Some(&base), &have, &[]);
        check(None, &ObservedIpvs::default(), &[]);
    }
}
