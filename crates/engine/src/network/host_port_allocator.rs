//! Allocates host ports for published container ports.

use skep_model::container::ContainerInfo;
use skep_model::id::ContainerId;
use skep_model::network::{PortAndProtocol, PortBinding, Protocol};
use skep_model::stored::UnknownFields;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The range from which host ports are chosen when none is specified.
const EPHEMERAL: std::ops::RangeInclusive<u16> = 32768..=60999;

/// The allocated host bindings, by container port.
pub(crate) type PortBindings = BTreeMap<PortAndProtocol, Vec<PortBinding>>;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct PortReservation {
    port: u16,
    protocol: Protocol,
    /// The host address; `None` means all addresses.
    address: Option<IpAddr>,
    container: ContainerId,
}

/// Tracks which container holds each host port.
#[derive(Debug, Default)]
pub(crate) struct HostPortTable {
    held: BTreeSet<PortReservation>,
    last_ephemeral: u16,
}

/// The error for a host port in use, such as `Bind for 0.0.0.0:8080 failed: port is already allocated`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PortInUseError(pub(crate) String);

impl HostPortTable {
    /// Reserves all host ports that a container publishes; if any is taken, none is reserved. `usual` is the default
    /// host address for bindings without one. The callback `is_free` checks that no other host process uses a port.
    pub(crate) fn reserve_container_ports(
        &mut self,
        info: &ContainerInfo,
        usual: Option<IpAddr>,
        is_free: &dyn Fn(u16, Protocol) -> bool,
    ) -> Result<PortBindings, PortInUseError> {
        let mut bound = requested_bindings(info);
        let mut all: Vec<_> =
            bound.iter_mut().flat_map(|(key, list)| list.iter_mut().map(move |one| (*key, one))).collect();
        // A free choice must not take a port that a later binding names.
        all.sort_by_key(|(_, binding)| (binding.host_port == 0, binding.host_port_end != 0));
        for (key, binding) in all {
            binding.host_ip = binding.host_ip.or(usual);
            let host_port =
                self.reserve_binding(&info.id, key, binding, is_free).inspect_err(|_| self.release(&info.id))?;
            *binding =
                PortBinding { host_ip: binding.host_ip, host_port, host_port_end: 0, unknown: UnknownFields::NONE };
        }
        Ok(bound)
    }

    /// Reserves again the host ports of a container that is still running when the daemon starts.
    pub(crate) fn restore_reservations(&mut self, container: &ContainerId, bound: &PortBindings) {
        for (key, bindings) in bound {
            for binding in bindings {
                self.insert_reservation(container, binding.host_port, key.protocol, binding.host_ip);
            }
        }
    }

    pub(crate) fn release(&mut self, container: &ContainerId) {
        self.held.retain(|holding| holding.container != *container);
    }

    fn reserve_binding(
        &mut self,
        container: &ContainerId,
        key: PortAndProtocol,
        binding: &PortBinding,
        is_free: &dyn Fn(u16, Protocol) -> bool,
    ) -> Result<u16, PortInUseError> {
        let free = |table: &Self, port: u16| !table.is_reserved(port, key.protocol, binding.host_ip);
        let chosen = match (binding.host_port, binding.host_port_end) {
            (0, _) => self.next_ephemeral_port(|table, port| free(table, port) && is_free(port, key.protocol)),
            (port, 0) => Some(port).filter(|&port| free(self, port)),
            (first, last) => (first..=last).find(|&port| free(self, port)),
        };
        let port = chosen.ok_or_else(|| {
            let address = binding.host_ip.map_or_else(|| "0.0.0.0".to_owned(), |address| address.to_string());
            PortInUseError(format!("Bind for {address}:{} failed: port is already allocated", binding.host_port))
        })?;
        self.insert_reservation(container, port, key.protocol, binding.host_ip);
        Ok(port)
    }

    fn next_ephemeral_port(&mut self, fits: impl Fn(&Self, u16) -> bool) -> Option<u16> {
        let behind = self.last_ephemeral.saturating_add(1).max(*EPHEMERAL.start());
        let found = (behind..=*EPHEMERAL.end()).chain(*EPHEMERAL.start()..behind).find(|&port| fits(self, port))?;
        self.last_ephemeral = found;
        Some(found)
    }

    fn is_reserved(&self, port: u16, protocol: Protocol, address: Option<IpAddr>) -> bool {
        self.held.iter().any(|holding| {
            let meets = holding.address.is_none() || address.is_none() || holding.address == address;
            holding.port == port && holding.protocol == protocol && meets
        })
    }

    fn insert_reservation(&mut self, container: &ContainerId, port: u16, protocol: Protocol, address: Option<IpAddr>) {
        self.held.insert(PortReservation { port, protocol, address, container: container.clone() });
    }
}

/// Returns the requested bindings by container port. `-P` adds one for each exposed port that has none.
fn requested_bindings(info: &ContainerInfo) -> PortBindings {
    let mut wanted = info.host.port_bindings.clone();
    for bindings in wanted.values_mut() {
        if bindings.is_empty() {
            bindings.push(PortBinding::default());
        }
    }
    if info.host.publish_all_ports {
        for key in &info.config.exposed_ports {
            wanted.entry(*key).or_insert_with(|| vec![PortBinding::default()]);
        }
    }
    wanted
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::container::{ContainerConfig, HostConfig};

    fn container(id: &str, bindings: &[(&str, Option<&str>, u16, u16)]) -> ContainerInfo {
        let mut host = HostConfig::default();
        for (key, address, host_port, host_port_end) in bindings {
            let binding = PortBinding {
                host_ip: address.map(|address| address.parse().unwrap()),
                host_port: *host_port,
                host_port_end: *host_port_end,
                unknown: Default::default(),
            };
            host.port_bindings.entry(key.parse().unwrap()).or_default().push(binding);
        }
        ContainerInfo { id: id.into(), host, ..Default::default() }
    }

    fn ports(bound: &PortBindings) -> Vec<u16> {
        bound.values().flatten().map(|binding| binding.host_port).collect()
    }

    #[test]
    fn a_port_is_held_by_one_container() {
        let mut table = HostPortTable::default();
        let free = |_: u16, _: Protocol| true;
        table.reserve_container_ports(&container("a", &[("80/tcp", None, 8080, 0)]), None, &free).unwrap();
        let error = table.reserve_container_ports(
            &container("b", &[("81/tcp", None, 8081, 0), ("80/tcp", None, 8080, 0)]),
            None,
            &free,
        );
        assert_eq!(error.unwrap_err().0, "Bind for 0.0.0.0:8080 failed: port is already allocated");
        // The failed reservation holds no ports.
        table.reserve_container_ports(&container("c", &[("81/tcp", None, 8081, 0)]), None, &free).unwrap();
        table.reserve_container_ports(&container("d", &[("80/udp", None, 8080, 0)]), None, &free).unwrap();
        table.release(&"a".into());
        table.reserve_container_ports(&container("e", &[("80/tcp", Some("127.0.0.1"), 8080, 0)]), None, &free).unwrap();
        table.reserve_container_ports(&container("f", &[("80/tcp", Some("127.0.0.2"), 8080, 0)]), None, &free).unwrap();
        assert!(table.reserve_container_ports(&container("g", &[("80/tcp", None, 8080, 0)]), None, &free).is_err());
        let local: Option<IpAddr> = "127.0.0.3".parse().ok();
        let bound = table.reserve_container_ports(&container("h", &[("80/tcp", None, 8080, 0)]), local, &free).unwrap();
        assert_eq!(bound.into_values().next().unwrap()[0].host_ip, local);
    }

    #[test]
    fn fixed_ports_are_reserved_first() {
        let all = container("a", &[("80/tcp", None, 0, 0), ("81/tcp", None, 32768, 32769), ("82/tcp", None, 32768, 0)]);
        let bound = HostPortTable::default().reserve_container_ports(&all, None, &|_, _| true).unwrap();
        assert_eq!(ports(&bound), [32770, 32769, 32768]);
    }

    #[test]
    fn ranges_and_free_choice_find_the_next_port() {
        let mut table = HostPortTable::default();
        let free = |port: u16, _: Protocol| port != 32768;
        let range = |id| container(id, &[("80/tcp", None, 9000, 9001)]);
        assert_eq!(ports(&table.reserve_container_ports(&range("a"), None, &free).unwrap()), [9000]);
        assert_eq!(ports(&table.reserve_container_ports(&range("b"), None, &free).unwrap()), [9001]);
        assert!(table.reserve_container_ports(&range("c"), None, &free).is_err());
        let mut all = container("d", &[]);
        all.host.publish_all_ports = true;
        all.config = ContainerConfig { exposed_ports: ["80/tcp".parse().unwrap()].into(), ..Default::default() };
        assert_eq!(ports(&table.reserve_container_ports(&all, None, &free).unwrap()), [32769]);
    }
}
