//! Manages a container's network endpoints. Their addresses are reserved before the container's shim starts, connected
//! before its process runs, and released when it exits.

use crate::network::default_route_endpoint::{
    can_publish_ports, endpoints_in_interface_order, select_default_route_endpoint,
};
use crate::network::endpoint_config::{network_mode_has_endpoints, requested_interface_name, requested_sysctls};
use crate::network::etc_files::{self, DnsForwardingNamespace, DnsSettings};
use crate::network::host_port_allocator::PortBindings;
use crate::network::interface_names::{DEFAULT_PREFIX, free_interface_name, interface_prefix};
use crate::network::{
    FindContainerFn, NetworkManager, NetworkTable, OPTION_PUBLISH_ADDRESS, host_resolv_conf, legacy_links,
};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use skep_model::container::{ContainerInfo, EndpointInfo, HostConfig};
use skep_model::id::NetworkId;
use skep_model::network::{PortAndProtocol, PortBinding, Protocol, mac_from_ip};
use skep_model::network_state::{
    ConnectContainerRequest, DesiredEndpoint, DesiredPortForward, OPTION_IN_HOSTS, ResolverConfig,
};
use skep_model::task::SERVICE_ID_LABEL;
use skep_model::{Error, ErrorKind, Result};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Once;

/// The network setup of a container, valid from its start until it exits: its reserved addresses and host ports, and
/// the contents of its `hosts` and `resolv.conf`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub(crate) struct ContainerNetworkSetup {
    pub(crate) new_namespace: bool,
    pub(crate) endpoints: BTreeMap<String, EndpointInfo>,
    pub(crate) ports: BTreeMap<PortAndProtocol, Vec<PortBinding>>,
    #[serde(skip)]
    pub(crate) resolv_conf: String,
    #[serde(skip)]
    pub(crate) hosts: String,
}

impl NetworkManager {
    /// Reserves a container's addresses and ports, and generates its `resolv.conf` and `hosts`.
    pub(crate) fn prepare_container_network(
        &self,
        info: &ContainerInfo,
        find: FindContainerFn<'_>,
    ) -> Result<ContainerNetworkSetup> {
        let mode = info.host.network_mode.as_str();
        let linked = legacy_links::hosts_entries(find, info)?;
        let mut plan = ContainerNetworkSetup {
            new_namespace: mode != "host" && !mode.starts_with("container:"),
            ..ContainerNetworkSetup::default()
        };
        if network_mode_has_endpoints(mode) && !info.config.network_disabled {
            self.reserve_addresses_and_ports(info, &mut plan)?;
        }
        let with_dns = plan.endpoints.values().any(|attachment| !attachment.dns_names.is_empty());
        let settings = self.container_dns_settings(info);
        let host_file = host_resolv_conf();
        plan.resolv_conf = if with_dns {
            etc_files::resolv_conf_for_embedded_dns(&host_file, &settings)
        } else {
            let from = netns_for_upstream_dns(mode, &plan.endpoints);
            if !plan.endpoints.is_empty() && etc_files::falls_back_to_public_dns(&host_file, &settings, from) {
                static WARNED: Once = Once::new();
                WARNED.call_once(|| {
                    tracing::warn!(
                        "containers cannot reach any name server in /etc/resolv.conf, so they use public ones for all \
                         names. Set a reachable one with --dns"
                    );
                });
            }
            etc_files::resolv_conf_for_host_dns(&host_file, &settings, from)
        };
        plan.hosts = self.container_hosts_file(info, &plan, linked);
        if let Some(other) = mode.strip_prefix("container:") {
            // Containers that share a network namespace also share these files.
            let other = find(other)?;
            // Decode lossily: a comment may use a legacy encoding.
            let text = |path: &str| std::fs::read(path).ok().map(|text| String::from_utf8_lossy(&text).into_owned());
            plan.resolv_conf = text(&other.resolv_conf_path).unwrap_or(plan.resolv_conf);
            plan.hosts = text(&other.hosts_path).unwrap_or(plan.hosts);
        } else if mode == "host" {
            plan.hosts = String::from_utf8_lossy(&std::fs::read("/etc/hosts").unwrap_or_default()).into_owned();
            for (name, address) in etc_files::extra_hosts(&info.host, &self.host_gateway_addresses()) {
                plan.hosts.push_str(&format!("{address}\t{name}\n"));
            }
        }
        Ok(plan)
    }

    fn reserve_addresses_and_ports(&self, info: &ContainerInfo, plan: &mut ContainerNetworkSetup) -> Result<()> {
        let mut state = self.lock_state();
        let mut reserve_all = || -> Result<()> {
            for (name, requested) in &info.endpoints {
                let attachment = state.reserve_endpoint_addresses(info, name, requested)?;
                plan.endpoints.insert(name.clone(), attachment);
            }
            if can_publish_ports(&state, info, &plan.endpoints) {
                plan.ports = reserve_ports(&mut state, info, &plan.endpoints)?;
            }
            Ok(())
        };
        let result = reserve_all();
        if result.is_err() {
            for attachment in plan.endpoints.values() {
                state.release_endpoint(info, attachment);
            }
            plan.endpoints.clear();
        }
        result
    }

    fn container_dns_settings(&self, info: &ContainerInfo) -> DnsSettings {
        let or = |own: &Vec<String>, default: &Vec<String>| if own.is_empty() { default.clone() } else { own.clone() };
        DnsSettings {
            servers: if info.host.dns.is_empty() { self.config.dns.clone() } else { info.host.dns.clone() },
            search: or(&info.host.dns_search, &self.config.dns_search),
            options: or(&info.host.dns_options, &self.config.dns_options),
        }
    }

    /// Returns a container's `resolv.conf` in two variants: with the host's DNS servers and with the embedded resolver.
    pub(crate) fn host_and_embedded_resolv_confs(&self, info: &ContainerInfo) -> (String, String) {
        let settings = self.container_dns_settings(info);
        let host_file = host_resolv_conf();
        let from = netns_for_upstream_dns(&info.host.network_mode, &info.endpoints);
        (
            etc_files::resolv_conf_for_host_dns(&host_file, &settings, from),
            etc_files::resolv_conf_for_embedded_dns(&host_file, &settings),
        )
    }

    /// Returns the addresses that the special value `host-gateway` in `--add-host` stands for.
    fn host_gateway_addresses(&self) -> Vec<IpAddr> {
        if !self.config.defaults.host_gateways.is_empty() {
            return self.config.defaults.host_gateways.clone();
        }
        let bridge = self.find("bridge").unwrap_or_default();
        bridge.spec.ipam.iter().filter_map(|config| config.gateway).collect()
    }

    fn container_hosts_file(
        &self,
        info: &ContainerInfo,
        plan: &ContainerNetworkSetup,
        linked: Vec<(String, String)>,
    ) -> String {
        let mut extra = etc_files::extra_hosts(&info.host, &self.host_gateway_addresses());
        extra.extend(linked);
        let is_marked = |endpoint: &EndpointInfo, word: &str| {
            endpoint.config.driver_opts.get(OPTION_IN_HOSTS).is_some_and(|given| given == word)
        };
        let mut listed: Vec<_> = plan.endpoints.values().filter(|endpoint| !is_marked(endpoint, "no")).collect();
        listed.sort_by_key(|endpoint| !is_marked(endpoint, "first"));
        let own: Vec<IpAddr> = listed
            .iter()
            .flat_map(|attachment| attachment.ip_address.into_iter().chain(attachment.ipv6_address))
            .collect();
        etc_files::render_etc_hosts(&extra, &own, &info.config.hostname, &info.config.domainname)
    }

    /// Creates the endpoints reserved in `plan` inside the container's network namespace. The namespace is found
    /// through `shim_pid`, the PID of the helper process that launches the container and shares that namespace.
    pub(crate) async fn connect_container(
        &self,
        info: &ContainerInfo,
        plan: &ContainerNetworkSetup,
        shim_pid: u32,
        shim_start_ticks: u64,
    ) -> Result<()> {
        if plan.endpoints.is_empty() {
            return Ok(());
        }
        let mut with_plan = info.clone();
        with_plan.endpoints.clone_from(&plan.endpoints);
        with_plan.ports.clone_from(&plan.ports);
        with_plan.sandbox_key = netns_path(shim_pid);
        with_plan.sandbox_start_ticks = shim_start_ticks;
        let request = self.build_netd_connect_request(&with_plan);
        self.netd.connect_container(request).await.map_err(|error| match error.kind {
            ErrorKind::Conflict => port_publish_error(&self.lock_state(), info, &plan.endpoints, &error.message),
            _ => error,
        })?;
        for attachment in plan.endpoints.values() {
            self.emit_network_event("connect", info, attachment);
        }
        Ok(())
    }

    pub(crate) fn emit_network_event(&self, action: &str, info: &ContainerInfo, attachment: &EndpointInfo) {
        let network = self.find(&attachment.network_id.0).unwrap_or_default();
        let attributes = [
            ("container", info.id.0.as_str()),
            ("name", network.spec.name.as_str()),
            ("type", network.spec.driver.as_str()),
        ];
        self.events.emit_object_event("network", action, &attachment.network_id.0, &attributes);
    }

    pub(super) fn interface_prefix(&self, network: &NetworkId) -> String {
        let state = self.lock_state();
        state.records.get(network).map_or(DEFAULT_PREFIX, |record| interface_prefix(&record.spec)).to_owned()
    }

    /// Builds the request that asks the network daemon to create a container's endpoints in its namespace. They
    /// are listed in the order of their interfaces, `eth0` first.
    pub(crate) fn build_netd_connect_request(&self, info: &ContainerInfo) -> ConnectContainerRequest {
        let order = endpoints_in_interface_order(info, &info.endpoints);
        let main =
            select_default_route_endpoint(&self.lock_state(), info, &info.endpoints).map(|(name, _)| name.to_owned());
        let requested: Vec<&str> =
            info.endpoints.values().filter_map(|attachment| requested_interface_name(&attachment.config)).collect();
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        let endpoints: Vec<DesiredEndpoint> = order
            .iter()
            // The "none" network appears as an endpoint only in `inspect`.
            .filter(|name| info.endpoints.get(**name).is_some_and(|attachment| !attachment.endpoint_id.is_empty()))
            .filter_map(|name| {
                let attachment = info.endpoints.get(*name)?;
                let is_main = main.as_deref() == Some(*name);
                let prefix = self.interface_prefix(&attachment.network_id);
                let number = counts.entry(prefix.clone()).or_default();
                let interface = requested_interface_name(&attachment.config)
                    .map_or_else(|| free_interface_name(&prefix, number, &requested), str::to_owned);
                *number += 1;
                let mut endpoint = build_desired_endpoint(info, attachment, interface, is_main);
                endpoint.ports.iter_mut().for_each(|port| port.relayed = self.config.defaults.relays_ports);
                Some(endpoint)
            })
            .collect();
        let resolver = endpoints.iter().any(|attachment| !attachment.dns_names.is_empty()).then(|| ResolverConfig {
            upstream: self.container_dns_settings(info).servers,
            is_foreign: self.config.defaults.userns_remap_id_range(&info.host).is_some(),
            links: info
                .endpoints
                .values()
                .flat_map(|attachment| {
                    attachment.config.links.iter().map(|link| legacy_links::split_name_and_alias(link))
                })
                .map(|(name, alias)| (alias.to_ascii_lowercase(), name.trim_start_matches('/').to_ascii_lowercase()))
                .collect(),
        });
        ConnectContainerRequest { endpoints, resolver }
    }

    /// After a container has failed to start, disconnects the endpoints in `plan` and releases what was reserved for
    /// them.
    pub(crate) async fn roll_back_network_setup(&self, info: &ContainerInfo, plan: &ContainerNetworkSetup) {
        if !plan.endpoints.is_empty()
            && let Err(error) = self.netd.disconnect_container(&info.id).await
        {
            tracing::warn!(id = %info.id, %error, "cannot detach after a failed start");
        }
        self.release_addresses_and_ports(info, &plan.endpoints);
    }

    /// Disconnects a container's endpoints after it exits, and only then releases its addresses and ports.
    pub(crate) async fn disconnect_and_free_addresses(&self, info: &ContainerInfo) {
        let connected: Vec<&EndpointInfo> =
            info.endpoints.values().filter(|attachment| !attachment.endpoint_id.is_empty()).collect();
        if connected.is_empty() {
            return;
        }
        if let Err(error) = self.netd.disconnect_container(&info.id).await {
            tracing::warn!(id = %info.id, %error, "cannot detach");
        }
        for attachment in connected {
            self.emit_network_event("disconnect", info, attachment);
        }
        self.release_addresses_and_ports(info, &info.endpoints);
    }

    fn release_addresses_and_ports(&self, info: &ContainerInfo, endpoints: &BTreeMap<String, EndpointInfo>) {
        let mut state = self.lock_state();
        for attachment in endpoints.values() {
            state.release_endpoint(info, attachment);
        }
        state.ports.release(&info.id);
    }

    /// Reserves again the addresses and host ports of a container that is still running when the daemon starts.
    pub(crate) fn restore_reservations(&self, info: &ContainerInfo) {
        let mut state = self.lock_state();
        for attachment in info.endpoints.values().filter(|attachment| !attachment.endpoint_id.is_empty()) {
            state.restore_endpoint_reservation(info, attachment);
        }
        state.ports.restore_reservations(&info.id, &info.ports);
    }
}

/// Reserves all host ports that a container publishes. If any of them is unavailable, none is reserved.
pub(super) fn reserve_ports(
    state: &mut NetworkTable,
    info: &ContainerInfo,
    endpoints: &BTreeMap<String, EndpointInfo>,
) -> Result<PortBindings> {
    let usual = default_publish_address(state, info, endpoints);
    state
        .ports
        .reserve_container_ports(info, usual, &is_host_port_free)
        .map_err(|taken| port_publish_error(state, info, endpoints, &taken.0))
}

fn port_publish_error(
    state: &NetworkTable,
    info: &ContainerInfo,
    endpoints: &BTreeMap<String, EndpointInfo>,
    reason: &str,
) -> Error {
    let endpoint = select_default_route_endpoint(state, info, endpoints)
        .map(|(_, attachment)| attachment.endpoint_id.as_str())
        .unwrap_or_default();
    let name = &info.name;
    Error::internal(format!(
        "driver failed programming external connectivity on endpoint {name} ({endpoint}): {reason}"
    ))
}

/// Returns the host address for published ports that specify none, as configured on the network that carries the
/// container's ports. `None` means all addresses.
fn default_publish_address(
    state: &NetworkTable,
    info: &ContainerInfo,
    endpoints: &BTreeMap<String, EndpointInfo>,
) -> Option<IpAddr> {
    let network = select_default_route_endpoint(state, info, endpoints)
        .and_then(|(_, attachment)| state.find(&attachment.network_id.0).ok())?;
    let address: IpAddr = network.spec.options.get(OPTION_PUBLISH_ADDRESS)?.parse().ok()?;
    (!address.is_unspecified()).then_some(address)
}

fn netns_for_upstream_dns(mode: &str, endpoints: &BTreeMap<String, EndpointInfo>) -> DnsForwardingNamespace {
    match mode {
        "host" => DnsForwardingNamespace::Host,
        _ => {
            DnsForwardingNamespace::Own { ipv6: endpoints.values().any(|attachment| attachment.ipv6_address.is_some()) }
        }
    }
}

/// Returns the path of a container's network namespace, given the PID of its shim, which runs in the same namespace.
pub(crate) fn netns_path(shim_pid: u32) -> String {
    format!("/proc/{shim_pid}/ns/net")
}

fn build_desired_endpoint(
    info: &ContainerInfo,
    attachment: &EndpointInfo,
    interface: String,
    is_main: bool,
) -> DesiredEndpoint {
    let net = |address: Option<IpAddr>, prefix: u8| address.and_then(|address| IpNet::new(address, prefix).ok());
    let addresses = net(attachment.ip_address, attachment.ip_prefix_len)
        .into_iter()
        .chain(net(attachment.ipv6_address, attachment.ipv6_prefix_len));
    let port = |key: &PortAndProtocol, binding: &PortBinding| DesiredPortForward {
        host_ip: binding.host_ip,
        host_port: binding.host_port,
        container_port: key.port,
        protocol: key.protocol,
        relayed: false,
    };
    let ports = info.ports.iter().flat_map(|(key, bindings)| bindings.iter().map(move |binding| port(key, binding)));
    DesiredEndpoint {
        id: attachment.endpoint_id.clone(),
        network: attachment.network_id.clone(),
        container: info.id.clone(),
        netns: PathBuf::from(&info.sandbox_key),
        netns_start_ticks: info.sandbox_start_ticks,
        sysctls: requested_sysctls(&attachment.config, &interface).unwrap_or_default(),
        interface,
        addresses: addresses.collect(),
        mac: parse_mac(&attachment.mac_address)
            .unwrap_or_else(|| attachment.ip_address.or(attachment.ipv6_address).map(mac_from_ip).unwrap_or_default()),
        default_route: is_main,
        dns_names: attachment.dns_names.clone(),
        ports: if is_main { ports.collect() } else { Vec::new() },
        service: info.config.labels.get(SERVICE_ID_LABEL).map(|id| id.as_str().into()),
    }
}

pub(crate) fn parse_mac(text: &str) -> Option<[u8; 6]> {
    let mut mac = [0; 6];
    let mut parts = text.split([':', '-']);
    for byte in &mut mac {
        *byte = u8::from_str_radix(parts.next()?, 16).ok()?;
    }
    parts.next().is_none().then_some(mac)
}

/// Checks that the fixed host ports of a container could be published now. netd listens on every published port.
pub(crate) fn check_host_ports_free(host: &HostConfig) -> Result<()> {
    // Two probes of one port would see each other.
    static PROBING: std::sync::Mutex<()> = std::sync::Mutex::new(());
    let _probing = skep_os::lock_ignoring_poison(&PROBING);
    for (key, bindings) in &host.port_bindings {
        let mut ports = bindings.iter().map(|binding| binding.host_port).filter(|port| *port != 0);
        if let Some(port) = ports.find(|port| !is_host_port_free(*port, key.protocol)) {
            return Err(Error::conflict(format!("port {port} is in use")));
        }
    }
    Ok(())
}

/// Whether a port can be bound on the host, meaning that no other process listens on it.
fn is_host_port_free(port: u16, protocol: Protocol) -> bool {
    let address = (std::net::Ipv4Addr::UNSPECIFIED, port);
    match protocol {
        Protocol::Tcp => std::net::TcpListener::bind(address).is_ok(),
        Protocol::Udp => std::net::UdpSocket::bind(address).is_ok(),
        Protocol::Sctp => true,
    }
}
