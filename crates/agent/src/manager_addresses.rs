//! Picks the manager to connect to: any that has not failed, otherwise the one that failed longest ago. A dead address
//! costs a timeout, so it is tried only once per round.

use rand::Rng;
use rand::seq::IteratorRandom;
use skep_model::node_link::is_public_address;
use skep_proto::dispatcher::Manager;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The known manager addresses. Each address that has failed carries a sequence number, so that the one that failed
/// longest ago can be found. Once filled, the list never becomes empty.
#[derive(Debug, Clone, Default)]
pub(crate) struct ManagerAddresses(BTreeMap<String, Option<u64>>);

impl ManagerAddresses {
    pub(crate) fn new(addresses: impl IntoIterator<Item = String>) -> Self {
        Self(addresses.into_iter().map(|address| (address, None)).collect())
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        self.0.keys().cloned().collect()
    }

    /// Adds a manager address, and returns whether it was unknown before.
    pub(crate) fn add(&mut self, address: &str) -> bool {
        self.0.insert(address.to_owned(), None).is_none()
    }

    /// Replaces the list with the one sent by the managers, keeping the failure records of addresses that remain.
    pub(crate) fn replace_all(&mut self, listed: &[Manager], in_use: &str) {
        let addresses = listed.iter().map(|manager| &manager.address).filter(|address| !address.is_empty());
        let mut next: BTreeMap<_, _> =
            addresses.map(|address| (address.clone(), self.0.get(address).copied().flatten())).collect();
        if !next.is_empty() {
            // Managers that advertise only IPv4, or their addresses behind NAT, may be reachable only at those by which
            // this node has joined.
            let kind =
                |text: &String| text.parse().ok().map(|it: SocketAddr| (it.is_ipv6(), is_public_address(it.ip())));
            let advertised: Vec<_> = next.keys().map(kind).collect();
            self.0.retain(|address, failure| {
                let is_far = kind(address).is_some_and(|(is_ipv6, is_public)| is_ipv6 || is_public);
                let is_remote = address.parse().is_ok_and(|it: SocketAddr| !it.ip().is_loopback());
                let may_be_needed = is_far && !advertised.contains(&kind(address));
                (is_remote && address == in_use) || (may_be_needed && (failure.is_none() || listed.len() > 1))
            });
            next.append(&mut self.0);
            self.0 = next;
        }
    }

    pub(crate) fn record_connection_result(&mut self, address: &str, good: bool) {
        let serial = self.0.values().flatten().max().map_or(0, |last| last + 1);
        if let Some(failure) = self.0.get_mut(address) {
            *failure = (!good).then_some(serial);
        }
    }

    /// Picks the manager address to try next: one that has not failed, or else the one that failed longest ago. Ties
    /// are broken randomly to spread nodes across managers.
    pub(crate) fn pick_next(&self, random: &mut impl Rng) -> Option<String> {
        let oldest = self.0.values().min()?;
        self.0.iter().filter(|(_, failure)| *failure == oldest).choose(random).map(|(address, _)| address.clone())
    }
}

/// Returns the IP address of `HOST:PORT`, if that is found quickly.
pub(crate) async fn resolve_ip(address: &str) -> Option<IpAddr> {
    let found = tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host(address)).await;
    let found = found.unwrap_or_else(|elapsed| Err(elapsed.into()));
    let mut found =
        found.inspect_err(|error| tracing::debug!(address, %error, "cannot resolve a manager's name")).ok()?;
    found.next().map(|address| address.ip())
}

/// Returns the address at which this node's swarm agent connects to the manager on the same node, which listens on
/// `listen`.
pub fn local_manager_address(listen: SocketAddr) -> SocketAddr {
    let ip = match listen.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(ip) if ip.is_unspecified() => IpAddr::V6(Ipv6Addr::LOCALHOST),
        ip => ip,
    };
    SocketAddr::new(ip, listen.port())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    fn manager(address: &str) -> Manager {
        Manager { node_id: "n".into(), address: address.into(), weight: 1 }
    }

    #[test]
    fn all_managers_are_tried_before_one_is_tried_again() {
        let mut managers = ManagerAddresses::new(["a", "b", "c"].map(str::to_owned));
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..10 {
            let mut round = [(); 3].map(|()| {
                let address = managers.pick_next(&mut random).unwrap();
                managers.record_connection_result(&address, false);
                address
            });
            round.sort();
            assert_eq!(round, ["a", "b", "c"]);
        }
        managers.record_connection_result("b", true);
        assert_eq!(managers.pick_next(&mut random).unwrap(), "b");
    }

    #[test]
    fn the_list_of_the_managers_wins_unless_empty() {
        let mut managers = ManagerAddresses::new(["a".to_owned()]);
        managers.replace_all(&[], "");
        assert_eq!(managers.addresses(), ["a"]);
        managers.replace_all(&[manager("b"), manager("c"), manager("")], "");
        assert_eq!(managers.addresses(), ["b", "c"]);
    }

    #[test]
    fn no_manager_no_choice() {
        assert_eq!(ManagerAddresses::default().pick_next(&mut StdRng::seed_from_u64(1)), None);
    }

    #[test]
    fn a_working_ipv6_address_is_kept_among_managers_that_advertise_none() {
        let mut managers = ManagerAddresses::new(["[fd00::1]:2377".to_owned()]);
        managers.replace_all(&[manager("10.0.0.1:2377")], "");
        assert_eq!(managers.addresses(), ["10.0.0.1:2377", "[fd00::1]:2377"]);
    }

    #[test]
    fn the_address_of_a_nat_is_kept_while_the_session_uses_it() {
        let mut managers = ManagerAddresses::new(["10.9.0.1:2377".to_owned()]);
        for (in_use, count) in [("10.9.0.1:2377", 2), ("172.31.0.1:2377", 1)] {
            managers.replace_all(&[manager("172.31.0.1:2377")], in_use);
            assert_eq!(managers.addresses().len(), count);
        }
    }

    #[test]
    fn the_agent_reaches_its_own_manager() {
        let check = |listen: &str, expect: &str| {
            assert_eq!(local_manager_address(listen.parse().unwrap()).to_string(), expect);
        };
        check("0.0.0.0:2377", "127.0.0.1:2377");
        check("[::]:2377", "[::1]:2377");
        check("10.0.0.1:2377", "10.0.0.1:2377");
    }
}
