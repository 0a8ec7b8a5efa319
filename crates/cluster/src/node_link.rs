//! Derives what each node must know of the WireGuard link: its peers, their endpoints, and the relays.

use crate::store::Store;
use skep_model::id::NodeId;
use skep_model::node::{Node, NodeState, Role};
use skep_model::node_link::{
    DIRECT_BLOCK, Encryption, InnerAddresses, KEY_ROTATION_LABEL, LinkNode, LinkState, NODE_NUMBER_MAX,
    PLAIN_CHECK_LABEL, PublicKey, RELAYS_MAX, SHARED_ADDRESS_SPACE, is_public_address,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

/// In a larger swarm, a worker is linked only to the managers and to the nodes that it has tunnels to.
pub const FULL_MESH_NODES_MAX: usize = 256;
const ENDPOINTS_MAX: usize = 6;

pub(crate) fn encryption(store: &Store) -> Encryption {
    store.cluster().map_or(Encryption::Off, |cluster| cluster.encryption)
}

/// Returns the node's key, unless it cannot take part in the link.
pub(crate) fn usable_key(node: &Node) -> Option<PublicKey> {
    // The link's routes would cut the node off from such a network.
    let range = InnerAddresses::Ipv4.range();
    let description = &node.description;
    let uses_range = description.subnets.iter().any(|subnet| range.contains(subnet))
        || description.addresses.iter().any(|address| range.contains(address));
    description.link_key.as_slice().try_into().ok().filter(|_| !uses_range)
}

fn is_member(node: &Node) -> bool {
    node.link_number != 0 && usable_key(node).is_some()
}

/// Returns the fixed address at which other nodes reach `node` through the link, if it has one.
pub fn link_address(store: &Store, node: &Node) -> Option<IpAddr> {
    let is_linked = encryption(store) != Encryption::Off && is_member(node);
    is_linked.then(|| inner_addresses(store).address(DIRECT_BLOCK, node.link_number))
}

/// Whether the node must have no tunnels, because they would not be encrypted.
pub(crate) fn is_excluded(store: &Store, node: &Node) -> bool {
    let lacks_number = || node.link_number == 0 && store.node_count() >= usize::from(NODE_NUMBER_MAX);
    encryption(store) == Encryption::Required && (usable_key(node).is_none() || lacks_number())
}

/// Whether the links of other workers depend on `worker` only if they have tunnels to it. This holds for `store`, and for
/// the store before a command that has changed `changed_nodes` nodes, of which none is a manager.
pub(crate) fn is_known_only_to_peers(store: &Store, worker: &Node, changed_nodes: usize) -> bool {
    let count = store.node_count();
    let has_ipv4 = |node: &Node| node.data_path_address.parse::<IpAddr>().is_ok_and(|address| address.is_ipv4());
    let may_decide_inner_addresses = has_ipv4(worker) && !store.managers().any(|manager| has_ipv4(manager));
    // Which nodes are excluded changes as the count passes this limit.
    let may_have_passed_number_limit = count.abs_diff(NODE_NUMBER_MAX.into()) <= changed_nodes;
    count > FULL_MESH_NODES_MAX + changed_nodes && !may_have_passed_number_limit && !may_decide_inner_addresses
}

fn inner_addresses(store: &Store) -> InnerAddresses {
    let mut addresses = store.nodes().filter_map(|node| node.data_path_address.parse::<IpAddr>().ok());
    if addresses.all(|address| address.is_ipv6()) { InnerAddresses::Ipv6 } else { InnerAddresses::Ipv4 }
}

/// Derives the link of `own`, which has tunnels to `tunnel_peers`.
pub(crate) fn derive_link_state<'a>(
    store: &'a Store,
    own: &Node,
    tunnel_peers: impl Iterator<Item = &'a Node>,
) -> Option<LinkState> {
    let cluster = store.cluster().filter(|cluster| cluster.encryption != Encryption::Off && is_member(own))?;
    let relays = relay_blocks(store);
    let describe = |node: &Node| {
        Some(LinkNode {
            name: node.description.hostname.clone(),
            number: node.link_number,
            key: usable_key(node).filter(|_| node.link_number != 0)?,
            relay_block: relays.get(&node.id).copied(),
            tunnel: node.data_path_address.parse().ok()?,
            endpoints: endpoints(node, own),
            is_down: node.status.state == NodeState::Down,
        })
    };
    let mut others: Vec<&Node> = match own.manager_status.is_some() || store.node_count() <= FULL_MESH_NODES_MAX {
        true => store.nodes().map(|node| &**node).collect(),
        false => store.managers().map(|node| &**node).chain(tunnel_peers).collect(),
    };
    // Of several nodes with one data path address, the first in this order keeps it.
    others
        .sort_by_cached_key(|node| (is_member(node), node.status.state == NodeState::Down, node.link_number, &node.id));
    others.dedup_by(|one, other| one.id == other.id);
    let mut state = LinkState {
        is_required: cluster.encryption == Encryption::Required,
        inner: inner_addresses(store),
        vxlan_port: cluster.data_path_port,
        key_rotation: cluster.spec.labels.get(KEY_ROTATION_LABEL).cloned().unwrap_or_default(),
        checks_plain: cluster.spec.labels.contains_key(PLAIN_CHECK_LABEL),
        keeps_key_in_memory: cluster.spec.auto_lock_managers && own.role == Role::Manager,
        own: describe(own)?,
        peers: Vec::new(),
        plain_nodes: BTreeMap::new(),
    };
    let mut taken = BTreeSet::from([state.own.tunnel]);
    for node in others.into_iter().filter(|node| node.id != own.id) {
        if let Some(mut peer) = describe(node) {
            if !taken.insert(peer.tunnel) {
                peer.tunnel = state.inner.address(DIRECT_BLOCK, peer.number);
            }
            state.peers.push(peer);
        } else if let Ok(address) = node.data_path_address.parse()
            && node.status.state != NodeState::Down
        {
            taken.insert(address);
            state.plain_nodes.insert(address, node.description.hostname.clone());
        }
    }
    state.peers.sort_by_key(|peer| peer.tunnel);
    Some(state)
}

/// Lets a node's link try the address at which its session has reached the manager that advertises `advertised`.
pub fn add_manager_endpoint(store: &Store, link: &mut LinkState, advertised: &str, seen_at: IpAddr) {
    let manager = store.managers().find(|node| node.manager_status.as_ref().is_some_and(|it| it.address == advertised));
    if let Some(manager) = manager
        && let Some(peer) = link.peers.iter_mut().find(|peer| peer.number == manager.link_number)
        && !seen_at.is_loopback()
        && !peer.endpoints.contains(&seen_at)
    {
        peer.endpoints.push(seen_at);
    }
}

/// Gives each manager a block. It follows from the manager's number where possible, so that a promotion or demotion
/// seldom moves the others.
fn relay_blocks(store: &Store) -> BTreeMap<&NodeId, u8> {
    let mut managers: Vec<_> = store.managers().filter(|node| node.role == Role::Manager && is_member(node)).collect();
    managers.sort_by_key(|node| node.link_number);
    let mut blocks = BTreeMap::new();
    for node in managers.into_iter().take(RELAYS_MAX.into()) {
        let mut candidates = (1..=RELAYS_MAX).cycle().skip(usize::from(node.link_number - 1));
        let free = candidates.find(|block| !blocks.values().any(|taken| taken == block));
        blocks.extend(free.map(|block| (&node.id, block)));
    }
    blocks
}

/// Lists the addresses at which `from` may reach `node`, those in a shared private network first. Other private
/// addresses are left out, because providers take packets to them for a scan.
fn endpoints(node: &Node, from: &Node) -> Vec<IpAddr> {
    let advertised = node.manager_status.as_ref().and_then(|status| status.address.parse::<SocketAddr>().ok());
    let known = [node.data_path_address.parse().ok(), node.status.address.parse().ok(), advertised.map(|it| it.ip())];
    let known = known.into_iter().flatten();
    let own = node.description.addresses.iter().copied();
    let is_shared = |address: &IpAddr| {
        let mut subnets = from.description.subnets.iter().filter(|subnet| subnet.prefix_len() >= 8);
        !is_public_address(*address)
            && !SHARED_ADDRESS_SPACE.contains(address)
            && subnets.any(|subnet| subnet.contains(address))
    };
    let shared = known.clone().chain(own.clone()).filter(is_shared).take(ENDPOINTS_MAX / 2);
    let has_family = |address: &IpAddr| from.description.addresses.iter().any(|it| it.is_ipv4() == address.is_ipv4());
    let public = own.filter(|address| is_public_address(*address) && has_family(address));
    let mut listed = from.description.addresses.clone();
    shared.chain(known).chain(public).filter(|address| listed.insert(*address)).take(ENDPOINTS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(seen: &str, addresses: &[&str]) -> Node {
        let mut node = Node { data_path_address: seen.into(), ..Node::default() };
        node.status.address = seen.into();
        for net in addresses.iter().map(|text| text.parse::<ipnet::IpNet>().unwrap()) {
            node.description.addresses.insert(net.addr());
            node.description.subnets.insert(net.trunc());
        }
        node
    }

    #[test]
    fn a_shared_private_network_comes_first_and_others_are_left_out() {
        let target = node("192.0.2.1", &["10.1.0.1/24", "10.2.0.1/24", "192.168.122.1/24", "2001:db8::1/64"]);
        let list = |from| endpoints(&target, &from).iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(list(node("192.0.2.2", &["10.2.0.2/24", "192.168.122.1/24"])), ["10.2.0.1", "192.0.2.1"]);
        assert_eq!(list(node("2001:db8:1::2", &["2001:db8:1::2/64"])), ["192.0.2.1", "2001:db8::1"]);
    }

    #[test]
    fn a_node_whose_network_uses_the_inner_range_takes_no_part() {
        for (address, takes_part) in [("198.19.3.4/24", false), ("198.19.249.4/24", true)] {
            let mut node = node("192.0.2.1", &[address]);
            node.description.link_key = vec![1; 32];
            assert_eq!(usable_key(&node).is_some(), takes_part);
        }
    }
}
