//! Decides whom a leader tells that the swarm has gone on without them, and whether a leader that is told so stops.
//!
//! After `swarm restore`, or when a copy of the only manager has taken over, the former managers still have a quorum
//! among themselves and know no address of their successor. But a backup that is restored as a test makes the same
//! claim. The workers tell the two apart: the swarm is where they are.

use crate::cluster_object::edit_cluster;
use crate::node_status::NODE_LEFT_MESSAGE;
use crate::store::Store;
use crate::store_command::Write;
use skep_model::Timestamp;
use skep_model::id::NodeId;
use skep_model::node::{Node, NodeState, Role};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

/// How long a former manager's address is called. It may belong to a stranger by then.
const NOTICE_PERIOD: Duration = Duration::from_secs(30 * 24 * 3600);
const ADDRESSES_MAX: usize = 16;

/// A leader that says that it has the later state of this swarm.
#[derive(Debug, Clone, Default)]
pub struct Successor {
    pub id: NodeId,
    pub hostname: String,
    /// The IP address from which it calls.
    pub address: String,
    /// The nodes that have a session with it.
    pub followers: BTreeSet<NodeId>,
}

/// What a successor's notice means for the leader that gets it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Stays,
    /// The successor has more workers, but those that are connected to neither leader can change that. They may be
    /// about to reconnect, as after a restart or a partition.
    DependsOnAbsentWorkers,
    Dismissed,
}

/// Returns the writes that note the addresses of the store's managers, which are about to be replaced.
pub fn record_replaced_managers(store: &Store, now: Timestamp) -> Vec<Write> {
    let addresses = store.nodes().filter_map(|node| Some(node.manager_status.as_ref()?.address.clone()));
    edit_cluster(store, |cluster| cluster.former_managers = addresses.map(|address| (address, now)).collect())
}

/// Returns the writes for an only manager that was at `previous` and is at `present`. It may be a copy, whose original
/// comes back.
pub fn record_move(store: &Store, previous: &str, present: &str, now: Timestamp) -> Vec<Write> {
    if store.managers().count() != 1 {
        return Vec::new();
    }
    edit_cluster(store, |cluster| {
        let addresses = &mut cluster.former_managers;
        addresses.entry(previous.to_owned()).or_insert(now);
        addresses.remove(present);
        if addresses.len() > ADDRESSES_MAX
            && let Some((oldest, _)) = addresses.iter().min_by_key(|(_, since)| **since)
        {
            addresses.remove(&oldest.clone());
        }
    })
}

/// Lists the addresses at which a former manager may lead a second swarm.
pub fn addresses_to_notify(store: &Store, now: Timestamp) -> Vec<String> {
    let Some(cluster) = store.cluster() else { return Vec::new() };
    let recent = cluster.former_managers.iter().filter(|(_, since)| now.duration_since(**since) < NOTICE_PERIOD);
    recent.map(|(address, _)| address.clone()).filter(|address| !belongs_to_member(store, address)).collect()
}

fn belongs_to_member(store: &Store, address: &str) -> bool {
    let host = address.parse::<SocketAddr>().map(|address| address.ip().to_string());
    store.nodes().any(|node| match &node.manager_status {
        Some(manager) => manager.address == address,
        None => node.status.state == NodeState::Ready && host.as_ref() == Ok(&node.status.address),
    })
}

/// Compares the workers of the leader `own` that are `connected` to it with those that follow `successor`.
pub fn count_workers(store: &Store, own: &NodeId, connected: &BTreeSet<NodeId>, successor: &Successor) -> Verdict {
    // That is a deposed leader of this very swarm, whose sessions are out of date.
    if successor.id != *own && store.node(successor.id.as_str()).is_some() {
        return Verdict::Stays;
    }
    // A worker gets a new id when a backup is restored on it.
    let has_become_successor = |node: &Node| {
        successor.id != *own
            && node.description.hostname == successor.hostname
            && node.status.address == successor.address
            && node.status.message != NODE_LEFT_MESSAGE
    };
    let workers = store.nodes().filter(|node| node.role == Role::Worker);
    let (kept, away): (Vec<_>, Vec<_>) = workers.partition(|node| connected.contains(&node.id));
    let taken = away.iter().filter(|node| successor.followers.contains(&node.id) || has_become_successor(node));
    let taken = taken.count();
    let absent = away.len() - taken;
    if taken > kept.len() + absent {
        Verdict::Dismissed
    } else if taken > kept.len() {
        Verdict::DependsOnAbsentWorkers
    } else {
        Verdict::Stays
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::edit::set_node_state;
    use crate::testing::TestCluster;

    fn swarm() -> TestCluster {
        let mut world = TestCluster::with_current_version_nodes(3);
        world.make_n1_the_only_manager();
        world
    }

    fn ids(names: &[&str]) -> BTreeSet<NodeId> {
        names.iter().map(|name| NodeId::from(*name)).collect()
    }

    #[test]
    fn a_leader_stops_only_if_more_workers_are_with_the_other() {
        let world = swarm();
        for (id, followers, connected, expected) in [
            ("restored", &["n2"][..], &["n1"][..], Verdict::DependsOnAbsentWorkers),
            ("n1", &["n1", "n2", "n3"], &["n1"], Verdict::Dismissed),
            // A test restore, also while the workers are away, or with one of them.
            ("restored", &["restored"], &["n1", "n2", "n3"], Verdict::Stays),
            ("restored", &["restored"], &["n1"], Verdict::Stays),
            ("restored", &["n2"], &["n1", "n3"], Verdict::Stays),
            // The leader has reached itself at its previous address.
            ("n1", &["n1", "n2"], &["n1", "n2"], Verdict::Stays),
            ("n3", &["n2", "n3"], &["n1"], Verdict::Stays),
        ] {
            let successor = Successor { id: id.into(), followers: ids(followers), ..Successor::default() };
            let verdict = count_workers(&world.store, &"n1".into(), &ids(connected), &successor);
            assert_eq!(verdict, expected, "{id} with {followers:?}, against {connected:?}");
        }
    }

    #[test]
    fn a_worker_on_which_the_backup_was_restored_counts_unless_it_was_seen_leaving() {
        let mut world = swarm();
        let worker = Node::clone(world.store.node("n2").unwrap());
        let successor = Successor {
            id: "restored".into(),
            hostname: worker.description.hostname,
            address: worker.status.address,
            followers: ids(&["restored", "n3"]),
        };
        assert_eq!(count_workers(&world.store, &"n1".into(), &ids(&["n1"]), &successor), Verdict::Dismissed);
        let left = set_node_state(&world.store, &worker.id, NodeState::Down, NODE_LEFT_MESSAGE);
        world.apply_writes(left.unwrap()).unwrap();
        let verdict = count_workers(&world.store, &"n1".into(), &ids(&["n1"]), &successor);
        assert_eq!(verdict, Verdict::DependsOnAbsentWorkers);
    }

    #[test]
    fn a_previous_address_is_called_for_a_limited_time_from_each_move() {
        let mut world = swarm();
        let [one, two] = ["198.51.100.1:2377", "198.51.100.2:2377"];
        let start_after_move = |world: &mut TestCluster, previous, present| {
            let writes = record_move(&world.store, previous, present, world.now);
            if !writes.is_empty() {
                world.apply_writes(writes).unwrap();
            }
            addresses_to_notify(&world.store, world.now)
        };
        assert_eq!(start_after_move(&mut world, one, two), [one]);
        world.advance_clock(NOTICE_PERIOD.as_secs());
        assert!(start_after_move(&mut world, one, two).is_empty());
        assert_eq!(start_after_move(&mut world, two, one), [two]);
        assert_eq!(start_after_move(&mut world, one, two), [one]);
    }
}
