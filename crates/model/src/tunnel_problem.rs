//! Explains what a node's probes have found: which two nodes are affected, the likely cause, and what to do.

use crate::feature_level::FeatureLevel;
use crate::network_state::peer_health::{LinkFault, PeerProblem, PeerProblemKind};
use crate::node::{Node, NodeState, TunnelProblem};
use crate::node_link::{InnerAddresses, LINK_PORT, is_public_address};
use crate::stored::UnknownFields;
use std::net::IpAddr;

/// Maximum number of networks that a description names.
const NETWORKS_NAMED_MAX: usize = 3;
/// Maximum length of a network's name in a description. The name comes from the reporting node.
const NETWORK_NAME_LENGTH_MAX: usize = 64;
const REASON_LENGTH_MAX: usize = 200;

/// The node at one end of an overlay tunnel, as needed to describe a tunnel problem: its display name and, if
/// available, its node object. On a worker node the object is not available, since it knows only its own name and the
/// peer's address.
#[derive(Debug, Clone)]
pub struct TunnelEndpointNode<'a> {
    name: String,
    node: Option<&'a Node>,
}

impl<'a> TunnelEndpointNode<'a> {
    pub fn from_name(name: &str) -> Self {
        Self { name: name.to_owned(), node: None }
    }

    pub fn from_node(node: &'a Node) -> Self {
        Self { name: node.description.hostname.clone(), node: Some(node) }
    }

    /// Builds the tunnel end for the node in `nodes` that has the data path address `address`. Prefers a node that is
    /// not down, because a host that has rejoined the swarm is listed twice.
    pub fn from_address(address: IpAddr, nodes: impl Iterator<Item = &'a Node>) -> Self {
        let address = address.to_string();
        let candidates = nodes.filter(|node| node.has_tunnel_address(&address));
        let node = candidates.min_by_key(|node| (node.status.state == NodeState::Down, node.link_number));
        node.map_or_else(|| Self::from_name(&address), Self::from_node)
    }

    /// Returns this end's node if it is behind NAT, meaning that it connects to the managers from an address that none
    /// of its interfaces has.
    fn node_behind_nat(&self) -> Option<&'a Node> {
        let node = self.node?;
        let seen: IpAddr = node.status.address.parse().ok()?;
        let own = &node.description.addresses;
        (!own.is_empty() && !own.contains(&seen)).then_some(node)
    }
}

/// Explains a `problem` that the node `own` has with `peer`.
pub fn explain_peer_problem(
    problem: &PeerProblem,
    own: &TunnelEndpointNode<'_>,
    peer: &TunnelEndpointNode<'_>,
) -> TunnelProblem {
    let is_unencrypted = problem.kind == PeerProblemKind::Unencrypted;
    let blocks_traffic = problem.kind != PeerProblemKind::Mtu && !is_unencrypted;
    let verb = match problem.kind {
        PeerProblemKind::Unreachable | PeerProblemKind::OneWay => "reach",
        PeerProblemKind::Mtu => "send full-size packets to",
        PeerProblemKind::Unencrypted => "encrypt its traffic to",
    };
    let (cause, remedy) = match &problem.link_fault {
        _ if blocks_traffic && peer.node.is_some_and(|node| node.status.state == NodeState::Down) => (
            format!("{} is down, and learns of no new node or task even if its machine runs", peer.name),
            format!("start skep on {}", peer.name),
        ),
        Some(fault) => diagnose_link(fault, problem, own, peer),
        None if blocks_traffic => diagnose_unresponsive_peer(problem, own, peer),
        None => diagnose_tunnel_mtu_problem(problem, own, peer),
    };
    let networks = match problem.networks.is_empty() {
        true => String::new(),
        false => format!(" on {}", list_networks(&problem.networks)),
    };
    let description = format!("{} cannot {verb} {}{networks}: {cause}", own.name, peer.name);
    TunnelProblem {
        peer_address: problem.peer.to_string(),
        blocks_traffic,
        description,
        remedy,
        is_unencrypted,
        unknown: UnknownFields::NONE,
    }
}

fn diagnose_link(
    fault: &LinkFault,
    problem: &PeerProblem,
    own: &TunnelEndpointNode<'_>,
    peer: &TunnelEndpointNode<'_>,
) -> (String, String) {
    let peer_name = &peer.name;
    let is_required = match fault {
        LinkFault::Silent { is_required } => *is_required,
        LinkFault::NoDevice(reason) => {
            let reason: String = reason.chars().filter(|one| !one.is_control()).take(REASON_LENGTH_MAX).collect();
            let remedy =
                format!("give {} the module wireguard or /dev/net/tun, and keep {LINK_PORT}/udp free", own.name);
            return (format!("WireGuard does not start: {reason}"), remedy);
        }
        LinkFault::NoMember if peer.node.is_some_and(|node| node.feature_level() >= Some(FeatureLevel::NODE_LINK)) => {
            let cause = format!("{peer_name} has no key, or its own network uses {}", InnerAddresses::Ipv4.range());
            return (cause, format!("see the log and the routes of {peer_name}"));
        }
        LinkFault::NoMember => {
            return (format!("it needs skep {}", FeatureLevel::NODE_LINK), format!("upgrade {peer_name}"));
        }
    };
    let cause = match problem.kind {
        PeerProblemKind::Unencrypted => format!("nothing passes on {LINK_PORT}/udp, so they use plain VXLAN"),
        _ if problem.other_networks_work => format!("it must be encrypted, and neither {LINK_PORT}/udp nor ESP passes"),
        _ if is_required => format!("encryption is required, and nothing passes on {LINK_PORT}/udp"),
        _ => format!("nothing passes on {LINK_PORT}/udp or {}/udp; unless it is down, UDP is blocked", problem.port),
    };
    let mut remedy = format!(
        "allow {LINK_PORT}/udp between {} and {peer_name}, also for large packets and in the provider's firewall",
        own.name
    );
    let is_public = |address: &String| address.parse().is_ok_and(is_public_address);
    for (manager, other) in [own.node.zip(peer.node), peer.node.zip(own.node)].into_iter().flatten() {
        if manager.manager_status.is_some()
            && !is_public(&manager.data_path_address)
            && is_public(&other.status.address)
        {
            let name = &manager.description.hostname;
            remedy += &format!("; if {name} is behind NAT, run there: skep swarm address --advertise-addr PUBLIC");
        }
    }
    (cause, remedy)
}

fn diagnose_unresponsive_peer(
    problem: &PeerProblem,
    own: &TunnelEndpointNode<'_>,
    peer: &TunnelEndpointNode<'_>,
) -> (String, String) {
    let port = format!("{}/udp", problem.port);
    let own_name = &own.name;
    let peer_name = &peer.name;
    let own_address = own.node.and_then(|node| node.data_path_address.parse::<IpAddr>().ok());
    if let Some(own_address) = own_address.filter(|address| address.is_ipv4() != problem.peer.is_ipv4()) {
        let cause =
            format!("their data path addresses, {own_address} and {}, are of different IP families", problem.peer);
        return (
            cause,
            "use encryption, with skep 0.5 on both, or give all nodes addresses of one family: skep swarm address \
             --advertise-addr ADDRESS"
                .to_owned(),
        );
    }
    if problem.other_networks_work && problem.only_encrypted {
        let cause = "unencrypted networks work, so a firewall probably blocks ESP".to_owned();
        return (cause, format!("allow IP protocol 50 between {own_name} and {peer_name}"));
    }
    if problem.other_networks_work {
        let cause = "other networks work, so one of the two probably has an outdated network state".to_owned();
        return (
            cause,
            "check that both daemons run and reach a manager, then: skep network verify --all-nodes".to_owned(),
        );
    }
    let mut behind_nat = [peer, own].into_iter().filter_map(TunnelEndpointNode::node_behind_nat);
    if let Some(node) = behind_nat.clone().find(|node| node.data_path_address != node.status.address) {
        let name = &node.description.hostname;
        let public = &node.status.address;
        let cause =
            format!("{name} is behind NAT: it advertises {}, but connects from {public}", node.data_path_address);
        return (
            cause,
            format!(
                "forward {port} to {name}, for HTTPS routes also 443/tcp, and run there: \
                 skep swarm address --advertise-addr {public}"
            ),
        );
    }
    let open_port =
        format!("allow {port} between {own_name} and {peer_name} in both directions, in any conntrack state");
    if let Some(node) = behind_nat.next() {
        let cause = format!(
            "{port} is probably closed, or the NAT in front of {} does not forward it",
            node.description.hostname
        );
        return (cause, open_port);
    }
    match problem.kind {
        PeerProblemKind::OneWay => {
            (format!("packets arrive only from {peer_name}, so {port} is probably closed towards it"), open_port)
        }
        PeerProblemKind::Unreachable | PeerProblemKind::Mtu | PeerProblemKind::Unencrypted => {
            (format!("nothing arrives from it; unless it is down, {port} is probably closed"), open_port)
        }
    }
}

fn diagnose_tunnel_mtu_problem(
    problem: &PeerProblem,
    own: &TunnelEndpointNode<'_>,
    peer: &TunnelEndpointNode<'_>,
) -> (String, String) {
    let mtu = problem.mtu;
    match problem.peer_mtu.filter(|peer_mtu| *peer_mtu < mtu) {
        Some(peer_mtu) => (
            format!("the tunnel's MTU is {mtu} on {}, but {peer_mtu} on {}", own.name, peer.name),
            format!(
                "give all nodes' links the same MTU, or create the networks with --opt com.docker.network.driver.mtu={peer_mtu}"
            ),
        ),
        // The link has tried every size.
        None if problem.networks.is_empty() => (
            "only packets below 700 bytes pass, so large responses hang".to_owned(),
            format!("repair the path that skep network verify shows for {}, or close {LINK_PORT}/udp on it", peer.name),
        ),
        None => (
            format!("small packets pass and those of {mtu} bytes are lost, so the path has a smaller MTU"),
            "lower the MTU of the nodes' links to that of the path: ip link set LINK mtu BYTES".to_owned(),
        ),
    }
}

fn list_networks(networks: &[String]) -> String {
    let printable = |name: &String| name.chars().filter(char::is_ascii_graphic).take(NETWORK_NAME_LENGTH_MAX).collect();
    let mut names: Vec<String> = networks.iter().map(printable).collect();
    names.sort_unstable();
    names.truncate(NETWORKS_NAMED_MAX);
    let names = names.join(", ");
    match networks.len() {
        ..=1 => format!("network {names}"),
        2..=NETWORKS_NAMED_MAX => format!("networks {names}"),
        count => format!("networks {names} and {} more", count - NETWORKS_NAMED_MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(seen_as: &str, change: impl FnOnce(&mut PeerProblem)) -> String {
        let peer = IpAddr::from([10, 0, 0, 2]);
        let mut node = Node { data_path_address: peer.to_string(), ..Node::default() };
        node.description.hostname = "b".into();
        node.description.addresses.insert(peer);
        node.status.address = seen_as.into();
        let mut problem = PeerProblem {
            link_fault: None,
            peer,
            kind: PeerProblemKind::Unreachable,
            networks: vec!["back".into()],
            only_encrypted: false,
            other_networks_work: false,
            port: 4789,
            mtu: 1450,
            peer_mtu: None,
        };
        change(&mut problem);
        let peer = TunnelEndpointNode::from_address(peer, [&node].into_iter());
        let mut own = Node { data_path_address: "10.0.0.1".into(), ..Node::default() };
        own.description.hostname = "a".into();
        explain_peer_problem(&problem, &TunnelEndpointNode::from_node(&own), &peer).description
    }

    #[test]
    fn a_description_names_both_nodes_and_the_likely_cause() {
        let closed = describe("10.0.0.2", |_| {});
        assert!(closed.starts_with("a cannot reach b on network back: ") && closed.contains("4789/udp"), "{closed}");
        assert!(
            describe("192.0.2.7", |_| {})
                .ends_with("b is behind NAT: it advertises 10.0.0.2, but connects from 192.0.2.7")
        );
        assert!(describe("10.0.0.2", |problem| problem.kind = PeerProblemKind::Mtu).contains("smaller MTU"));
        let mixed = describe("10.0.0.2", |problem| problem.peer = "fd00::2".parse().unwrap());
        assert!(mixed.ends_with("10.0.0.1 and fd00::2, are of different IP families"), "{mixed}");
        let encrypted = describe("10.0.0.2", |problem| {
            problem.only_encrypted = true;
            problem.other_networks_work = true;
        });
        assert!(encrypted.ends_with("blocks ESP"), "{encrypted}");
    }
}
