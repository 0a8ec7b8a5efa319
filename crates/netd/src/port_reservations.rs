//! Reserves published host ports by binding a socket to each. Another program then gets "address in use" instead of
//! silently losing its traffic to a container, and netd detects when another program bound the port first.

use crate::desired_state::DesiredState;
use crate::kernel::listening_sockets::has_listener_on_port;
use crate::nft::expression::IpFamily;
use crate::rules::first_address_in_family;
use crate::socket_helpers::{self, wildcard_address};
use crate::userland_proxy::UserlandProxy;
use skep_model::error::{Error, Result};
use skep_model::id::{EndpointId, ServiceId};
use skep_model::network::{PortAndProtocol, Protocol};
use skep_model::network_state::DesiredEndpoint;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use tokio::runtime::Handle;

/// Listen backlog of a published port that netd proxies in user space.
const RELAY_BACKLOG: i32 = 128;

/// A protocol, address and port on the host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort {
    pub protocol: Protocol,
    pub address: SocketAddr,
}

/// A protocol and port number, on all addresses.
pub type ProtocolAndPort = (Protocol, u16);

/// The owner of a host port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum PortOwner {
    Endpoint(EndpointId),
    /// The port is published by a container's endpoint, and netd proxies its traffic in user space to the given
    /// container address.
    Relay(EndpointId, SocketAddr),
    /// A published port in an IP family in which the container has no address. netd proxies it to the container's
    /// address in the other family, so that clients that resolve `localhost` to `::1` reach an IPv4-only container. The
    /// user did not ask for this, so it is skipped without an error if the port is in use.
    BestEffortRelay(EndpointId, SocketAddr),
    Ingress(ServiceId),
    /// A loopback port of the routing mesh on ::1, which netd proxies to this address on 127.0.0.1.
    IngressRelay(SocketAddr),
}

impl PortOwner {
    /// Returns the id of the container's network endpoint that publishes the port, if the port belongs to one.
    pub fn endpoint(&self) -> Option<&EndpointId> {
        match self {
            Self::Endpoint(id) | Self::Relay(id, _) | Self::BestEffortRelay(id, _) => Some(id),
            Self::Ingress(_) | Self::IngressRelay(_) => None,
        }
    }
}

/// The means by which a port is reserved.
#[derive(Debug)]
enum PortReservation {
    /// The port is only recorded in netd's own table and not bound, because netd cannot open a socket for its protocol.
    Name,
    Socket {
        _socket: OwnedFd,
    },
    Relay {
        _relay: UserlandProxy,
    },
}

/// The set of host ports that netd has reserved.
#[derive(Debug)]
pub struct ReservedPorts {
    held: BTreeMap<HostPort, (PortOwner, PortReservation)>,
    foreign: BTreeSet<ProtocolAndPort>,
    /// The runtime that the user-space proxies run on.
    runtime: Handle,
}

impl ReservedPorts {
    pub fn new(runtime: Handle) -> Self {
        Self { held: BTreeMap::new(), foreign: BTreeSet::new(), runtime }
    }

    /// Reserves all of the ports or none.
    ///
    /// # Errors
    /// `Conflict`, with Docker's message, if a port is in use.
    pub fn reserve_all_or_none(&mut self, wanted: &[(HostPort, PortOwner)]) -> Result<()> {
        let mut taken: Vec<HostPort> = Vec::new();
        for (port, holder) in wanted {
            match self.reserve_port(port, holder) {
                Ok(true) => taken.push(port.clone()),
                Ok(false) => {}
                Err(error) => {
                    for port in &taken {
                        self.held.remove(port);
                    }
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    /// Reserves the wanted ports and releases all others. Returns the ports that could not be reserved, with the
    /// reason.
    pub fn reconcile(&mut self, wanted: &[(HostPort, PortOwner)]) -> BTreeMap<HostPort, String> {
        self.held.retain(|port, (holder, _)| wanted.iter().any(|(other, owner)| other == port && owner == holder));
        let failed: BTreeMap<HostPort, String> = wanted
            .iter()
            .filter_map(|(port, holder)| {
                self.reserve_port(port, holder).err().map(|error| (port.clone(), error.message))
            })
            .collect();
        let numbers = failed.keys().map(|port| (port.protocol, port.address.port()));
        self.foreign = numbers.filter(|port| self.is_used_by_other_program(*port)).collect();
        failed
    }

    /// Returns the ports that could not be reserved because another program listens on them.
    pub fn ports_used_by_other_programs(&self) -> &BTreeSet<ProtocolAndPort> {
        &self.foreign
    }

    /// Returns those of the ports that `failed` to be reserved which another program or a container serves.
    pub fn taken_ports<'a>(&self, failed: impl Iterator<Item = &'a HostPort>) -> Vec<PortAndProtocol> {
        let mut taken = BTreeSet::new();
        for port in failed {
            if self.foreign.contains(&(port.protocol, port.address.port())) || self.conflicting_port(port).is_some() {
                taken.insert(PortAndProtocol { port: port.address.port(), protocol: port.protocol });
            }
        }
        taken.into_iter().collect()
    }

    /// Returns whether another program listens on the port. A failed bind does not prove that, because an outgoing
    /// connection may be using it as an ephemeral port.
    fn is_used_by_other_program(&self, (protocol, number): ProtocolAndPort) -> bool {
        [IpFamily::V4, IpFamily::V6].into_iter().any(|family| {
            let port = HostPort { protocol, address: SocketAddr::new(wildcard_address(family), number) };
            self.conflicting_port(&port).is_none() && has_listener_on_port(std::process::id(), protocol, family, number)
        })
    }

    pub fn release_ports_of_matching_owners(&mut self, gone: impl Fn(&PortOwner) -> bool) {
        self.held.retain(|_, (holder, _)| !gone(holder));
    }

    /// Returns the already reserved port that conflicts with `port`, if any.
    fn conflicting_port(&self, port: &HostPort) -> Option<(&HostPort, &PortOwner)> {
        let ip = port.address.ip();
        let overlaps = |other: &HostPort| {
            let theirs = other.address.ip();
            other.protocol == port.protocol
                && other.address.port() == port.address.port()
                && theirs.is_ipv4() == ip.is_ipv4()
                && (theirs == ip || theirs.is_unspecified() || ip.is_unspecified())
        };
        self.held.iter().find(|(other, _)| overlaps(other)).map(|(other, (holder, _))| (other, holder))
    }

    /// Reserves one port and returns whether it was newly reserved.
    fn reserve_port(&mut self, port: &HostPort, holder: &PortOwner) -> Result<bool> {
        match self.try_reserve_port(port, holder) {
            Err(error) if matches!(holder, PortOwner::BestEffortRelay(..)) => {
                tracing::debug!(%error, "cannot listen on all addresses of a published port");
                Ok(false)
            }
            taken => taken,
        }
    }

    fn try_reserve_port(&mut self, port: &HostPort, holder: &PortOwner) -> Result<bool> {
        match self.conflicting_port(port) {
            Some((other, owner)) if other == port && owner == holder => return Ok(false),
            Some(_) => {
                return Err(Error::conflict(format!("Bind for {} failed: port is already allocated", port.address)));
            }
            None => {}
        }
        // An ingress port without a backend must refuse connections, so its socket does not listen.
        let backlog = match holder {
            PortOwner::Endpoint(_) => Some(1),
            PortOwner::Relay(..) | PortOwner::BestEffortRelay(..) | PortOwner::IngressRelay(_) => Some(RELAY_BACKLOG),
            PortOwner::Ingress(_) => None,
        };
        let backlog = backlog.filter(|_| port.protocol == Protocol::Tcp);
        let hold = match (socket_helpers::bind_exclusive(port.protocol, port.address, backlog), holder) {
            (
                Ok(socket),
                PortOwner::Relay(_, target) | PortOwner::BestEffortRelay(_, target) | PortOwner::IngressRelay(target),
            ) => UserlandProxy::start(&self.runtime, port.protocol, socket, *target)
                .map(|relay| PortReservation::Relay { _relay: relay })
                .map_err(|error| bind_error(port, &error))?,
            (Ok(socket), _) => PortReservation::Socket { _socket: socket },
            (Err(error), _) if error.kind() == io::ErrorKind::Unsupported => PortReservation::Name,
            // The host has no ::1.
            (Err(error), PortOwner::IngressRelay(_)) if error.kind() == io::ErrorKind::AddrNotAvailable => {
                PortReservation::Name
            }
            (Err(error), _) => return Err(bind_error(port, &error)),
        };
        self.held.insert(port.clone(), (holder.clone(), hold));
        Ok(true)
    }
}

fn bind_error(port: &HostPort, error: &io::Error) -> Error {
    let family = if port.address.is_ipv4() { '4' } else { '6' };
    let reason = match error.kind() {
        io::ErrorKind::AddrInUse => "address already in use".to_owned(),
        io::ErrorKind::AddrNotAvailable => "cannot assign requested address".to_owned(),
        io::ErrorKind::PermissionDenied => "permission denied".to_owned(),
        _ => error.to_string(),
    };
    let protocol = port.protocol.as_str();
    let address = port.address;
    Error::conflict(format!("Bind for {address} failed: listen {protocol}{family} {address}: bind: {reason}"))
}

/// Returns the host ports of one endpoint. Traffic of an address family that the container lacks is proxied to its
/// address in the other family.
pub fn endpoint_host_ports(endpoint: &DesiredEndpoint) -> Vec<(HostPort, PortOwner)> {
    let other = |family| if family == IpFamily::V4 { IpFamily::V6 } else { IpFamily::V4 };
    let mut ports = Vec::new();
    for port in &endpoint.ports {
        for family in [IpFamily::V4, IpFamily::V6] {
            let ip = port.host_ip.unwrap_or_else(|| wildcard_address(family));
            let own = first_address_in_family(&endpoint.addresses, family);
            let Some(container) = own.or_else(|| first_address_in_family(&endpoint.addresses, other(family))) else {
                continue;
            };
            if IpFamily::from_address(ip) != family {
                continue;
            }
            let id = endpoint.id.clone();
            let target = SocketAddr::new(container, port.container_port);
            let holder = match (own, port.host_ip) {
                // IPv6 ports are always proxied, because NAT rules cannot always handle this host's own connections to
                // `::1`.
                (Some(_), _) if !port.relayed && family == IpFamily::V4 => PortOwner::Endpoint(id),
                (None, None) => PortOwner::BestEffortRelay(id, target),
                _ => PortOwner::Relay(id, target),
            };
            let address = SocketAddr::new(ip, port.host_port);
            ports.push((HostPort { protocol: port.protocol, address }, holder));
            // A task's port in host mode is open on both loopback addresses, like one of the routing mesh.
            if endpoint.service.is_some() && ip == Ipv4Addr::LOCALHOST {
                let address = SocketAddr::from((Ipv6Addr::LOCALHOST, port.host_port));
                let holder = PortOwner::BestEffortRelay(endpoint.id.clone(), target);
                ports.push((HostPort { protocol: port.protocol, address }, holder));
            }
        }
    }
    ports
}

/// Returns all host ports that the desired state needs.
pub fn desired_host_ports(desired: &DesiredState, has_ipv6: bool) -> Vec<(HostPort, PortOwner)> {
    let families = if has_ipv6 { &[IpFamily::V4, IpFamily::V6][..] } else { &[IpFamily::V4] };
    let mut ports: Vec<_> = desired.local.endpoints.iter().flat_map(endpoint_host_ports).collect();
    for port in &desired.cluster.ingress {
        let localhost = SocketAddr::from((Ipv4Addr::LOCALHOST, port.published_port));
        for family in families {
            let (ip, owner) = match (port.is_loopback, family) {
                (false, _) => (wildcard_address(*family), PortOwner::Ingress(port.service.clone())),
                (true, IpFamily::V4) => (localhost.ip(), PortOwner::Ingress(port.service.clone())),
                (true, IpFamily::V6) => (Ipv6Addr::LOCALHOST.into(), PortOwner::IngressRelay(localhost)),
            };
            ports
                .push((HostPort { protocol: port.protocol, address: SocketAddr::new(ip, port.published_port) }, owner));
        }
    }
    ports
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::id::{ContainerId, NetworkId};
    use skep_model::network_state::DesiredPortForward;

    fn port(text: &str) -> HostPort {
        HostPort { protocol: Protocol::Tcp, address: text.parse().unwrap() }
    }

    fn holder(name: &str) -> PortOwner {
        PortOwner::Endpoint(EndpointId(name.into()))
    }

    #[test]
    fn each_family_leads_to_the_address_that_there_is() {
        let check = |host_ip: Option<&str>, addresses: &[&str], expect: &[(&str, PortOwner)]| {
            let port = DesiredPortForward {
                host_ip: host_ip.map(|ip| ip.parse().unwrap()),
                host_port: 8080,
                container_port: 80,
                protocol: Protocol::Tcp,
                relayed: false,
            };
            let endpoint = DesiredEndpoint {
                id: EndpointId("e".into()),
                network: NetworkId("n".into()),
                container: ContainerId("c".into()),
                netns: "/ns".into(),
                netns_start_ticks: 0,
                interface: "eth0".into(),
                addresses: addresses.iter().map(|address| address.parse().unwrap()).collect(),
                mac: [2, 0, 0, 0, 0, 1],
                default_route: true,
                dns_names: Vec::new(),
                ports: vec![port],
                service: None,
                sysctls: BTreeMap::new(),
            };
            let expect: Vec<_> = expect.iter().map(|(address, holder)| (self::port(address), holder.clone())).collect();
            assert_eq!(endpoint_host_ports(&endpoint), expect, "{host_ip:?} {addresses:?}");
        };
        let own = PortOwner::Endpoint(EndpointId("e".into()));
        let id = EndpointId("e".into());
        let target = "10.1.0.2:80".parse().unwrap();
        let to_ipv6 = PortOwner::Relay(id.clone(), "[fd00::2]:80".parse().unwrap());
        check(None, &["10.1.0.2/16", "fd00::2/64"], &[("0.0.0.0:8080", own.clone()), ("[::]:8080", to_ipv6)]);
        let relay = PortOwner::BestEffortRelay(id.clone(), target);
        check(None, &["10.1.0.2/16"], &[("0.0.0.0:8080", own.clone()), ("[::]:8080", relay)]);
        check(Some("127.0.0.1"), &["10.1.0.2/16"], &[("127.0.0.1:8080", own)]);
        check(Some("::1"), &["10.1.0.2/16"], &[("[::1]:8080", PortOwner::Relay(id, target))]);
    }

    #[tokio::test]
    async fn a_best_effort_relay_is_skipped_if_another_program_has_its_port() {
        let program = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let taken = port(&program.local_addr().unwrap().to_string());
        let relay = PortOwner::BestEffortRelay(EndpointId("e".into()), "127.0.0.1:1".parse().unwrap());
        let mut ports = ReservedPorts::new(Handle::current());
        ports.reserve_all_or_none(&[(taken.clone(), relay.clone())]).unwrap();
        assert!(ports.held.is_empty() && ports.reconcile(&[(taken, relay)]).is_empty());
    }

    #[tokio::test]
    async fn a_port_is_foreign_while_another_program_serves_it() {
        let program = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let number = program.local_addr().unwrap().port();
        let wanted = [(port(&format!("0.0.0.0:{number}")), PortOwner::Ingress(ServiceId("s".into())))];
        let mut ports = ReservedPorts::new(Handle::current());
        assert_eq!(ports.reconcile(&wanted).len(), 1);
        assert_eq!(*ports.ports_used_by_other_programs(), [(Protocol::Tcp, number)].into());
        // Only the client end of a connection remains, and it is not a listener.
        let client = std::net::TcpStream::connect(program.local_addr().unwrap()).unwrap();
        let _partner = program.accept().unwrap();
        drop(program);
        let chance = client.local_addr().unwrap().port();
        let wanted = [(port(&format!("0.0.0.0:{chance}")), PortOwner::Ingress(ServiceId("s".into())))];
        assert_eq!(ports.reconcile(&wanted).len(), 1);
        assert!(ports.ports_used_by_other_programs().is_empty());
    }

    #[tokio::test]
    async fn ports_conflict_with_ours_and_with_other_programs() {
        let foreign = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let taken = foreign.local_addr().unwrap();
        let mut ports = ReservedPorts::new(Handle::current());
        let error = ports.reserve_all_or_none(&[(port(&taken.to_string()), holder("a"))]).unwrap_err();
        assert_eq!(
            error.message,
            format!("Bind for {taken} failed: listen tcp4 {taken}: bind: address already in use")
        );
        drop(foreign);

        ports.reserve_all_or_none(&[(port(&taken.to_string()), holder("a"))]).unwrap();
        ports.reserve_all_or_none(&[(port(&taken.to_string()), holder("a"))]).unwrap();
        let any = format!("0.0.0.0:{}", taken.port());
        let error = ports.reserve_all_or_none(&[(port(&any), holder("b"))]).unwrap_err();
        assert_eq!(error.message, format!("Bind for {any} failed: port is already allocated"));
        assert!(std::net::TcpListener::bind(taken).is_err());
        ports.release_ports_of_matching_owners(|owner| *owner == holder("a"));
        assert!(std::net::TcpListener::bind(taken).is_ok());
    }
}
