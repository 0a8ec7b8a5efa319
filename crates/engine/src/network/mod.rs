//! Local networks and the addresses of their endpoints. Records are stored in `<data root>/network/networks.json`; netd
//! configures the kernel.

mod create;
mod default_bridge;
mod default_route_endpoint;
mod docker_on_host;
pub(crate) mod endpoint_config;
pub(crate) mod endpoints;
pub(crate) mod etc_files;
mod host_port_allocator;
mod interface_names;
mod ipam;
mod legacy_links;
mod networks_file_repair;
mod running_container_endpoints;

pub use create::{host_has_ipv6, host_routes};
pub use endpoint_config::{ENDPOINT_OPTIONS, dns_names};
pub use legacy_links::split_name_and_alias as link_parts;
pub(crate) use legacy_links::{
    check_linked_containers_exist, env_for_all_links, find_by_link_alias, has_legacy_links, hosts_lines_of_links_to,
    older_link_targets, with_renamed_link_target,
};
pub(crate) use networks_file_repair::repair_networks_file;
pub use skep_model::network_state::GATEWAY_NETWORK;

use crate::config::EngineConfig;
use crate::events::EventBus;
use crate::id::generate_id;
use crate::netd::Netd;
use crate::shared_engine_context::SharedEngineContext;
use docker_on_host::DockerPresence;
use host_port_allocator::HostPortTable;
use ipam::AddressAllocator;
use skep_fs::state_file;
use skep_model::container::ContainerInfo;
use skep_model::id::{ContainerId, NetworkId};
use skep_model::network::{IpamConfig, NetworkContainer, NetworkInfo, NetworkScope, NetworkSpec};
use skep_model::network_state::{DesiredNetwork, LocalNetState, MacvlanOrIpvlanMode, NetworkKind, Subnet};
use skep_model::resolv_conf::ResolvConf;
use skep_model::{Error, Result};
use skep_os::lock_ignoring_poison;
use skep_os::{Durability, now};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use tokio::sync::watch;

/// Looks up another container by name or ID, for `--link` and `--network container:`.
pub(crate) type FindContainerFn<'a> = &'a dyn Fn(&str) -> Result<Arc<ContainerInfo>>;

const RECORDS: &str = "network/networks.json";
/// Networks that always exist and cannot be removed.
pub(crate) const PREDEFINED: [&str; 3] = ["bridge", "host", "none"];

const OPTION_GATEWAY_MODE: &str = "com.docker.network.bridge.gateway_mode_ipv4";
const OPTION_GATEWAY_MODE_IPV6: &str = "com.docker.network.bridge.gateway_mode_ipv6";
const OPTION_ENABLE_IPV6: &str = "com.docker.network.enable_ipv6";
const OPTION_INHIBIT_IPV4: &str = "com.docker.network.bridge.inhibit_ipv4";
const OPTION_BRIDGE_NAME: &str = "com.docker.network.bridge.name";
const OPTION_INTER_CONTAINER: &str = "com.docker.network.bridge.enable_icc";
const OPTION_MASQUERADE: &str = "com.docker.network.bridge.enable_ip_masquerade";
pub(crate) const OPTION_MTU: &str = "com.docker.network.driver.mtu";
const OPTION_PUBLISH_ADDRESS: &str = "com.docker.network.bridge.host_binding_ipv4";

/// The kernel's length limit for interface names.
const INTERFACE_NAME_LENGTH_MAX: usize = 15;
const OPTION_PARENT: &str = "parent";

/// Returns the mode of a macvlan or ipvlan network: `None` for other drivers, `Some(None)` for an unknown mode.
pub(crate) fn macvlan_or_ipvlan_mode(spec: &NetworkSpec) -> Option<Option<MacvlanOrIpvlanMode>> {
    let mode = |key: &str| spec.options.get(key).map(String::as_str).unwrap_or_default();
    match spec.driver.as_str() {
        "macvlan" => Some(MacvlanOrIpvlanMode::parse("macvlan", mode("macvlan_mode"))),
        "ipvlan" => Some(MacvlanOrIpvlanMode::parse("ipvlan", mode("ipvlan_mode"))),
        _ => None,
    }
}

/// The local and swarm networks known on this host.
pub(crate) struct NetworkManager {
    config: Arc<EngineConfig>,
    events: Arc<EventBus>,
    netd: Arc<dyn Netd>,
    path: PathBuf,
    state: Mutex<NetworkTable>,
    /// Notified when a swarm network is registered.
    adopted: watch::Sender<()>,
}

#[derive(Debug, Default)]
pub(crate) struct NetworkTable {
    records: BTreeMap<NetworkId, NetworkInfo>,
    pools: BTreeMap<NetworkId, Vec<AddressAllocator>>,
    endpoints: BTreeMap<NetworkId, BTreeMap<ContainerId, NetworkContainer>>,
    ports: HostPortTable,
}

impl NetworkManager {
    /// Loads the network records and creates any missing predefined networks.
    pub(crate) fn open(shared: &SharedEngineContext, netd: Arc<dyn Netd>) -> Result<Self> {
        let config = &shared.config;
        let path = config.data_root.join(RECORDS);
        let records: Vec<NetworkInfo> = match std::fs::read(&path) {
            Ok(bytes) => {
                serde_json::from_slice(&bytes).map_err(|e| Error::internal(format!("{}: {e}", path.display())))?
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(error.into()),
        };
        let networks = Self {
            config: config.clone(),
            events: shared.events.clone(),
            netd,
            path,
            state: Mutex::default(),
            adopted: watch::Sender::default(),
        };
        {
            let mut state = lock_ignoring_poison(&networks.state);
            for record in records {
                state.insert(record);
            }
            default_bridge::reconcile_default_bridge(&mut state, config, DockerPresence::detect())?;
            for name in PREDEFINED.into_iter().filter(|name| *name != default_bridge::NAME) {
                if !state.records.values().any(|record| record.spec.name == name) {
                    state.insert(predefined_network(name));
                }
            }
            networks.save_local_networks(&state)?;
        }
        Ok(networks)
    }

    fn lock_state(&self) -> std::sync::MutexGuard<'_, NetworkTable> {
        lock_ignoring_poison(&self.state)
    }

    /// Finds a network by ID, name or unique ID prefix.
    pub(crate) fn find(&self, name: &str) -> Result<NetworkInfo> {
        self.lock_state().find(name)
    }

    pub(crate) fn list(&self) -> Vec<NetworkInfo> {
        let state = self.lock_state();
        state.records.keys().filter_map(|id| state.network_with_endpoints(id)).collect()
    }

    /// Waits until the engine knows all swarm networks that a container is connected to. Swarm networks are not stored
    /// on this node's disk, so after a daemon restart they are unknown until a manager sends them again.
    pub(crate) async fn wait_for_swarm_networks(&self, info: &ContainerInfo) {
        let endpoints = || info.endpoints.values().filter(|endpoint| !endpoint.config.attachment.is_empty());
        let mut adopted = self.adopted.subscribe();
        // This cannot fail, because `self` owns the sender.
        let _ =
            adopted.wait_for(|()| endpoints().all(|endpoint| self.find(endpoint.network_id.as_str()).is_ok())).await;
    }

    /// Sends the complete desired state of local networks and endpoints to netd.
    pub(crate) async fn send_desired_state_to_netd(&self, containers: &[Arc<ContainerInfo>]) -> Result<()> {
        let mut state = LocalNetState {
            networks: self.list().iter().filter_map(desired_network).collect(),
            leaves_forwarding: self.config.defaults.leaves_forwarding,
            forwards_all: self.config.defaults.forwards_all,
            // `"iptables": false` implies both settings.
            leaves_filters: self.config.defaults.relays_ports,
            ..LocalNetState::default()
        };
        for info in containers {
            if !info.state.status.is_running() || info.sandbox_key.is_empty() {
                continue;
            }
            let request = self.build_netd_connect_request(info);
            if let (Some(resolver), Some(endpoint)) = (request.resolver, request.endpoints.first()) {
                state.resolvers.insert(endpoint.netns.clone(), resolver);
            }
            state.endpoints.extend(request.endpoints);
        }
        self.netd.replace_local_state(state).await
    }

    fn notify_swarm_network_added(&self) {
        self.adopted.send_replace(());
    }

    /// Saves the local networks. Swarm networks are not saved, because the manager resends them.
    fn save_local_networks(&self, state: &NetworkTable) -> Result<()> {
        let local: Vec<&NetworkInfo> = state.local_networks().collect();
        let bytes = serde_json::to_vec(&local).map_err(|e| Error::internal(e.to_string()))?;
        state_file::write_state_file(&self.path, &bytes, Durability::Durable)
    }
}

impl NetworkTable {
    pub(crate) fn find(&self, name: &str) -> Result<NetworkInfo> {
        let not_found = || Error::not_found(format!("network {name} not found"));
        if let Some(info) = self.network_with_endpoints(&NetworkId(name.to_owned())) {
            return Ok(info);
        }
        // A local network takes precedence over a swarm network of the same name.
        let named = self.records.values().filter(|record| record.spec.name == name);
        if let Some(record) = named.min_by_key(|record| record.scope != NetworkScope::Local) {
            return self.network_with_endpoints(&record.id).ok_or_else(not_found);
        }
        let mut found = self.records.keys().filter(|id| !name.is_empty() && id.0.starts_with(name));
        match (found.next(), found.next()) {
            (Some(id), None) => self.network_with_endpoints(id).ok_or_else(not_found),
            (Some(_), Some(_)) => {
                Err(Error::invalid(format!("network {name} is ambiguous (2 matches found based on ID prefix)")))
            }
            _ => Err(not_found()),
        }
    }

    /// Returns a network's record together with the endpoints of its running containers.
    fn network_with_endpoints(&self, id: &NetworkId) -> Option<NetworkInfo> {
        let mut info = self.records.get(id)?.clone();
        info.containers = self.endpoints.get(id).cloned().unwrap_or_default();
        Some(info)
    }

    /// Returns the networks that were created on this host rather than by the swarm. A local network may have the same
    /// name as a swarm network.
    fn local_networks(&self) -> impl Iterator<Item = &NetworkInfo> {
        self.records.values().filter(|record| record.scope == NetworkScope::Local)
    }

    /// Adds or updates a swarm network.
    fn upsert_swarm_network(&mut self, info: NetworkInfo) {
        let known = self.records.get(&info.id).is_some_and(|record| record.spec.ipam == info.spec.ipam);
        if known {
            // Keep the current allocations in its pools.
            self.records.insert(info.id.clone(), info);
        } else {
            self.insert(info);
        }
    }

    fn insert(&mut self, record: NetworkInfo) {
        let configs = record.spec.ipam.iter().filter(|_| !record.spec.config_only);
        let pools = configs.filter_map(new_subnet_address_allocator).collect();
        self.pools.insert(record.id.clone(), pools);
        self.records.insert(record.id.clone(), record);
    }

    fn remove(&mut self, id: &NetworkId) {
        self.records.remove(id);
        self.pools.remove(id);
        self.endpoints.remove(id);
    }

    /// Returns the subnets in use by any network.
    fn subnets_in_use(&self) -> Vec<ipnet::IpNet> {
        self.pools.values().flatten().map(AddressAllocator::subnet).collect()
    }
}

fn new_subnet_address_allocator(config: &IpamConfig) -> Option<AddressAllocator> {
    let reserved = config.gateway.into_iter().chain(config.aux_addresses.values().copied());
    Some(AddressAllocator::new(config.subnet?, config.ip_range, reserved))
}

fn predefined_network(name: &str) -> NetworkInfo {
    let driver = if name == "none" { "null" } else { name };
    let spec = NetworkSpec {
        name: name.to_owned(),
        driver: driver.to_owned(),
        ipam_driver: "default".into(),
        ..NetworkSpec::default()
    };
    NetworkInfo { id: NetworkId(generate_id()), created: now(), spec, ..NetworkInfo::default() }
}

/// Converts a network to the description from which the network daemon sets it up. Returns `None` unless it is a local
/// bridge, macvlan or ipvlan network, because the engine has nothing to set up for the others.
pub(crate) fn desired_network(info: &NetworkInfo) -> Option<DesiredNetwork> {
    let option = |key: &str| info.spec.options.get(key).map(String::as_str);
    let enabled = |key: &str| !matches!(option(key), Some("false" | "0"));
    let kind = match macvlan_or_ipvlan_mode(&info.spec) {
        _ if info.scope != NetworkScope::Local || info.spec.config_only => return None,
        Some(mode) => NetworkKind::Direct { parent: option(OPTION_PARENT)?.to_owned(), mode: mode? },
        None if info.spec.driver != "bridge" => return None,
        None => NetworkKind::Bridge {
            bridge: info.bridge.clone(),
            inter_container: enabled(OPTION_INTER_CONTAINER),
            masquerade: enabled(OPTION_MASQUERADE),
        },
    };
    Some(DesiredNetwork {
        id: info.id.clone(),
        name: info.spec.name.clone(),
        kind,
        subnets: info
            .spec
            .ipam
            .iter()
            .filter_map(|config| Some(Subnet { net: config.subnet?, gateway: config.gateway }))
            .collect(),
        internal: info.spec.internal,
        mtu: option(OPTION_MTU).and_then(|mtu| mtu.parse().ok()).unwrap_or(0),
        dns: has_embedded_dns(info),
        encrypted: false,
        exits: Vec::new(),
    })
}

/// Whether containers on this network can resolve each other by name. That is not the case on the predefined networks
/// or on `docker_gwbridge`.
pub(crate) fn has_embedded_dns(info: &NetworkInfo) -> bool {
    !PREDEFINED.contains(&info.spec.name.as_str()) && info.spec.name != GATEWAY_NETWORK
}

/// Reads the host's resolver configuration. If it names only systemd-resolved's stub, returns the upstream
/// configuration instead.
fn host_resolv_conf() -> ResolvConf {
    const STUB: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 53));
    let read = |path: &str| match std::fs::read(path) {
        Ok(file) => ResolvConf::parse(&file),
        Err(error) => {
            if error.kind() != std::io::ErrorKind::NotFound {
                tracing::warn!(%error, "cannot read {path}: containers do not get this machine's name servers");
            }
            ResolvConf::default()
        }
    };
    let file = read("/etc/resolv.conf");
    if !file.servers.iter().all(|server| server.address == STUB) {
        return file;
    }
    let behind = read("/run/systemd/resolve/resolv.conf");
    if behind.servers.is_empty() { file } else { behind }
}
