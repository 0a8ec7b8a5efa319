//! netd's desired state: the local networks and endpoints from the engine, and the swarm's network state from the
//! agent. It is validated and persisted, so that netd can resume on its own after being killed.

use crate::backend_health::BackendHealth;
use crate::kernel_state::SysctlChanges;
use crate::kernel_state::{FORWARDING_IPV4, FORWARDING_IPV6};
use crate::link_paths::{ActiveLink, ChosenPath, LinkPaths};
use crate::nft::expression::IpFamily;
use serde::{Deserialize, Serialize};
use skep_model::error::{Error, Result};
use skep_model::id::{ContainerId, NetworkId};
use skep_model::network::Protocol;
use skep_model::network_state::state_delta::ClusterNetDelta;
use skep_model::network_state::{
    ClusterNetState, ConnectContainerRequest, DesiredEndpoint, DesiredIngressPort, DesiredNetwork, LocalNetState,
    NetworkKind, PeerEncryptionKeys, RemoteEndpoint,
};
use skep_model::node_link::LinkState;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

pub mod state_files;

const INTERFACE_NAME_LENGTH_MAX: usize = 15;
/// Maximum number of endpoints. More than any host runs; keeps a faulty caller from exhausting memory.
const ENDPOINTS_MAX: usize = 10_000;

/// The network state requested by the container engine and the swarm agent, plus the ports on which netd's DNS
/// resolvers listen.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DesiredState {
    pub local: LocalNetState,
    /// The swarm's network state, as sent by the agent. It is stored in a separate file.
    #[serde(skip_serializing)]
    pub cluster: ClusterNetState,
    /// Whether the managers have been unreachable for a while, so that this node's copy of the swarm's network state
    /// may be outdated.
    pub managers_are_silent: bool,
    /// The keys of encrypted overlays. They are never written to disk, so a restarted netd leaves the kernel's keys
    /// untouched until the daemon sends them again.
    #[serde(skip)]
    pub keys: Option<PeerEncryptionKeys>,
    /// Number of remote endpoints behind each tunnel peer. Maintained incrementally, so that a change does not scan all
    /// endpoints.
    #[serde(skip)]
    pub tunnels: BTreeMap<IpAddr, usize>,
    /// The port of each namespace's resolver. A restarted netd reuses it, so that the namespace's rules stay valid.
    pub resolver_ports: BTreeMap<PathBuf, u16>,
    /// For each network namespace path, the inode that it referred to when its container was connected. This shows
    /// whether the path still refers to the same namespace.
    pub namespaces: BTreeMap<PathBuf, u64>,
    /// The host sysctls that netd has set. Setting one can make the kernel change others too, so each entry has the old
    /// and new values of all sysctls that it affected.
    pub changed_sysctls: BTreeMap<String, SysctlChanges>,
    /// The internal networks that had endpoints on this node when the swarm's network state last changed. The managers
    /// can drop a network from that state before its tasks have stopped, and without this record those tasks would gain
    /// external access.
    pub internal_networks: BTreeSet<NetworkId>,
    pub health: BackendHealth,
    pub ipv6_relay_ports: Vec<Ipv6RelayPort>,
    pub link_paths: LinkPaths,
}

/// A port in a task's network namespace on which netd accepts IPv6 connections to a published port, and relays them to
/// a task that listens on IPv4 only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ipv6RelayPort {
    pub container: ContainerId,
    pub protocol: Protocol,
    pub published_port: u16,
    pub relay_port: u16,
}

impl DesiredState {
    /// Finds an endpoint of the container whose namespace has this path.
    pub fn endpoint_in_namespace(&self, path: &Path) -> Option<&DesiredEndpoint> {
        self.local.endpoints.iter().find(|endpoint| endpoint.netns == path)
    }

    /// Returns the endpoint through which the routing mesh reaches a container.
    pub fn gateway_bridge_endpoint(&self, container: &ContainerId) -> Option<&DesiredEndpoint> {
        let is_bridge = |id| self.network(id).is_some_and(|network| matches!(network.kind, NetworkKind::Bridge { .. }));
        self.local.endpoints.iter().find(|endpoint| endpoint.container == *container && is_bridge(&endpoint.network))
    }

    pub fn ipv6_relay_port(&self, container: &ContainerId, port: &DesiredIngressPort) -> Option<u16> {
        let mut relays = self.ipv6_relay_ports.iter().filter(|relay| relay.container == *container);
        let relay =
            relays.find(|relay| relay.protocol == port.protocol && relay.published_port == port.published_port)?;
        Some(relay.relay_port)
    }

    /// Finds a local or swarm network by id.
    pub fn network(&self, id: &NetworkId) -> Option<&DesiredNetwork> {
        self.networks().find(|network| network.id == *id)
    }

    /// Whether a namespace needs a DNS resolver: one was requested, and one of its networks has DNS enabled.
    pub fn needs_dns_resolver(&self, namespace: &Path) -> bool {
        self.local.resolvers.contains_key(namespace)
            && self.local.endpoints.iter().any(|endpoint| {
                endpoint.netns == namespace && self.network(&endpoint.network).is_some_and(|network| network.dns)
            })
    }

    /// Returns the host interfaces that already had IP forwarding enabled before netd enabled it globally. Returns
    /// `None` if forwarding between all interfaces is allowed, because the host was already a router or is configured
    /// to be one.
    pub fn links_with_preexisting_forwarding(&self, family: IpFamily) -> Option<BTreeSet<&str>> {
        if self.local.forwards_all {
            return None;
        }
        let (switch, start) = match family {
            IpFamily::V4 => (FORWARDING_IPV4, "net/ipv4/conf/"),
            IpFamily::V6 => (FORWARDING_IPV6, "net/ipv6/conf/"),
        };
        let routed = self.changed_sysctls.get(switch)?.iter().filter(|(_, (before, _))| before == "1");
        let links = routed.filter_map(|(key, _)| key.strip_prefix(start)?.strip_suffix("/forwarding"));
        Some(links.filter(|link| !["all", "default", "lo"].contains(link)).collect())
    }

    /// Returns the addresses from which plain VXLAN is accepted.
    pub fn tunnel_peers(&self) -> BTreeSet<IpAddr> {
        let tunnels = self.tunnels.keys().copied();
        let Some(link) = self.active_link() else { return tunnels.collect() };
        // A node that uses the link for others leaves the source address to its kernel.
        let plain = link.peers().filter(|(_, chosen)| chosen.accepts_plain).flat_map(|(peer, _)| &peer.endpoints);
        tunnels.filter(|tunnel| link.state.peer_at(*tunnel).is_none()).chain(plain.copied()).collect()
    }

    pub fn active_link(&self) -> Option<ActiveLink<'_>> {
        let state = self.cluster.link.as_deref().filter(|state| !state.peers.is_empty())?;
        Some(ActiveLink { state, paths: &self.link_paths })
    }

    /// Returns where the tunnels' packets go for the node with this tunnel address.
    pub fn tunnel_destination(&self, tunnel: IpAddr) -> IpAddr {
        self.active_link().and_then(|link| link.inner_destination(tunnel)).unwrap_or(tunnel)
    }

    /// Prepares the paths for the link's `next` state. A node that has plain tunnels keeps them until its link works.
    fn carry_over_link_paths(&mut self, next: Option<&LinkState>) {
        let before = std::mem::take(&mut self.link_paths.by_number);
        for peer in next.iter().flat_map(|next| &next.peers) {
            let was_linked = self.cluster.link.as_ref().is_some_and(|link| link.peer_at(peer.tunnel).is_some());
            let was_plain = !was_linked && self.tunnels.contains_key(&peer.tunnel);
            let first = if was_plain { ChosenPath::PLAIN } else { ChosenPath::default() };
            self.link_paths.by_number.insert(peer.number, before.get(&peer.number).copied().unwrap_or(first));
        }
    }

    /// Whether a network is internal. Also true for an internal network that the swarm has withdrawn from this node
    /// while it still had endpoints.
    pub fn is_network_internal(&self, id: &NetworkId) -> bool {
        self.network(id).map_or_else(|| self.internal_networks.contains(id), |network| network.internal)
    }

    fn record_internal_networks(&mut self) {
        let in_use: BTreeSet<&NetworkId> = self.local.endpoints.iter().map(|endpoint| &endpoint.network).collect();
        self.internal_networks = in_use.into_iter().filter(|id| self.is_network_internal(id)).cloned().collect();
    }

    fn recount_endpoints_per_peer(&mut self) {
        self.tunnels.clear();
        for remote in self.cluster.remotes.values().flatten() {
            *self.tunnels.entry(remote.tunnel).or_default() += 1;
        }
    }

    pub fn networks(&self) -> impl Iterator<Item = &DesiredNetwork> {
        self.local.networks.iter().chain(&self.cluster.networks)
    }

    /// Adds or replaces a local network.
    ///
    /// # Errors
    /// The network is malformed, or its bridge belongs to another network.
    pub fn put_network(&mut self, network: DesiredNetwork) -> Result<()> {
        validate_network(&network)?;
        if let NetworkKind::Bridge { bridge, .. } = &network.kind {
            let taken = self.local.networks.iter().find(|other| {
                other.id != network.id
                    && matches!(&other.kind, NetworkKind::Bridge { bridge: name, .. } if name == bridge)
            });
            if let Some(other) = taken {
                return Err(Error::conflict(format!("bridge {bridge} belongs to network {}", other.name)));
            }
        }
        self.local.networks.retain(|other| other.id != network.id);
        self.local.networks.push(network);
        Ok(())
    }

    /// Removes a local network, if it exists.
    ///
    /// # Errors
    /// The network still has endpoints.
    pub fn remove_network(&mut self, id: &NetworkId) -> Result<()> {
        if self.local.endpoints.iter().any(|endpoint| endpoint.network == *id) {
            return Err(Error::forbidden(format!("network {id} has active endpoints")));
        }
        self.local.networks.retain(|network| network.id != *id);
        Ok(())
    }

    /// Adds a container's endpoints, replacing those with the same ids. An endpoint with the default route takes over
    /// that route and the published ports from the container's other endpoints.
    ///
    /// # Errors
    /// An endpoint is malformed or its network is unknown. Nothing is changed then.
    pub fn add_endpoints(&mut self, request: &ConnectContainerRequest) -> Result<()> {
        if self.local.endpoints.len() + request.endpoints.len() > ENDPOINTS_MAX {
            return Err(Error::unavailable(format!("more than {ENDPOINTS_MAX} endpoints on one node")));
        }
        for endpoint in &request.endpoints {
            validate_endpoint(endpoint)?;
            if self.network(&endpoint.network).is_none() {
                return Err(Error::not_found(format!("network {} not found", endpoint.network)));
            }
        }
        for main in request.endpoints.iter().filter(|endpoint| endpoint.default_route) {
            for other in self.local.endpoints.iter_mut().filter(|other| other.container == main.container) {
                other.default_route = false;
                other.ports.clear();
            }
        }
        for endpoint in &request.endpoints {
            self.local.endpoints.retain(|other| other.id != endpoint.id);
            self.local.endpoints.push(endpoint.clone());
            if let Some(resolver) = &request.resolver {
                self.local.resolvers.insert(endpoint.netns.clone(), resolver.clone());
            }
        }
        Ok(())
    }

    /// Removes and returns the endpoints for which `gone` holds. Namespaces left without endpoints lose their resolver.
    pub fn remove_endpoints_where(&mut self, gone: impl Fn(&DesiredEndpoint) -> bool) -> Vec<DesiredEndpoint> {
        let (removed, kept) =
            std::mem::take(&mut self.local.endpoints).into_iter().partition(|endpoint| gone(endpoint));
        self.local.endpoints = kept;
        self.drop_unused_resolvers();
        removed
    }

    fn drop_unused_resolvers(&mut self) {
        let endpoints = &self.local.endpoints;
        let in_use = |path: &PathBuf| endpoints.iter().any(|endpoint| endpoint.netns == *path);
        self.local.resolvers.retain(|path, _| in_use(path));
        self.resolver_ports.retain(|path, _| in_use(path));
        self.namespaces.retain(|path, _| in_use(path));
    }

    /// Replaces the swarm's network state, which comes from the agent.
    ///
    /// # Errors
    /// The generation is older than the current one, or a network is malformed.
    pub fn set_cluster_state(&mut self, mut state: ClusterNetState) -> Result<()> {
        let present = self.cluster.generation;
        if state.generation < present {
            let text = format!("network state generation {} is older than the present {present}", state.generation);
            return Err(Error::conflict(text));
        }
        state.networks.iter().try_for_each(validate_network)?;
        state.sort();
        self.record_internal_networks();
        self.keys = Some(std::mem::take(&mut state.keys));
        self.carry_over_link_paths(state.link.as_deref());
        self.cluster = state;
        self.recount_endpoints_per_peer();
        Ok(())
    }

    /// Applies a delta to the swarm's network state.
    ///
    /// # Errors
    /// The delta is for another generation, or a network is malformed.
    pub fn apply_cluster_delta(&mut self, change: &ClusterNetDelta) -> Result<()> {
        change.frame.iter().flat_map(|frame| &frame.networks).try_for_each(validate_network)?;
        let present = |cluster: &ClusterNetState| -> Vec<IpAddr> {
            let touched = change.remotes.iter().flat_map(|(network, change)| {
                let members: BTreeSet<&RemoteEndpoint> = change.gone.iter().chain(&change.new).collect();
                members
                    .into_iter()
                    .filter(|member| cluster.remote_endpoints_on_network(network).binary_search(member).is_ok())
            });
            touched.map(|remote| remote.tunnel).collect()
        };
        if change.frame.is_some() {
            self.carry_over_link_paths(change.link_after(&self.cluster).as_deref());
            self.record_internal_networks();
        }
        let before = present(&self.cluster);
        self.cluster.apply_delta(change)?;
        for tunnel in present(&self.cluster) {
            *self.tunnels.entry(tunnel).or_default() += 1;
        }
        for tunnel in before {
            let count = self.tunnels.entry(tunnel).or_default();
            *count = count.saturating_sub(1);
        }
        self.tunnels.retain(|_, count| *count > 0);
        Ok(())
    }

    /// Removes all of the swarm's network state.
    pub fn clear_cluster_state(&mut self) {
        self.record_internal_networks();
        self.cluster = ClusterNetState::default();
        self.keys = None;
        self.link_paths = LinkPaths::default();
        self.managers_are_silent = false;
        self.tunnels.clear();
    }

    /// Replaces the local networks and endpoints, which come from the engine.
    ///
    /// # Errors
    /// A network or endpoint is malformed.
    pub fn replace_local_state(&mut self, mut state: LocalNetState) -> Result<()> {
        state.networks.iter().try_for_each(validate_network)?;
        state.endpoints.iter().try_for_each(validate_endpoint)?;
        // The engine numbers interfaces by position, which is wrong after a `network connect` or `disconnect`.
        let known: BTreeMap<_, _> = self.local.endpoints.iter().map(|endpoint| (&endpoint.id, endpoint)).collect();
        for endpoint in &mut state.endpoints {
            if let Some(known) = known.get(&endpoint.id).filter(|known| known.netns == endpoint.netns) {
                endpoint.interface.clone_from(&known.interface);
                endpoint.sysctls.clone_from(&known.sysctls);
            }
        }
        self.local = state;
        self.drop_unused_resolvers();
        Ok(())
    }
}

fn validate_network(network: &DesiredNetwork) -> Result<()> {
    // Ids become file names and parts of rule names.
    let is_plain = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric());
    if !is_plain(network.id.as_str()) {
        return Err(Error::invalid(format!("network id \"{}\" is malformed", network.id)));
    }
    if let NetworkKind::Bridge { bridge: name, .. } | NetworkKind::Direct { parent: name, .. } = &network.kind {
        validate_interface_name(name)?;
    }
    Ok(())
}

fn validate_endpoint(endpoint: &DesiredEndpoint) -> Result<()> {
    validate_interface_name(&endpoint.interface)?;
    if endpoint.id.is_empty() || endpoint.addresses.is_empty() {
        return Err(Error::invalid(format!("endpoint \"{}\" has no id or no address", endpoint.id)));
    }
    for key in endpoint.sysctls.keys() {
        if !key.starts_with("net.") || key.contains("..") || key.contains('/') {
            return Err(Error::invalid(format!("sysctl \"{key}\" is not a net sysctl")));
        }
    }
    Ok(())
}

fn validate_interface_name(name: &str) -> Result<()> {
    let is_fine = !name.is_empty()
        && name.len() <= INTERFACE_NAME_LENGTH_MAX
        && name != "."
        && name != ".."
        && name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/' && byte != b':');
    if is_fine { Ok(()) } else { Err(Error::invalid(format!("interface name \"{name}\" is malformed"))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_generation_is_refused_and_an_equal_one_taken() {
        let mut desired = DesiredState::default();
        let state = |generation| ClusterNetState { generation, ..ClusterNetState::default() };
        assert!(desired.set_cluster_state(state(5)).is_ok());
        assert!(desired.set_cluster_state(state(4)).is_err());
        assert!(desired.set_cluster_state(state(5)).is_ok());
        assert_eq!(desired.cluster.generation, 5);
    }

    #[test]
    fn tunnels_are_known_while_an_endpoint_is_behind_them() {
        let remote = |address: u8, node: u8| RemoteEndpoint {
            addresses: vec![[10, 0, 1, address].into()],
            mac: [2, 0, 0, 0, 0, address],
            tunnel: [192, 168, 0, node].into(),
            responds_to_probes: false,
        };
        let state = |generation, remotes| {
            let remotes = [(NetworkId::from("n"), remotes)].into();
            ClusterNetState { generation, remotes, ..ClusterNetState::default() }
        };
        let walk = [
            vec![remote(1, 1), remote(2, 1), remote(3, 2)],
            vec![remote(2, 1), remote(3, 3)],
            vec![remote(3, 3), remote(4, 1)],
            vec![remote(3, 3)],
            vec![],
        ];
        let mut desired = DesiredState::default();
        for (generation, remotes) in (1..).zip(walk) {
            let next = state(generation, remotes.clone());
            let change = ClusterNetDelta::between(&desired.cluster, &next);
            desired.apply_cluster_delta(&change).unwrap();
            assert_eq!(desired.tunnel_peers(), remotes.iter().map(|remote| remote.tunnel).collect());
            let counted = desired.tunnels.clone();
            desired.set_cluster_state(next).unwrap();
            assert_eq!(desired.tunnels, counted);
        }
    }

    #[test]
    fn interface_names_are_what_the_kernel_takes() {
        assert!(validate_interface_name("br-0123456789ab").is_ok());
        for name in ["", "..", "a/b", "0123456789abcdef", "a b", "x:1"] {
            assert!(validate_interface_name(name).is_err(), "{name}");
        }
    }
}
