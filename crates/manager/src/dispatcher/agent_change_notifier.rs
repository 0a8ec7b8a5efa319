//! Notifies the streams of the agents that a store change affects, and tracks which network state each node has
//! applied. This is kept in memory only, so a new leader rebuilds it from the nodes' reports; until then, calls that
//! wait for a network state time out.

use super::session_registry::{AgentSession, SessionStreamWakers};
use crate::store_handle::{StoreChangeEvent, StoreHandle};
use skep_cluster::affected_nodes::AffectedNodes;
use skep_model::Error;
use skep_model::id::{NetworkId, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::watch;

/// Wakes the gRPC streams to a node's agent when a store change affects that node. Also tracks which changes each node
/// has been sent, and which it has applied.
#[derive(Default)]
pub(crate) struct AgentChangeNotifier {
    table: Mutex<SubscriberTable>,
    /// A counter that is incremented whenever a node is sent changes or reports having applied them. It wakes the calls
    /// that wait for nodes to catch up.
    reports: watch::Sender<u64>,
}

#[derive(Default)]
struct SubscriberTable {
    /// Raft index up to which all affected nodes have been notified.
    routed: u64,
    nodes: BTreeMap<NodeId, NodeSubscription>,
    /// For each network, the nodes whose assignments depend on it.
    users: BTreeMap<NetworkId, BTreeSet<NodeId>>,
}

#[derive(Default)]
struct NodeSubscription {
    /// Number of the session that this entry belongs to.
    session: u64,
    wakers: SessionStreamWakers,
    networks: BTreeSet<NetworkId>,
    /// Raft index of the last change that affects the node's assignments.
    concerned: u64,
    /// Raft index up to which all changes have been sent to the node.
    looked_at: u64,
    /// Generation (sequence number) of the last network state that was sent to the node.
    sent: u64,
    /// Generation (sequence number) of the last network state that the node applied to its kernel.
    applied: u64,
}

/// Passes each store change to the notifier `routes`, which wakes the gRPC streams to the affected nodes. Runs for as
/// long as the store exists.
pub(crate) async fn run_agent_change_notifier(store: &StoreHandle, routes: &AgentChangeNotifier) -> Result<(), Error> {
    let mut changes = store.subscribe_to_changes();
    // Cover the changes from before the subscription.
    routes.notify_affected_nodes(store.snapshot().applied_index(), &AffectedNodes::all());
    loop {
        match changes.recv().await {
            Ok(StoreChangeEvent::Keys(index, _, audience)) => routes.notify_affected_nodes(index, &audience),
            Ok(StoreChangeEvent::All) | Err(RecvError::Lagged(_)) => {
                routes.notify_affected_nodes(store.snapshot().applied_index(), &AffectedNodes::all())
            }
            Err(RecvError::Closed) => return Err(Error::internal("the store is gone")),
        }
    }
}

impl AgentChangeNotifier {
    /// Registers a session's streams for wake-ups, discarding the state of the node's earlier session.
    pub(crate) fn register_session(&self, node: &NodeId, session: &AgentSession) {
        self.update_subscription(node, session, |_| {});
    }

    /// Wakes the streams of the nodes affected by the change at `index`.
    fn notify_affected_nodes(&self, index: u64, audience: &AffectedNodes) {
        let mut table = self.lock_table();
        table.routed = table.routed.max(index);
        let SubscriberTable { nodes, users, .. } = &mut *table;
        let of_networks = audience.networks.iter().filter_map(|network| users.get(network)).flatten();
        let concerned: BTreeSet<&NodeId> = of_networks.chain(&audience.nodes).collect();
        if audience.everyone {
            nodes.values_mut().for_each(|entry| entry.notify_assignments_changed(index));
        } else {
            for node in concerned {
                nodes.get_mut(node).into_iter().for_each(|entry| entry.notify_assignments_changed(index));
            }
        }
        if audience.all_sessions {
            nodes.values().for_each(|entry| entry.wakers.session.notify_one());
        } else {
            let sessions = audience.sessions.iter().filter_map(|node| nodes.get(node));
            sessions.for_each(|entry| entry.wakers.session.notify_one());
        }
        drop(table);
        self.notify_network_state_progress();
    }

    /// Records the networks that a node's assignments depend on, as computed at the Raft `index`. Returns true if the
    /// assignments must be computed again, because a network that was not watched for this node until now could have
    /// changed after `index`.
    #[must_use]
    pub(crate) fn set_watched_networks(
        &self,
        node: &NodeId,
        session: &AgentSession,
        networks: BTreeSet<NetworkId>,
        index: u64,
    ) -> bool {
        let mut table = self.lock_table();
        let routed = table.routed;
        let Some(entry) = table.entry_for_session(node, session) else { return false };
        let before = std::mem::replace(&mut entry.networks, networks.clone());
        for gone in before.difference(&networks) {
            table.remove_network_watcher(gone, node);
        }
        let mut is_late = false;
        for new in networks.difference(&before) {
            is_late |= routed > index;
            table.users.entry(new.clone()).or_default().insert(node.clone());
        }
        is_late
    }

    /// Records that a network state of `generation` was sent to the node.
    pub(crate) fn record_network_state_sent(&self, node: &NodeId, session: &AgentSession, generation: u64) {
        self.update_subscription(node, session, |entry| entry.sent = generation);
    }

    /// Records that all changes up to `index` that affect the node have been sent.
    pub(crate) fn advance_last_sent_store_index(&self, node: &NodeId, session: &AgentSession, index: u64) {
        self.update_subscription(node, session, |entry| entry.looked_at = entry.looked_at.max(index));
    }

    /// Records that the node has applied the network state of `generation`.
    pub(crate) fn record_network_state_applied(&self, node: &NodeId, session: &AgentSession, generation: u64) {
        self.update_subscription(node, session, |entry| entry.applied = generation);
    }

    /// Whether all these nodes have applied the network state as of `index` or later.
    pub(crate) fn is_network_state_applied_everywhere<'a>(
        &self,
        mut nodes: impl Iterator<Item = &'a NodeId>,
        index: u64,
    ) -> bool {
        let table = self.lock_table();
        nodes
            .all(|node| table.nodes.get(node).is_some_and(|entry| entry.has_applied_network_state(index, table.routed)))
    }

    /// Subscribes to a counter that changes whenever a node may have caught up with the network state, so that
    /// `is_network_state_applied_everywhere` is worth calling again.
    pub(crate) fn watch_network_state_progress(&self) -> watch::Receiver<u64> {
        self.reports.subscribe()
    }

    fn update_subscription(&self, node: &NodeId, session: &AgentSession, change: impl FnMut(&mut NodeSubscription)) {
        self.lock_table().entry_for_session(node, session).into_iter().for_each(change);
        self.notify_network_state_progress();
    }

    fn notify_network_state_progress(&self) {
        self.reports.send_modify(|count| *count = count.wrapping_add(1));
    }

    fn lock_table(&self) -> MutexGuard<'_, SubscriberTable> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SubscriberTable {
    /// Returns the node's entry, resetting it for a newer session. Returns `None` for a superseded session.
    fn entry_for_session(&mut self, node: &NodeId, session: &AgentSession) -> Option<&mut NodeSubscription> {
        let known = self.nodes.get(node).map_or(0, |entry| entry.session);
        if known > session.number {
            return None;
        }
        if known < session.number {
            let fresh = NodeSubscription {
                session: session.number,
                wakers: session.wakers.clone(),
                ..NodeSubscription::default()
            };
            let before = self.nodes.insert(node.clone(), fresh).unwrap_or_default();
            for network in &before.networks {
                self.remove_network_watcher(network, node);
            }
        }
        self.nodes.get_mut(node)
    }

    fn remove_network_watcher(&mut self, network: &NetworkId, node: &NodeId) {
        if let Some(users) = self.users.get_mut(network) {
            users.remove(node);
            if users.is_empty() {
                self.users.remove(network);
            }
        }
    }
}

impl NodeSubscription {
    fn notify_assignments_changed(&mut self, index: u64) {
        self.concerned = index;
        self.wakers.assignments.notify_one();
    }

    fn has_applied_network_state(&self, index: u64, routed: u64) -> bool {
        let is_notified = self.looked_at >= index || (routed >= index && self.concerned <= self.looked_at);
        is_notified && self.sent > 0 && self.applied >= self.sent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session(number: u64) -> AgentSession {
        AgentSession { number, ..AgentSession::default() }
    }

    fn has(routes: &AgentChangeNotifier, node: &NodeId, index: u64) -> bool {
        routes.is_network_state_applied_everywhere(std::iter::once(node), index)
    }

    fn concerning(node: &NodeId) -> AffectedNodes {
        AffectedNodes { nodes: [node.clone()].into(), ..AffectedNodes::default() }
    }

    #[test]
    fn a_node_has_what_it_was_sent_and_acknowledged() {
        let routes = AgentChangeNotifier::default();
        let node = NodeId::from("n");
        assert!(!has(&routes, &node, 0), "nothing is known of it");
        routes.record_network_state_sent(&node, &session(1), 5);
        routes.advance_last_sent_store_index(&node, &session(1), 5);
        assert!(!has(&routes, &node, 5), "sent is not applied");
        routes.record_network_state_applied(&node, &session(1), 5);
        assert!(has(&routes, &node, 5) && !has(&routes, &node, 6));
        // A change that does not concern it.
        routes.notify_affected_nodes(8, &concerning(&"other".into()));
        assert!(has(&routes, &node, 8));
        routes.notify_affected_nodes(9, &concerning(&node));
        assert!(!has(&routes, &node, 9) && has(&routes, &node, 5), "the later change was not looked at");
        routes.record_network_state_sent(&node, &session(1), 9);
        routes.advance_last_sent_store_index(&node, &session(1), 9);
        assert!(!has(&routes, &node, 8), "the later state is not there yet");
        routes.record_network_state_applied(&node, &session(1), 9);
        assert!(has(&routes, &node, 9));
        routes.register_session(&node, &session(2));
        assert!(!has(&routes, &node, 9), "what an earlier session said counts no more");
        routes.record_network_state_sent(&node, &session(1), 9);
        routes.advance_last_sent_store_index(&node, &session(1), 9);
        routes.record_network_state_applied(&node, &session(1), 9);
        assert!(!has(&routes, &node, 9), "nor what it says late");
    }

    #[tokio::test]
    async fn only_the_streams_that_a_change_concerns_are_woken() {
        let routes = AgentChangeNotifier::default();
        let nodes = ["a", "b", "c"].map(NodeId::from);
        let sessions = nodes.clone().map(|node| {
            let session = session(1);
            routes.register_session(&node, &session);
            session
        });
        let network = NetworkId::from("net");
        assert!(!routes.set_watched_networks(&nodes[1], &sessions[1], [network.clone()].into(), 0));
        let woken = async |notify: &tokio::sync::Notify| {
            tokio::time::timeout(std::time::Duration::ZERO, notify.notified()).await.is_ok()
        };
        let check = async |audience: AffectedNodes, assignments: [bool; 3], members: [bool; 3]| {
            routes.notify_affected_nodes(1, &audience);
            for (at, session) in sessions.iter().enumerate() {
                let wakers = &session.wakers;
                assert_eq!(woken(&wakers.assignments).await, assignments[at], "{audience:?}: assignments of {at}");
                assert_eq!(woken(&wakers.session).await, members[at], "{audience:?}: session of {at}");
            }
        };
        check(AffectedNodes::default(), [false; 3], [false; 3]).await;
        check(concerning(&nodes[0]), [true, false, false], [false; 3]).await;
        let on_network = AffectedNodes { networks: [network.clone()].into(), ..AffectedNodes::default() };
        check(on_network.clone(), [false, true, false], [false; 3]).await;
        let itself = AffectedNodes { sessions: [nodes[2].clone()].into(), ..AffectedNodes::default() };
        check(itself, [false; 3], [false, false, true]).await;
        check(AffectedNodes::all(), [true; 3], [true; 3]).await;
        assert!(!routes.set_watched_networks(&nodes[1], &sessions[1], BTreeSet::new(), 1));
        check(on_network, [false; 3], [false; 3]).await;
    }

    #[test]
    fn who_learns_of_a_network_late_looks_again() {
        let routes = AgentChangeNotifier::default();
        let node = NodeId::from("n");
        routes.notify_affected_nodes(7, &AffectedNodes::default());
        let interests: BTreeSet<NetworkId> = [NetworkId::from("net")].into();
        assert!(routes.set_watched_networks(&node, &session(1), interests.clone(), 6));
        assert!(!routes.set_watched_networks(&node, &session(1), interests.clone(), 6), "it is registered by now");
        assert!(!routes.set_watched_networks(&node, &session(2), interests, 7));
    }
}
