//! Serves IPv6 clients of the routing mesh for tasks that listen on IPv4 only.
//!
//! netd listens on a free port of the task's IPv6 address and relays to its IPv4 address. That port takes the place of
//! the target port in the IPv6 rules, so the load balancers and other nodes need not know about the relay.

use crate::desired_state::{DesiredState, Ipv6RelayPort};
use crate::kernel::listening_sockets::has_listener_in_current_namespace;
use crate::kernel::netns::ContainerNamespace;
use crate::nft::expression::IpFamily;
use crate::rules::first_address_in_family;
use crate::socket_helpers::bind_exclusive;
use crate::userland_proxy::UserlandProxy;
use nix::sys::socket::{SockaddrIn6, getsockname};
use skep_model::id::ContainerId;
use skep_model::network::Protocol;
use skep_model::network_state::{DesiredIngressPort, IngressBackend};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use tokio::runtime::Handle;

const BACKLOG: i32 = 1024;

enum TaskIpv6Reachability {
    /// The task listens on IPv6 itself.
    Direct,
    Relayed {
        port: u16,
        _proxy: UserlandProxy,
    },
}

/// The user-space proxies that forward IPv6 clients to those of this node's tasks that listen on IPv4 only.
pub(crate) struct Ipv6Relays {
    runtime: Handle,
    /// How IPv6 clients reach each container port that is published. A port has no entry while the container does not
    /// listen on it.
    access: BTreeMap<(ContainerId, Protocol, u16), TaskIpv6Reachability>,
}

impl Ipv6Relays {
    pub(crate) fn new(runtime: Handle) -> Self {
        Self { runtime, access: BTreeMap::new() }
    }

    /// Starts an IPv6-to-IPv4 proxy for each local task in `backends` that listens only on IPv4 for the published
    /// `port`, unless it has one.
    pub(crate) fn start_missing_relays(
        &mut self,
        desired: &DesiredState,
        port: &DesiredIngressPort,
        backends: &[IngressBackend],
    ) {
        for backend in backends {
            let IngressBackend::Local { container, target_port, .. } = backend else { continue };
            let key = (container.clone(), port.protocol, port.published_port);
            if self.access.contains_key(&key) {
                continue;
            }
            match self.make_backend_reachable_over_ipv6(
                desired,
                container,
                port,
                target_port.unwrap_or(port.target_port),
            ) {
                Ok(access) => self.access.extend(access.map(|access| (key, access))),
                Err(error) => {
                    tracing::warn!(%container, %error, "cannot relay IPv6 clients to a task that listens on IPv4")
                }
            }
        }
    }

    /// Stops the relays of containers that were disconnected.
    pub(crate) fn stop_unused_relays(&mut self, desired: &DesiredState) {
        self.access.retain(|(container, ..), _| desired.gateway_bridge_endpoint(container).is_some());
    }

    pub(crate) fn ports(&self) -> Vec<Ipv6RelayPort> {
        let mut ports = Vec::new();
        for ((container, protocol, published_port), access) in &self.access {
            if let TaskIpv6Reachability::Relayed { port, .. } = access {
                let container = container.clone();
                ports.push(Ipv6RelayPort {
                    container,
                    protocol: *protocol,
                    published_port: *published_port,
                    relay_port: *port,
                });
            }
        }
        ports
    }

    fn make_backend_reachable_over_ipv6(
        &self,
        desired: &DesiredState,
        container: &ContainerId,
        port: &DesiredIngressPort,
        target_port: u16,
    ) -> io::Result<Option<TaskIpv6Reachability>> {
        let Some(endpoint) = desired.gateway_bridge_endpoint(container) else { return Ok(None) };
        let addresses = [IpFamily::V4, IpFamily::V6].map(|family| first_address_in_family(&endpoint.addresses, family));
        let [Some(ipv4), Some(ipv6)] = addresses else { return Ok(None) };
        let Some(namespace) = ContainerNamespace::of(endpoint).open()? else { return Ok(None) };
        let protocol = port.protocol;
        let listens = |family| {
            namespace.run_inside_netns(|| Ok(has_listener_in_current_namespace(protocol, family, target_port)))
        };
        if listens(IpFamily::V6)? {
            return Ok(Some(TaskIpv6Reachability::Direct));
        }
        if !listens(IpFamily::V4)? {
            return Ok(None);
        }
        // A restarted netd prefers the previous port, so that the rules stay valid.
        let previous = desired.ipv6_relay_port(container, port).unwrap_or(0);
        let bind = |port| {
            bind_exclusive(protocol, SocketAddr::new(ipv6, port), (protocol == Protocol::Tcp).then_some(BACKLOG))
        };
        let socket = namespace.run_inside_netns(|| bind(previous).or_else(|_in_use| bind(0)))?;
        let port = getsockname::<SockaddrIn6>(socket.as_raw_fd())?.port();
        let proxy = UserlandProxy::start(&self.runtime, protocol, socket, SocketAddr::new(ipv4, target_port))?;
        Ok(Some(TaskIpv6Reachability::Relayed { port, _proxy: proxy }))
    }
}
