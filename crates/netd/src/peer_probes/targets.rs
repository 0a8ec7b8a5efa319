//! Derives from the desired state which tunnel paths to probe, and at which addresses.

use crate::backend_health::TunnelPath;
use crate::desired_kernel_state::{UnderlayLink, network_tunnel_id, tunnel_mtu};
use crate::desired_state::DesiredState;
use crate::nft::expression::IpFamily;
use crate::probe_frames::FrameAddresses;
use crate::routing_mesh::{node_number_from_address, node_number_to_mesh_address};
use skep_model::id::{NetworkId, TaskId};
use skep_model::network::{Protocol, mac_from_ip};
use skep_model::network_state::{ClusterNetState, DesiredNetwork, IngressBackend, NetworkKind, RemoteEndpoint};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

/// The default TCP destination port of probes, that of the discard service.
const DISCARD_PORT: u16 = 9;

/// The properties of a network that probes and their reports need.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ProbedNetwork {
    pub(super) name: String,
    pub(super) is_mesh: bool,
    pub(super) encrypted: bool,
    pub(super) vxlan_port: u16,
    pub(super) mtu: u32,
}

/// What netd probes at the far end of a tunnel: another node's load balancer on one network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ProbeTarget {
    pub(super) network: Arc<ProbedNetwork>,
    pub(super) addresses: FrameAddresses,
    /// Whether the managers say that the remote node answers probes. If this is not set, unanswered probes count as
    /// failures only after the node has answered at least once.
    pub(super) must_respond: bool,
    /// Whether the tunnel runs inside the WireGuard link, which measures the MTU itself.
    pub(super) is_linked: bool,
    /// The tasks that this node's load balancer reaches through the tunnel.
    pub(super) tasks: BTreeSet<TaskId>,
}

impl ProbeTarget {
    /// Whether the remote node might have stopped answering probes although it is reachable, judging by how this probe
    /// target differs from the `previous` one. The node could have been downgraded, or could run an older skep version
    /// that answers only on some ports. If so, the tunnel's probe history must be discarded.
    pub(super) fn must_reset_probe_history(&self, previous: &Self) -> bool {
        // The managers withdraw both the mark and the tasks of a node that is down. Its connections must still be reset.
        let was_declared_down = previous.must_respond && self.tasks.is_empty();
        let gets_first_task = previous.tasks.is_empty() && !self.tasks.is_empty();
        let has_changed = previous.must_respond || gets_first_task || previous.addresses != self.addresses;
        !self.must_respond && !was_declared_down && has_changed
    }

    /// Whether the full-size probes to the `previous` target had another size or took another path, inside or outside
    /// the link. Their losses then say nothing about this target.
    pub(super) fn needs_new_mtu_check(&self, previous: &Self) -> bool {
        self.network.mtu != previous.network.mtu || self.is_linked != previous.is_linked
    }
}

/// The load balancer backends on one network, keyed by the address to which their traffic is sent: the task's own
/// address on an overlay, or its node's address on the routing mesh.
#[derive(Default)]
struct BackendsByAddress<'a> {
    tasks: BTreeMap<IpAddr, Vec<&'a TaskId>>,
    /// For each node of the routing mesh, a published TCP port that it serves. Probes go to that port, because versions
    /// before 0.4 answer on no other.
    served_ports: BTreeMap<IpAddr, u16>,
}

/// The tunnel address of each probed node, by network and by the MAC address of its load balancer.
pub(super) type PeersByMac = BTreeMap<NetworkId, BTreeMap<[u8; 6], IpAddr>>;

/// Lists the tunnels to probe, each with the remote load balancer that the probes go to. `known` holds the load
/// balancers that have been probed so far.
pub(super) fn probe_targets(
    desired: &DesiredState,
    underlay: Option<UnderlayLink>,
    known: &PeersByMac,
) -> BTreeMap<TunnelPath, ProbeTarget> {
    let networks = desired.cluster.networks.iter();
    networks.filter_map(|network| targets_on_network(desired, network, underlay, known)).flatten().collect()
}

/// Lists the tunnels to other nodes on `network`, each with the load balancer to probe. `known` holds the load
/// balancers probed so far. Returns `None` while this node has no address on the network to send probes from.
fn targets_on_network(
    desired: &DesiredState,
    network: &DesiredNetwork,
    underlay: Option<UnderlayLink>,
    known: &PeersByMac,
) -> Option<Vec<(TunnelPath, ProbeTarget)>> {
    let cluster = &desired.cluster;
    let own = cluster.load_balancer_addresses.get(&network.id)?.addr();
    let own_ip = balancer_ipv4_inside_tunnel(network, own)?;
    let probed = Arc::new(ProbedNetwork {
        name: network.name.clone(),
        is_mesh: matches!(network.kind, NetworkKind::Mesh { .. }),
        encrypted: network.encrypted,
        vxlan_port: network_tunnel_id(network)?.port,
        mtu: tunnel_mtu(desired, network, underlay),
    });
    let backends = if probed.is_mesh { mesh_backends(cluster) } else { overlay_backends(cluster, network) };
    let mut endpoints_by_peer: BTreeMap<IpAddr, Vec<&RemoteEndpoint>> = BTreeMap::new();
    for remote in cluster.remote_endpoints_on_network(&network.id) {
        endpoints_by_peer.entry(remote.tunnel).or_default().push(remote);
    }
    let mut targets = Vec::new();
    for (peer, endpoints) in endpoints_by_peer {
        // A node that has left and joined again still sees its previous record among the nodes.
        if Some(peer) == cluster.data_path_address {
            continue;
        }
        let is_known = |endpoint: &&RemoteEndpoint| {
            known.get(&network.id).and_then(|peers| peers.get(&endpoint.mac)) == Some(&peer)
        };
        // On the mesh, the choice is ambiguous only after a host has joined again, and then the known endpoint is gone.
        let previous = || endpoints.iter().copied().find(is_known).filter(|_| !probed.is_mesh);
        let Some(balancer) = find_load_balancer(&endpoints, &backends, probed.is_mesh).or_else(previous) else {
            continue;
        };
        let Some(address) = balancer.addresses.first() else { continue };
        let Some(peer_ip) = balancer_ipv4_inside_tunnel(network, *address) else { continue };
        let peer_port = backends.served_ports.get(address).copied().unwrap_or(DISCARD_PORT);
        let target = ProbeTarget {
            network: probed.clone(),
            addresses: FrameAddresses { own_mac: mac_from_ip(own), own_ip, peer_mac: balancer.mac, peer_ip, peer_port },
            must_respond: balancer.responds_to_probes,
            is_linked: desired.active_link().is_some_and(|link| link.inner_destination(peer).is_some()),
            tasks: endpoints
                .iter()
                .flat_map(|endpoint| backends.task_ids_for_endpoint(endpoint))
                .copied()
                .cloned()
                .collect(),
        };
        targets.push((TunnelPath { peer, network: network.id.clone() }, target));
    }
    Some(targets)
}

/// Among the `endpoints` behind one remote host's tunnel address, picks the one that is the host's load balancer.
/// Returns `None` if that is ambiguous, as when the host has rejoined the swarm and is listed as two nodes.
fn find_load_balancer<'a>(
    endpoints: &[&'a RemoteEndpoint],
    backends: &BackendsByAddress<'_>,
    is_mesh: bool,
) -> Option<&'a RemoteEndpoint> {
    let mut candidates: Vec<_> = endpoints.iter().filter(|endpoint| endpoint.responds_to_probes).collect();
    if candidates.is_empty() {
        // Managers before 0.4 mark no endpoint, and none marks those of a node that is down. The mesh has only load
        // balancers, and on an overlay the load balancer is the endpoint that is not a backend.
        candidates
            .extend(endpoints.iter().filter(|endpoint| is_mesh || backends.task_ids_for_endpoint(endpoint).is_empty()));
    }
    match candidates[..] {
        [only] => Some(only),
        _ => None,
    }
}

impl<'a> BackendsByAddress<'a> {
    fn task_ids_for_endpoint(&self, endpoint: &RemoteEndpoint) -> &[&'a TaskId] {
        endpoint.addresses.first().and_then(|address| self.tasks.get(address)).map_or(&[], Vec::as_slice)
    }
}

fn mesh_backends(cluster: &ClusterNetState) -> BackendsByAddress<'_> {
    let mut backends = BackendsByAddress::default();
    for port in &cluster.ingress {
        for backend in &port.backends {
            let IngressBackend::Remote { task, node_address, .. } = backend else { continue };
            backends.tasks.entry(*node_address).or_default().push(task);
            if port.protocol == Protocol::Tcp {
                backends.served_ports.entry(*node_address).or_insert(port.published_port);
            }
        }
    }
    backends
}

fn overlay_backends<'a>(cluster: &'a ClusterNetState, network: &DesiredNetwork) -> BackendsByAddress<'a> {
    let mut backends = BackendsByAddress::default();
    let services = cluster.services.iter().filter(|service| service.network == network.id);
    for backend in services.flat_map(|service| &service.backends) {
        backends.tasks.entry(backend.address).or_default().push(&backend.task);
    }
    backends
}

/// Returns the IPv4 address that probes use for the load balancer with the allocated `address`. On an overlay, that is
/// `address` itself. On the routing mesh, it is the corresponding address in the mesh tunnel's own range.
fn balancer_ipv4_inside_tunnel(network: &DesiredNetwork, address: IpAddr) -> Option<Ipv4Addr> {
    let address = match network.kind {
        NetworkKind::Mesh { .. } => {
            node_number_to_mesh_address(IpFamily::V4, node_number_from_address(network, address)?)
        }
        _ => address,
    };
    match address {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    }
}
