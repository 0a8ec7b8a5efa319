//! Derives a node's assignments: exactly what its own tasks need, nothing else.

mod starting_tasks_dns;

use crate::node_link::{derive_link_state, is_excluded};
use crate::node_status::NODE_LEFT_MESSAGE;
use crate::overlay_network::{IpFamily, is_overlay};
use crate::store::{AddressOwner, Store};
use ipnet::IpNet;
use ring::hmac;
use skep_model::address_records::requested_records;
use skep_model::cluster::SecretBytes;
use skep_model::feature_level::FeatureLevel;
use skep_model::https_routing::ProxyRoutingTable;
use skep_model::id::{NetworkId, NodeId};
use skep_model::network::{NetworkSpec, mac_from_ip};
use skep_model::network_state::{
    ClusterNetState, DesiredIngressPort, DesiredNetwork, DesiredService, IngressBackend, NetworkKind,
    PeerEncryptionKeys, RemoteEndpoint, ServiceBackend, Subnet,
};
use skep_model::node::{ContainerNetworkAttachment, Node, NodeState};
use skep_model::node_link::LinkState;
use skep_model::secret::{Config, Secret};
use skep_model::service::{ClusterNetwork, EndpointMode, PortConfig, PublishMode, PullCredentials, Service};
use skep_model::task::{Task, TaskState};
use skep_settings::COMPOSE_READING_LABEL;
use starting_tasks_dns::dns_entries_with_starting_tasks;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// Network option that sets the MTU.
pub(crate) const MTU_OPTION: &str = "com.docker.network.driver.mtu";

pub(crate) const ENCRYPTED_OPTION: &str = "encrypted";
/// Maximum length of a DNS label.
const LABEL_LENGTH_MAX: usize = 63;

/// The complete desired state of one node.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Assignments {
    /// The tasks assigned to the node. Terminated tasks stay here until they are pruned from the task history, so that
    /// their containers can still be inspected; the node must never start them. The node must stop and remove any task
    /// that is not listed.
    pub tasks: BTreeMap<String, Arc<Task>>,
    /// The secrets used by the node's tasks that are meant to run, and the values of their variables.
    pub secrets: BTreeMap<String, Arc<Secret>>,
    pub configs: BTreeMap<String, Arc<Config>>,
    /// The node's desired network state. Its `generation` (sequence number) is filled in later, by the dispatcher that
    /// sends it to the node.
    pub network: ClusterNetState,
    pub proxy: ProxyRoutingTable,
}

/// Derives a node's assignments from the store.
pub fn derive_assignments(store: &Store, node: &NodeId) -> Assignments {
    let mut assignments = Assignments::default();
    for task in store.tasks_of_node(node.as_str()) {
        if task.status.state == TaskState::Orphaned {
            continue;
        }
        if task.should_run() {
            assignments.tasks.insert(task.id.0.clone(), Arc::clone(task));
            add_secrets_and_configs(store, task, &mut assignments);
        } else {
            assignments.tasks.insert(task.id.0.clone(), strip_registry_credentials(task));
        }
    }
    if let Some(node) = store.node(node.as_str()) {
        assignments.network = derive_network_state(store, node);
        assignments.proxy = crate::routes::table::build_proxy_table(store, node, |task| {
            task.status.state == TaskState::Running && !is_on_down_node(store, task) && accepts_new_connections(task)
        });
        let mut routed = store.services().filter(|service| crate::routes::table::has_https_routes(service));
        assignments.proxy.is_listed_in_dns = !assignments.proxy.sites.is_empty()
            && !assignments.proxy.is_relay
            && routed.any(|service| !requested_records(&service.spec.labels).is_empty());
    }
    assignments
}

/// Returns the task without its registry credentials. Used for tasks that no longer need to pull an image.
fn strip_registry_credentials(task: &Arc<Task>) -> Arc<Task> {
    if task.spec.container.pull_auth.is_empty() {
        return Arc::clone(task);
    }
    let mut bare = Task::clone(task);
    Arc::make_mut(&mut bare.spec).container.pull_auth = PullCredentials::default();
    Arc::new(bare)
}

fn add_secrets_and_configs(store: &Store, task: &Task, assignments: &mut Assignments) {
    for reference in &task.spec.container.secrets {
        if let Some(secret) = store.secret(reference.secret_id.as_str()) {
            assignments.secrets.insert(secret.id.0.clone(), Arc::clone(secret));
        }
    }
    for secret in crate::variables::values_for_task(store, task) {
        assignments.secrets.insert(secret.id.0.clone(), Arc::new(secret));
    }
    for reference in &task.spec.container.configs {
        if let Some(config) = store.config(reference.config_id.as_str()) {
            assignments.configs.insert(config.id.0.clone(), Arc::clone(config));
        }
    }
}

fn derive_network_state(store: &Store, node: &Node) -> ClusterNetState {
    let networks = overlays_needed_by_node(store, node);
    let port = store.cluster().map_or(0, |cluster| cluster.data_path_port);
    let own_addresses = |attachments: &BTreeMap<NetworkId, IpNet>| {
        let known = attachments.iter().filter(|(id, _)| networks.iter().any(|network| network.id == **id));
        known.map(|(id, net)| (id.clone(), *net)).collect()
    };
    let services = networks.iter().filter(|network| !network.spec.ingress);
    let serving = nodes_with_ingress_tasks(store);
    let holders: Vec<_> = networks.iter().map(|network| remote_holders(store, node, network, &serving)).collect();
    let link = derive_link_state(store, node, holders.iter().flatten().map(|(node, _)| &***node));
    let mut state = ClusterNetState {
        generation: 0,
        data_path_address: data_path_address(node),
        remotes: remote_endpoints(store, &networks, holders, link.as_ref()),
        link: link.map(Arc::new),
        leader_knows_link: true,
        load_balancer_addresses: own_addresses(&node.attachments),
        load_balancer_addresses_ipv6: own_addresses(&node.attachments_ipv6),
        node_addresses: routing_mesh_peer_addresses(store, node, &serving),
        services: services.flat_map(|network| services_on_network(store, network)).collect(),
        ingress: ingress_ports(store, node),
        networks: networks.iter().map(|network| to_desired_network(store, network, port)).collect(),
        keys: PeerEncryptionKeys::new(),
    };
    state.keys = derive_peer_encryption_keys(store, &state);
    // Sort so that equal states compare equal and deltas can be computed.
    state.sort();
    state
}

/// Derives a pairwise key for each peer that shares an encrypted network with the node. A pair's keys reveal nothing
/// about the traffic between other nodes.
fn derive_peer_encryption_keys(store: &Store, state: &ClusterNetState) -> PeerEncryptionKeys {
    let (Some(cluster), Some(own)) = (store.cluster(), state.data_path_address) else {
        return PeerEncryptionKeys::new();
    };
    let encrypted = state.networks.iter().filter(|network| network.encrypted);
    let peers: BTreeSet<IpAddr> = encrypted
        .flat_map(|network| state.remote_endpoints_on_network(&network.id))
        .map(|remote| remote.tunnel)
        .collect();
    let mut keys = PeerEncryptionKeys::new();
    for overlay_key in &cluster.overlay_keys {
        let root = hmac::Key::new(hmac::HMAC_SHA256, &overlay_key.key.0);
        for peer in &peers {
            let one = own.min(*peer);
            let other = own.max(*peer);
            let key = hmac::sign(&root, format!("skep overlay between {one} and {other}").as_bytes());
            keys.entry(*peer).or_default().push(SecretBytes(key.as_ref().to_vec()));
        }
    }
    keys
}

/// Returns the overlays used by the node's containers, plus the ingress network.
fn overlays_needed_by_node(store: &Store, node: &Node) -> Vec<Arc<ClusterNetwork>> {
    let mut ids = networks_used_by_node(store, node);
    ids.extend(store.ingress_network().map(|network| &network.id));
    let networks = ids.into_iter().filter_map(|id| store.network(id.as_str()));
    networks.filter(|network| is_overlay(network) && network.vni != 0).cloned().collect()
}

/// Returns the networks of the node's containers, both of tasks and standalone.
pub(crate) fn networks_used_by_node<'a>(store: &'a Store, node: &'a Node) -> BTreeSet<&'a NetworkId> {
    let tasks = store.tasks_of_node(node.id.as_str()).filter(|task| !task.status.state.is_terminal());
    let interfaces = tasks.flat_map(|task| task.attachments.iter().map(|interface| &interface.network));
    interfaces.chain(node.container_attachments.values().map(|interface| &interface.network)).collect()
}

fn to_desired_network(store: &Store, network: &ClusterNetwork, vxlan_port: u16) -> DesiredNetwork {
    let subnets =
        network.spec.ipam.iter().filter_map(|config| Some(Subnet { net: config.subnet?, gateway: config.gateway }));
    let vni = network.vni;
    let kind = match network.spec.ingress {
        true => NetworkKind::Mesh { vni, vxlan_port },
        false => NetworkKind::Overlay { vni, vxlan_port },
    };
    DesiredNetwork {
        id: network.id.clone(),
        name: network.spec.name.clone(),
        kind,
        subnets: subnets.collect(),
        internal: network.spec.internal,
        mtu: network.spec.options.get(MTU_OPTION).and_then(|mtu| mtu.parse().ok()).unwrap_or(0),
        dns: true,
        encrypted: is_network_encrypted(&network.spec),
        exits: store.fork_of(&network.spec.labels).map(|(_, fork)| fork.allowed.clone()).unwrap_or_default(),
    }
}

/// Whether the network's traffic between nodes is encrypted. Only the option's presence counts, not its value.
pub(crate) fn is_network_encrypted(spec: &NetworkSpec) -> bool {
    spec.options.contains_key(ENCRYPTED_OPTION)
}

/// Returns a node's tunnel address, if it has reported one.
fn data_path_address(node: &Node) -> Option<IpAddr> {
    node.data_path_address.parse().ok()
}

/// Lists the addresses of the load balancers and tasks on `network`, on all nodes except the node `own`.
///
/// `serving` holds the nodes that run a task of a service with an ingress port. If `own` is not one of them, its list
/// for the ingress network has only the load balancers of those nodes.
fn remote_holders<'a>(
    store: &'a Store,
    own: &Node,
    network: &ClusterNetwork,
    serving: &BTreeSet<&NodeId>,
) -> Vec<NodeWithAddresses<'a>> {
    let mut holders = match network.spec.ingress && !serving.contains(&own.id) {
        _ if is_excluded(store, own) => Vec::new(),
        true => balancer_addresses_of_nodes(store, network, serving),
        false => network_addresses_by_node(store, network),
    };
    holders.retain(|(node, _)| node.id != own.id && !is_excluded(store, node));
    holders
}

/// Turns the [`remote_holders`] of each of `networks` into endpoints.
fn remote_endpoints(
    store: &Store,
    networks: &[Arc<ClusterNetwork>],
    holders: Vec<Vec<NodeWithAddresses<'_>>>,
    link: Option<&LinkState>,
) -> BTreeMap<NetworkId, Vec<RemoteEndpoint>> {
    let peers = link.iter().flat_map(|link| &link.peers);
    let tunnels: BTreeMap<u16, IpAddr> = peers.map(|peer| (peer.number, peer.tunnel)).collect();
    let mut remotes: BTreeMap<NetworkId, Vec<RemoteEndpoint>> = BTreeMap::new();
    for (network, holders) in networks.iter().zip(holders) {
        let endpoints = holders.into_iter().filter_map(|(node, addresses)| {
            let tunnel = tunnels.get(&node.link_number).copied().or_else(|| data_path_address(node))?;
            let first = *addresses.first()?;
            let responds_to_probes = responds_to_probes(store, node, network, first);
            Some(RemoteEndpoint { addresses, mac: mac_from_ip(first), tunnel, responds_to_probes })
        });
        remotes.insert(network.id.clone(), endpoints.collect());
    }
    remotes
}

/// Whether other nodes can test their tunnel to `node` by probing `address`, which must be the node's load balancer
/// address on `network`. False for a node that is down and has no stranded task, because its host could have rejoined
/// as a new node with the same tunnel address.
fn responds_to_probes(store: &Store, node: &Node, network: &ClusterNetwork, address: IpAddr) -> bool {
    node.attachments.get(&network.id).is_some_and(|balancer| balancer.addr() == address)
        && (node.status.state != NodeState::Down || store.tasks_of_node(node.id.as_str()).any(|task| task.should_run()))
        && (!network.spec.ingress || node.feature_level() >= Some(FeatureLevel::PEER_PROBES))
}

type NodeWithAddresses<'a> = (&'a Arc<Node>, Vec<IpAddr>);

/// Returns the load balancer addresses of `nodes` on a network, in time proportional to `nodes` rather than to the
/// network's size.
fn balancer_addresses_of_nodes<'a>(
    store: &'a Store,
    network: &ClusterNetwork,
    nodes: &BTreeSet<&NodeId>,
) -> Vec<NodeWithAddresses<'a>> {
    let nodes = nodes.iter().filter_map(|id| store.node(id.as_str()));
    nodes.map(|node| (node, node_balancer_addresses(node, network))).collect()
}

/// Returns the addresses of every load balancer, task and standalone container on a network, each paired with its node.
fn network_addresses_by_node<'a>(store: &'a Store, network: &ClusterNetwork) -> Vec<NodeWithAddresses<'a>> {
    let used = store.allocated_addresses(network.id.as_str()).into_iter().flatten();
    let holders = used.filter_map(|(address, holder)| {
        let (node, addresses) = match holder {
            AddressOwner::Node(id) => {
                let node = store.node(id)?;
                (node, node_balancer_addresses(node, network))
            }
            AddressOwner::Task(id) => {
                let task = store.task(id).filter(|task| may_task_hold_addresses(task))?;
                let interfaces = task.attachments.iter().filter(|interface| interface.network == network.id);
                let addresses = interfaces.flat_map(|interface| interface.addresses.iter().map(IpNet::addr)).collect();
                (store.node(task.node_id.as_str())?, addresses)
            }
            AddressOwner::Container { node, attachment } => {
                let (node, interface) = find_container_attachment(store, node, attachment)?;
                (node, interface.addresses.iter().map(IpNet::addr).collect())
            }
            AddressOwner::Service(_) => return None,
        };
        // A holder appears once per address; keep only its first entry.
        (addresses.first() == Some(address)).then_some((node, addresses))
    });
    holders.collect()
}

fn find_container_attachment<'a>(
    store: &'a Store,
    node: &str,
    id: &str,
) -> Option<(&'a Arc<Node>, &'a ContainerNetworkAttachment)> {
    let node = store.node(node)?;
    node.container_attachments.get(id).map(|interface| (node, interface))
}

fn node_balancer_addresses(node: &Node, network: &ClusterNetwork) -> Vec<IpAddr> {
    let held = [&node.attachments, &node.attachments_ipv6];
    held.iter().filter_map(|held| held.get(&network.id)).map(IpNet::addr).collect()
}

/// Returns the addresses of the other nodes with which the node `own` may exchange routing mesh traffic.
fn routing_mesh_peer_addresses(store: &Store, own: &Node, serving: &BTreeSet<&NodeId>) -> BTreeSet<IpAddr> {
    let known: Vec<&Arc<Node>> = match serving.contains(&own.id) {
        true => store.nodes().collect(),
        false => serving.iter().filter_map(|id| store.node(id.as_str())).collect(),
    };
    let others = known.into_iter().filter(|node| node.id != own.id);
    others.flat_map(|node| node.description.addresses.iter().copied()).collect()
}

/// Returns the nodes that have a task behind an ingress port, whether or not the task is ready yet.
fn nodes_with_ingress_tasks(store: &Store) -> BTreeSet<&NodeId> {
    let services = store.services_with_ingress_ports().into_iter();
    let tasks = services.flat_map(|service| store.tasks_of_service(service.id.as_str()));
    tasks.filter(|task| may_task_hold_addresses(task)).map(|task| &task.node_id).collect()
}

/// Returns the networks whose endpoints affect a node: those of its containers, plus the ingress network if the node
/// runs a task of a service with an ingress port. The dispatcher recomputes the node's assignments when one of these
/// networks changes.
pub fn networks_affecting_node(store: &Store, node: &NodeId) -> BTreeSet<NetworkId> {
    let Some(node) = store.node(node.as_str()) else { return BTreeSet::new() };
    let mut ids: BTreeSet<NetworkId> = networks_used_by_node(store, node).into_iter().cloned().collect();
    let mut tasks = store.tasks_of_node(node.id.as_str()).filter(|task| !task.status.state.is_terminal());
    let publishes = |task: &Arc<Task>| store.service(task.service_id.as_str()).is_some_and(|s| has_ingress_port(s));
    if tasks.any(publishes) {
        ids.extend(store.ingress_network().map(|mesh| mesh.id.clone()));
    }
    ids
}

/// Whether a service has an allocated ingress port.
pub(crate) fn has_ingress_port(service: &Service) -> bool {
    let mut ports = service.endpoint.ports.iter();
    ports.any(|port| port.publish_mode == PublishMode::Ingress && port.published_port != 0)
}

/// Whether the task can have a container that uses its IP addresses. This is true from the task's assignment to a node
/// until it terminates.
pub(crate) fn may_task_hold_addresses(task: &Task) -> bool {
    task.status.state >= TaskState::Assigned && !task.status.state.is_terminal()
}

/// Names, virtual addresses and backends of the services on a network.
fn services_on_network(store: &Store, network: &ClusterNetwork) -> Vec<DesiredService> {
    let mut found = Vec::new();
    let owners = services_with_tasks_on_network(store, network);
    for service in store.services() {
        let config = service.spec.task.networks.iter().find(|config| config.target == network.id.as_str());
        if config.is_none() && !owners.contains(service.id.as_str()) {
            continue;
        }
        let backends = service_backends(store, service, &network.id);
        let has_vip = service.endpoint.spec.mode == EndpointMode::Vip;
        let vip = |family| {
            let vips = service.endpoint.virtual_ips.iter().filter(|vip| has_vip && vip.network == network.id);
            vips.map(|vip| vip.address.addr()).find(|address| IpFamily::from_address(*address) == family)
        };
        // A service that is being removed or moved off the network keeps its name while tasks still run there.
        if backends.is_empty() && (service.pending_delete || config.is_none()) {
            continue;
        }
        found.push(DesiredService {
            id: service.id.clone(),
            name: service.spec.name.clone(),
            aliases: config.map(|config| config.aliases.clone()).unwrap_or_default(),
            network: network.id.clone(),
            vip: vip(IpFamily::V4),
            vip_ipv6: vip(IpFamily::V6),
            by_source: service.spec.has_session_affinity(),
            resolves_to_own_task: has_vip && service.spec.labels.contains_key(COMPOSE_READING_LABEL),
            backends,
        });
    }
    let (on_live_nodes, on_down_nodes) = container_dns_entries(store, network);
    found.extend(on_live_nodes);
    // Such a container may well run, but must not draw clients from another that has its name.
    for entry in on_down_nodes {
        if !found.iter().flat_map(names_of_entry).any(|taken| names_of_entry(&entry).any(|name| name == taken)) {
            found.push(entry);
        }
    }
    found.extend(dns_entries_with_starting_tasks(store, &found));
    found
}

fn names_of_entry(entry: &DesiredService) -> impl Iterator<Item = &String> {
    std::iter::once(&entry.name).chain(&entry.aliases)
}

/// Returns DNS entries for standalone containers, which are resolved by name like services. Those on nodes that are down
/// come second.
fn container_dns_entries(store: &Store, network: &ClusterNetwork) -> (Vec<DesiredService>, Vec<DesiredService>) {
    let holders = store.allocated_addresses(network.id.as_str()).into_iter().flat_map(BTreeMap::values);
    let ids = holders.filter_map(|holder| match holder {
        AddressOwner::Container { node, attachment } => Some((&**node, &**attachment)),
        AddressOwner::Task(_) | AddressOwner::Node(_) | AddressOwner::Service(_) => None,
    });
    // A container appears once per address, so deduplicate.
    let ids: BTreeSet<(&str, &str)> = ids.collect();
    let mut on_live_nodes = Vec::new();
    let mut on_down_nodes = Vec::new();
    for (node, attachment) in ids {
        let Some((node, interface)) = find_container_attachment(store, node, attachment) else { continue };
        let Some((name, aliases)) = interface.names.split_first() else { continue };
        let backend = |net: &IpNet| ServiceBackend {
            task: attachment.into(),
            address: net.addr(),
            name: name.clone(),
            aliases: Vec::new(),
            weight: 1,
        };
        let entry = DesiredService {
            id: attachment.into(),
            name: name.clone(),
            aliases: aliases.to_vec(),
            network: network.id.clone(),
            vip: None,
            vip_ipv6: None,
            by_source: false,
            resolves_to_own_task: false,
            backends: interface.addresses.iter().map(backend).collect(),
        };
        if node.status.state != NodeState::Down {
            on_live_nodes.push(entry);
        } else if node.status.message != NODE_LEFT_MESSAGE {
            on_down_nodes.push(entry);
        }
    }
    (on_live_nodes, on_down_nodes)
}

/// Ids of services with a task on a network.
fn services_with_tasks_on_network<'a>(store: &'a Store, network: &ClusterNetwork) -> BTreeSet<&'a str> {
    let holders = store.allocated_addresses(network.id.as_str()).into_iter().flat_map(BTreeMap::values);
    let tasks = holders.filter_map(|holder| match holder {
        AddressOwner::Task(id) => store.task(id),
        AddressOwner::Node(_) | AddressOwner::Service(_) | AddressOwner::Container { .. } => None,
    });
    tasks.map(|task| task.service_id.as_str()).collect()
}

fn service_backends(store: &Store, service: &Service, network: &NetworkId) -> Vec<ServiceBackend> {
    let mut backends = Vec::new();
    let has_balancer = service.endpoint.spec.mode == EndpointMode::Vip;
    let has_names = |task: &&Arc<Task>| has_dns_names(task) && may_be_reachable(store, task);
    let is_ready = |task: &Task| {
        accepts_new_connections(task)
            && (task.status.state == TaskState::Running || (!has_balancer && is_started_but_not_listening(task)))
    };
    let tasks: Vec<_> = store.tasks_of_service(service.id.as_str()).filter(has_names).collect();
    let has_ready_task = tasks.iter().any(|task| is_ready(task));
    for task in tasks {
        let interfaces = task.attachments.iter().filter(|interface| interface.network == *network);
        let addresses = interfaces.flat_map(|interface| interface.addresses.iter().map(IpNet::addr));
        backends.extend(addresses.map(|address| ServiceBackend {
            task: task.id.clone(),
            address,
            name: task.container_name(),
            aliases: container_aliases(task),
            weight: u16::from(is_ready(task) || (!has_ready_task && is_reachable_while_starting(task))),
        }));
    }
    backends
}

/// Whether the task is far enough to be listed among its service's backends.
pub(crate) fn has_dns_names(task: &Task) -> bool {
    task.status.state == TaskState::Running || is_started_but_not_listening(task) || is_reachable_while_starting(task)
}

/// Under Compose, peers reach a container before it is healthy, and two health checks may depend on each other. Such a
/// task gets its peers' connections while its service has no better one. Published ports and routes still wait.
fn is_reachable_while_starting(task: &Task) -> bool {
    task.status.state == TaskState::Starting
        && task.status.container.is_some()
        && accepts_new_connections(task)
        && task.service_labels.contains_key(COMPOSE_READING_LABEL)
}

/// Returns the DNS aliases of a task's container. The container's host name is included only if it is a single DNS
/// label, because the node reports it, and a name with dots could impersonate another container.
pub(crate) fn container_aliases(task: &Task) -> Vec<String> {
    let Some(container) = &task.status.container else { return Vec::new() };
    let is_label = |name: &str| !name.is_empty() && name.len() <= LABEL_LENGTH_MAX && !name.contains('.');
    let short_id = container.container_id.short_id();
    let hostname = container.hostname.as_str();
    let hostname = Some(hostname).filter(|name| is_label(name) && *name != short_id);
    std::iter::once(short_id).chain(hostname).map(str::to_owned).collect()
}

/// Whether the task is running, and load balancers and DNS should list it.
fn is_running_backend(store: &Store, task: &Task) -> bool {
    task.status.state == TaskState::Running && may_be_reachable(store, task)
}

/// A task on a node that is down stays listed until it is told to stop. Each node's probes decide whether it is used.
fn may_be_reachable(store: &Store, task: &Task) -> bool {
    store.node(task.node_id.as_str()).is_some() && (task.should_run() || !is_on_down_node(store, task))
}

/// Whether the task's node is down or has been removed.
fn is_on_down_node(store: &Store, task: &Task) -> bool {
    store.node(task.node_id.as_str()).is_none_or(|node| node.status.state == NodeState::Down)
}

/// Whether a task without a health check has started its process, but is not yet used by load balancers because it does
/// not listen yet.
pub(crate) fn is_started_but_not_listening(task: &Task) -> bool {
    task.status.state == TaskState::Starting
        && task.status.container.as_ref().is_some_and(|container| container.awaits_ports)
        && accepts_new_connections(task)
}

/// Whether the task accepts new connections. A stopping or unhealthy task is draining and only keeps its existing ones.
pub(crate) fn accepts_new_connections(task: &Task) -> bool {
    task.desired_state <= TaskState::Complete && !task.status.draining
}

/// Lists all ingress ports with their backends. Every such port is open on every node.
fn ingress_ports(store: &Store, node: &Node) -> Vec<DesiredIngressPort> {
    let mut ingress = Vec::new();
    for service in store.services_with_ingress_ports() {
        let ports = service.endpoint.ports.iter();
        for port in ports.filter(|port| port.publish_mode == PublishMode::Ingress && port.published_port != 0) {
            if port.is_loopback && node.feature_level().is_some_and(|level| level < FeatureLevel::LOOPBACK_PORTS) {
                continue;
            }
            ingress.push(DesiredIngressPort {
                service: service.id.clone(),
                published_port: port.published_port,
                target_port: port.target_port,
                protocol: port.protocol,
                by_source: service.spec.has_session_affinity(),
                is_loopback: port.is_loopback,
                backends: ingress_backends(store, service, port, node),
            });
        }
    }
    ingress
}

/// Lists the backends of an ingress port. During a service update, tasks may have different target ports, or not
/// publish the port at all.
fn ingress_backends(store: &Store, service: &Service, port: &PortConfig, node: &Node) -> Vec<IngressBackend> {
    let is_it = |own: &&PortConfig| {
        (own.publish_mode, own.published_port, own.protocol) == (port.publish_mode, port.published_port, port.protocol)
    };
    let running = store.tasks_of_service(service.id.as_str()).filter(|task| is_running_backend(store, task));
    let publishing = running.filter_map(|task| Some((task, task.endpoint.ports.iter().find(is_it)?.target_port)));
    let backends = publishing.filter_map(|(task, target_port)| {
        ingress_backend(store, task, (target_port != port.target_port).then_some(target_port), node)
    });
    backends.collect()
}

fn ingress_backend(store: &Store, task: &Task, target_port: Option<u16>, node: &Node) -> Option<IngressBackend> {
    if task.node_id == node.id {
        let container = task.status.container.as_ref()?.container_id.clone();
        let draining = !accepts_new_connections(task);
        return Some(IngressBackend::Local { task: task.id.clone(), container, draining, target_port });
    }
    if !accepts_new_connections(task) {
        return None;
    }
    let node_address = routing_mesh_address(store, store.node(task.node_id.as_str())?)?;
    Some(IngressBackend::Remote { task: task.id.clone(), node_address, ipv6: task.status.has_ipv6() })
}

fn routing_mesh_address(store: &Store, node: &Node) -> Option<IpAddr> {
    let mesh = store.ingress_network()?;
    node.attachments.get(&mesh.id).map(IpNet::addr)
}

#[cfg(test)]
#[path = "node_assignments_tests.rs"]
mod tests;
