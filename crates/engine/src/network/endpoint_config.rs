//! Validates a container's requested endpoints and reserves their addresses and DNS names.

use super::ipam::AddressAllocator;
use crate::id::generate_id;
use crate::network::{GATEWAY_NETWORK, INTERFACE_NAME_LENGTH_MAX, NetworkManager, NetworkTable, has_embedded_dns};
use ipnet::IpNet;
use skep_model::container::{ContainerInfo, EndpointConfig, EndpointInfo};
use skep_model::id::EndpointId;
use skep_model::network::{NetworkContainer, NetworkInfo, NetworkScope, NetworkSpec, format_mac, mac_from_ip};
use skep_model::network_state::bridge_names::DEFAULT_BRIDGE;
use skep_model::stored::UnknownFields;
use skep_model::task::SERVICE_ID_LABEL;
use skep_model::{Error, ErrorKind, Result};
use std::collections::BTreeMap;
use std::net::IpAddr;

const OPTION_INTERFACE: &str = "com.docker.network.endpoint.ifname";
const OPTION_SYSCTLS: &str = "com.docker.network.endpoint.sysctls";
/// The driver options of an endpoint that have an effect.
pub const ENDPOINT_OPTIONS: [&str; 2] = [OPTION_INTERFACE, OPTION_SYSCTLS];

/// Returns the network endpoints that a new container requests, by network name. `mac_address` is applied to the first
/// endpoint, because older clients set it for the whole container rather than per network.
///
/// # Errors
/// An address is invalid for its network, or two networks have the same name.
pub(crate) fn requested_endpoints(
    networks: &NetworkManager,
    mode: &str,
    wanted: BTreeMap<String, EndpointConfig>,
    mac_address: &str,
) -> Result<BTreeMap<String, EndpointInfo>> {
    let mut out = BTreeMap::new();
    if mode.starts_with("container:") {
        return Ok(out);
    }
    let find = |name: &str| match networks.find(if name == "default" { "bridge" } else { name }) {
        Err(_) if matches!(name, "default" | "bridge") => Err(Error::invalid(
            "network bridge not found: this daemon has no default bridge (\"bridge\": \"none\"). Name a network, or \
             \"host\" or \"none\"",
        )),
        // The network is needed only at the start. Until then the endpoint has its name, and no ID.
        Err(error) if error.kind == ErrorKind::NotFound => Ok(NetworkInfo {
            spec: NetworkSpec { name: name.to_owned(), ..NetworkSpec::default() },
            ..NetworkInfo::default()
        }),
        found => found,
    };
    // Clients send settings for the default bridge even to a daemon that has none.
    let wanted =
        wanted.into_iter().filter(|(name, _)| mode != "none" || !matches!(name.as_str(), "default" | "bridge"));
    let mut endpoints: Vec<(NetworkInfo, EndpointConfig)> =
        wanted.map(|(name, config)| Ok((find(&name)?, config))).collect::<Result<_>>()?;
    // The network mode names the first endpoint, unless the list already has that network under another name.
    let main = find(mode)?;
    if endpoints.iter().all(|(network, _)| (&network.id, &network.spec.name) != (&main.id, &main.spec.name)) {
        endpoints.push((main.clone(), EndpointConfig::default()));
    }
    for (network, config) in endpoints {
        if !network.id.is_empty() {
            validate_endpoint_config(&network, &config)?;
        }
        let name = &network.spec.name;
        let before = out.insert(name.clone(), new_endpoint(&network, config));
        // A swarm network and a local one may share a name, but a container's endpoints are keyed by name.
        if before.is_some_and(|other| other.network_id != network.id) {
            return Err(Error::invalid(format!("a container cannot be on two networks that are both called {name}")));
        }
    }
    if let Some(first) = out.get_mut(&main.spec.name).filter(|endpoint| endpoint.config.mac_address.is_empty()) {
        mac_address.clone_into(&mut first.config.mac_address);
    }
    Ok(out)
}

fn new_endpoint(network: &NetworkInfo, config: EndpointConfig) -> EndpointInfo {
    EndpointInfo { network_id: network.id.clone(), config, ..EndpointInfo::default() }
}

/// Returns the interface name that the user requested for an endpoint, if any.
pub(crate) fn requested_interface_name(config: &EndpointConfig) -> Option<&str> {
    config.driver_opts.get(OPTION_INTERFACE).map(String::as_str).filter(|name| !name.is_empty())
}

/// Returns the sysctls that the user requested for an endpoint whose interface is named `interface`.
///
/// # Errors
/// An entry does not have the form `net.PROTOCOL.GROUP.IFNAME.KEY=VALUE`.
pub(crate) fn requested_sysctls(config: &EndpointConfig, interface: &str) -> Result<BTreeMap<String, String>> {
    let parse = |entry: &str| {
        let (key, value) = entry.split_once('=').filter(|(key, _)| !key.contains('/'))?;
        match key.split('.').collect::<Vec<_>>()[..] {
            ["net", protocol @ ("ipv4" | "ipv6" | "mpls"), group @ ("conf" | "neigh"), "IFNAME" | "ifname", name] => {
                Some((format!("net.{protocol}.{group}.{interface}.{name}"), value.to_owned()))
            }
            _ => None,
        }
    };
    let explain = |entry: &str| {
        Error::invalid(format!("invalid {OPTION_SYSCTLS} {entry:?}: use the form net.ipv4.conf.IFNAME.log_martians=1"))
    };
    let entries = config.driver_opts.get(OPTION_SYSCTLS).into_iter().flat_map(|list| list.split_terminator(','));
    entries.map(|entry| parse(entry).ok_or_else(|| explain(entry))).collect()
}

/// Validates an endpoint's configuration. A static address requires a user-defined network whose subnet contains it.
pub(crate) fn validate_endpoint_config(network: &NetworkInfo, config: &EndpointConfig) -> Result<()> {
    if network.spec.config_only {
        let name = &network.spec.name;
        return Err(Error::forbidden(format!("{name} is a config-only network, not for containers")));
    }
    if let Some(name) = requested_interface_name(config)
        && (name.len() > INTERFACE_NAME_LENGTH_MAX || name.contains(|c: char| c == '/' || c.is_whitespace()))
    {
        return Err(Error::invalid(format!("invalid interface name \"{name}\": at most 15 letters, without a slash")));
    }
    requested_sysctls(config, "")?;
    // An IPv6 address is ignored, like an IPv6 subnet, if the network has no IPv6.
    let ipv6 = config.ipv6_address.filter(|_| network.spec.enable_ipv6 || network.scope == NetworkScope::Swarm);
    let Some(address) = config.ipv4_address.or(ipv6) else { return Ok(()) };
    if !has_embedded_dns(network) && network.spec.name != GATEWAY_NETWORK {
        return Err(Error::invalid("user specified IP address is supported on user defined networks only"));
    }
    let subnets = network.spec.ipam.iter().filter_map(|config| config.subnet);
    if network.scope == NetworkScope::Local && !subnets.into_iter().any(|net| net.contains(&address)) {
        return Err(Error::invalid(format!(
            "invalid config for network {}: no configured subnet contains IP address {address}",
            network.spec.name
        )));
    }
    Ok(())
}

/// Clears the values assigned to an endpoint while its container ran, such as addresses, leaving only what the user
/// configured.
pub(crate) fn clear_endpoint_runtime_fields(endpoint: &mut EndpointInfo) {
    *endpoint = EndpointInfo {
        network_id: endpoint.network_id.clone(),
        config: endpoint.config.clone(),
        ..EndpointInfo::default()
    };
}

/// Whether containers in this network mode have endpoints of their own.
pub(crate) fn network_mode_has_endpoints(mode: &str) -> bool {
    mode != "host" && mode != "none" && !mode.starts_with("container:")
}

impl NetworkTable {
    /// Reserves the addresses of one endpoint.
    pub(crate) fn reserve_endpoint_addresses(
        &mut self,
        info: &ContainerInfo,
        name: &str,
        requested: &EndpointInfo,
    ) -> Result<EndpointInfo> {
        let network = self.find(&requested.network_id.0).or_else(|_| self.find(name))?;
        if network.id != requested.network_id {
            // The network was created after the container, or has been replaced since.
            validate_endpoint_config(&network, &requested.config)?;
        }
        let mut endpoint = EndpointInfo {
            network_id: network.id.clone(),
            endpoint_id: EndpointId(generate_id()),
            config: requested.config.clone(),
            ..EndpointInfo::default()
        };
        // A Docker that is installed later shares this bridge, and allocates from the bottom.
        let avoids_docker = network.bridge == DEFAULT_BRIDGE && info.config.labels.contains_key(SERVICE_ID_LABEL);
        let allocate = if avoids_docker { AddressAllocator::allocate_high } else { AddressAllocator::allocate };
        let has_ipv4 = self.pools.get(&network.id).into_iter().flatten().any(|pool| pool.subnet().addr().is_ipv4());
        // Other containers would try the address first, and wait for it in vain.
        let skips_ipv6 =
            has_ipv4 && info.host.sysctls.get("net.ipv6.conf.all.disable_ipv6").is_some_and(|it| it == "1");
        let pools = self.pools.get_mut(&network.id).map(Vec::as_mut_slice).unwrap_or_default();
        for (pool, config) in pools.iter_mut().zip(&network.spec.ipam) {
            let is_v4 = matches!(pool.subnet(), IpNet::V4(_));
            let wanted = if is_v4 { requested.config.ipv4_address } else { requested.config.ipv6_address };
            // On a swarm network, only the manager allocates addresses.
            let wanted = wanted.filter(|address| pool.subnet().contains(address));
            let taken = if is_v4 { endpoint.ip_address.is_some() } else { endpoint.ipv6_address.is_some() };
            let only_on_request = network.scope == NetworkScope::Swarm || (skips_ipv6 && !is_v4);
            if taken || (only_on_request && wanted.is_none()) {
                continue;
            }
            let address = match wanted {
                Some(address) if pool.reserve_address(address) => address,
                Some(_) => return Err(Error::forbidden("Address already in use")),
                None => allocate(pool).ok_or_else(|| {
                    Error::internal(format!(
                        "no available {} addresses on this network's address pools: {} ({}): {}",
                        if is_v4 { "IPv4" } else { "IPv6" },
                        network.spec.name,
                        network.id,
                        pool.subnet()
                    ))
                })?,
            };
            if is_v4 {
                endpoint.ip_address = Some(address);
                endpoint.ip_prefix_len = pool.subnet().prefix_len();
                endpoint.gateway = config.gateway;
            } else {
                endpoint.ipv6_address = Some(address);
                endpoint.ipv6_prefix_len = pool.subnet().prefix_len();
                endpoint.ipv6_gateway = config.gateway;
            }
        }
        let Some(address) = endpoint.ip_address.or(endpoint.ipv6_address) else {
            return Err(Error::internal(format!("network {} assigned no address", network.spec.name)));
        };
        endpoint.mac_address = if requested.config.mac_address.is_empty() {
            format_mac(mac_from_ip(address))
        } else {
            requested.config.mac_address.clone()
        };
        endpoint.dns_names = if has_embedded_dns(&network) { dns_names(info, &endpoint.config) } else { Vec::new() };
        self.add_endpoint_to_network(info, &endpoint);
        Ok(endpoint)
    }

    /// Records an endpoint in its network's list of containers.
    pub(super) fn add_endpoint_to_network(&mut self, info: &ContainerInfo, endpoint: &EndpointInfo) {
        let net = |address: Option<IpAddr>, prefix: u8| address.and_then(|address| IpNet::new(address, prefix).ok());
        let entry = NetworkContainer {
            name: info.name.clone(),
            endpoint_id: endpoint.endpoint_id.clone(),
            mac_address: endpoint.mac_address.clone(),
            ipv4: net(endpoint.ip_address, endpoint.ip_prefix_len),
            ipv6: net(endpoint.ipv6_address, endpoint.ipv6_prefix_len),
            unknown: UnknownFields::NONE,
        };
        self.endpoints.entry(endpoint.network_id.clone()).or_default().insert(info.id.clone(), entry);
    }

    /// Releases an endpoint's addresses and removes it from its network.
    pub(crate) fn release_endpoint(&mut self, info: &ContainerInfo, endpoint: &EndpointInfo) {
        for address in endpoint.ip_address.iter().chain(&endpoint.ipv6_address) {
            for pool in self.pools.get_mut(&endpoint.network_id).into_iter().flatten() {
                pool.release(*address);
            }
        }
        if let Some(endpoints) = self.endpoints.get_mut(&endpoint.network_id) {
            endpoints.remove(&info.id);
        }
    }

    pub(super) fn restore_endpoint_reservation(&mut self, info: &ContainerInfo, endpoint: &EndpointInfo) {
        for address in endpoint.ip_address.iter().chain(&endpoint.ipv6_address) {
            for pool in self.pools.get_mut(&endpoint.network_id).into_iter().flatten() {
                pool.reserve_address(*address);
            }
        }
        self.add_endpoint_to_network(info, endpoint);
    }
}

/// Returns a container's DNS names on a network, its own name first.
pub fn dns_names(info: &ContainerInfo, config: &EndpointConfig) -> Vec<String> {
    let own = [info.name.as_str()].into_iter();
    let all = own.chain(config.aliases.iter().map(String::as_str)).chain([info.id.short_id(), &info.config.hostname]);
    let mut names: Vec<String> = Vec::new();
    for name in all.filter(|name| !name.is_empty()) {
        if !names.iter().any(|known| known == name) {
            names.push(name.to_owned());
        }
    }
    names
}
