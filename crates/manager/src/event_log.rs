//! Logs the events that operators care about: leader changes, unreachable managers, nodes joining and going down,
//! failed tasks, and paused or rolled-back updates.

use crate::node_name::{node_display_name, node_name_by_id};
use crate::raft::{LeadershipState, RaftMembers, RaftNode};
use crate::store_handle::StoreChangeEvent;
use skep_cluster::Store;
use skep_cluster::store_command::{ObjectKey, ObjectKind};
use skep_model::Error;
use skep_model::id::{NodeId, ServiceId};
use skep_model::node::{Node, NodeState};
use skep_model::service::{Service, UpdateState};
use skep_model::task::Task;
use skep_recurring::{KeyedLogLimiter, LogLimiter};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;
use tokio_util::sync::CancellationToken;

/// How often the managers' reachability is checked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a manager must be unreachable, or the swarm without a leader, before that is logged. A daemon restart takes
/// about this long, and should not be logged as an outage.
const LOG_DELAY: Duration = Duration::from_secs(2);

/// Logs events until `stop` is cancelled.
pub(crate) async fn run_event_logger(replicator: RaftNode, stop: CancellationToken) -> Result<(), Error> {
    let mut leadership = replicator.watch_leadership();
    let mut changes = replicator.store().subscribe_to_changes();
    let mut leaders = LeaderChangeLogger::default();
    let mut managers = ReachabilityLogger::default();
    let mut facts = NodeAndRollingUpdateLogger::default();
    loop {
        let leads = *leadership.borrow_and_update() == LeadershipState::Us;
        leaders.log_leader_change(&replicator);
        managers.log_changes(&replicator);
        // A sole leader has no other managers to poll.
        let alone = leads && replicator.members().voters_and_learners().count() <= 1;
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            changed = leadership.changed() => changed.map_err(|_| Error::internal("Raft has stopped"))?,
            followed = facts.log_events_until_a_node_changes(&replicator, &mut changes) => followed?,
            () = tokio::time::sleep(POLL_INTERVAL), if !alone => {}
        }
    }
}

/// Logs changes of the leader, and the loss of the quorum. Remembers the leader that was logged last.
#[derive(Default)]
struct LeaderChangeLogger {
    logged: Option<NodeId>,
    missing: LogLimiter,
}

impl LeaderChangeLogger {
    fn log_leader_change(&mut self, replicator: &RaftNode) {
        let Some(leader) = replicator.leader() else { return self.log_missing_quorum(replicator) };
        let is_new = self.logged.as_ref() != Some(&leader.node_id);
        if self.missing.record_success() || is_new {
            let name = node_name_by_id(&replicator.store().snapshot(), &leader.node_id);
            tracing::info!(leader = name, address = leader.address, "leader elected");
        }
        self.logged = Some(leader.node_id);
    }

    fn log_missing_quorum(&mut self, replicator: &RaftNode) {
        let since = match &*replicator.watch_leadership().borrow() {
            LeadershipState::NoLeader { since } => *since,
            LeadershipState::Us | LeadershipState::Other(_) => return,
        };
        let members = replicator.members();
        if since.elapsed() < LOG_DELAY || members.voters.is_empty() {
            return;
        }
        if self.missing.record_failure("", Instant::now()).is_some() {
            let managers = members.voters.len();
            tracing::warn!(
                managers,
                needed = managers / 2 + 1,
                "the swarm has no leader: nothing in it can be changed until a quorum of managers can reach each other"
            );
        }
    }
}

/// A change of a manager's reachability.
#[derive(Debug, PartialEq, Eq)]
enum ReachabilityChange {
    /// The manager is unreachable. Holds the number of failed reachability checks that were not logged since the last
    /// log line.
    Lost(u64),
    Back,
}

/// Logs when other managers become unreachable from this manager, and when they are reachable again.
#[derive(Default)]
struct ReachabilityLogger {
    silent_since: BTreeMap<u64, Instant>,
    logged: KeyedLogLimiter<u64>,
}

impl ReachabilityLogger {
    fn log_changes(&mut self, replicator: &RaftNode) {
        // A follower calls no other manager, so only the leader knows.
        let Some(reachable) = replicator.reachable_members() else { return *self = Self::default() };
        let members = replicator.members();
        let failure = |id: u64| replicator.last_rpc_error(id).unwrap_or_else(|| "no response in time".into());
        for (id, seen) in self.detect_changes(&members, &reachable, failure, Instant::now()) {
            let Some((_, member)) = members.voters_and_learners().find(|(other, _)| **other == id) else { continue };
            let name = node_name_by_id(&replicator.store().snapshot(), &member.node_id);
            let address = &member.address;
            match seen {
                ReachabilityChange::Lost(0) => {
                    tracing::warn!(manager = name, address, reason = failure(id), "a manager cannot be reached");
                }
                ReachabilityChange::Lost(_) => {
                    tracing::warn!(manager = name, address, reason = failure(id), "a manager still cannot be reached");
                }
                ReachabilityChange::Back => tracing::info!(manager = name, address, "a manager can be reached again"),
            }
        }
    }

    fn detect_changes(
        &mut self,
        members: &RaftMembers,
        reachable: &BTreeSet<u64>,
        failure: impl Fn(u64) -> String,
        now: Instant,
    ) -> Vec<(u64, ReachabilityChange)> {
        self.silent_since.retain(|id, _| members.voters_and_learners().any(|(member, _)| member == id));
        let mut seen = Vec::new();
        for (id, _) in members.voters_and_learners() {
            if reachable.contains(id) {
                self.silent_since.remove(id);
                seen.extend(self.logged.record_success(id).then_some((*id, ReachabilityChange::Back)));
                continue;
            }
            let since = *self.silent_since.entry(*id).or_insert(now);
            if now.saturating_duration_since(since) >= LOG_DELAY {
                seen.extend(
                    self.logged
                        .record_failure(id, failure(*id), now)
                        .map(|left_out| (*id, ReachabilityChange::Lost(left_out))),
                );
            }
        }
        seen
    }
}

/// Logs changes in the state of nodes and of service updates. All managers track these states, but only the leader logs
/// the changes.
#[derive(Default)]
struct NodeAndRollingUpdateLogger {
    /// Whether the first scan of the store is done. That scan logs nothing, because there are no earlier states to
    /// compare with.
    has_looked: bool,
    nodes: BTreeMap<NodeId, NodeState>,
    updates: BTreeMap<ServiceId, UpdateState>,
    /// Rate-limits the logging of nodes whose sessions end repeatedly.
    away: KeyedLogLimiter<NodeId>,
}

impl NodeAndRollingUpdateLogger {
    /// Logs the events in each store change, and returns as soon as a node object changes, so that the caller can check
    /// whether the set of managers has changed.
    ///
    /// # Errors
    /// The store is gone.
    async fn log_events_until_a_node_changes(
        &mut self,
        replicator: &RaftNode,
        changes: &mut broadcast::Receiver<StoreChangeEvent>,
    ) -> Result<(), Error> {
        if !self.has_looked {
            self.log_object_changes(replicator, None);
        }
        loop {
            match changes.recv().await {
                Ok(StoreChangeEvent::Keys(_, keys, _)) => {
                    self.log_object_changes(replicator, Some(&keys));
                    if keys.iter().any(|key| key.kind == ObjectKind::Node) {
                        return Ok(());
                    }
                }
                Ok(StoreChangeEvent::All) | Err(RecvError::Lagged(_)) => {
                    self.log_object_changes(replicator, None);
                    return Ok(());
                }
                Err(RecvError::Closed) => return Err(Error::internal("the store is gone")),
            }
        }
    }

    /// Looks for state changes to log in the objects with the `changed` keys, or in all objects if that is `None`.
    fn log_object_changes(&mut self, replicator: &RaftNode, changed: Option<&[ObjectKey]>) {
        let concerns = |key: &ObjectKey| matches!(key.kind, ObjectKind::Node | ObjectKind::Service);
        if changed.is_some_and(|keys| !keys.iter().any(concerns)) {
            return;
        }
        let store = replicator.store().snapshot();
        let should_log = self.has_looked && replicator.is_leader();
        self.has_looked = true;
        let Some(changed) = changed else {
            store.nodes().for_each(|node| self.track_node_state(node, should_log));
            store.services().for_each(|service| self.track_service_update_state(service, should_log));
            self.nodes.retain(|id, _| store.node(id.as_str()).is_some());
            return self.updates.retain(|id, _| store.service(id.as_str()).is_some());
        };
        for key in changed {
            match key.kind {
                ObjectKind::Node => match store.node(&key.id) {
                    Some(node) => self.track_node_state(node, should_log),
                    None => {
                        self.nodes.remove(&NodeId::from(key.id.as_str()));
                    }
                },
                ObjectKind::Service => match store.service(&key.id) {
                    Some(service) => self.track_service_update_state(service, should_log),
                    None => {
                        self.updates.remove(&ServiceId::from(key.id.as_str()));
                    }
                },
                ObjectKind::Cluster
                | ObjectKind::Task
                | ObjectKind::Network
                | ObjectKind::Secret
                | ObjectKind::Config
                | ObjectKind::Volume
                | ObjectKind::AlertSettings
                | ObjectKind::AlertLedger
                | ObjectKind::AlertStatus
                | ObjectKind::CertificateOrder
                | ObjectKind::CertificateLimits
                | ObjectKind::SwarmBackupOutcome
                | ObjectKind::Standby
                | ObjectKind::Release
                | ObjectKind::Operation
                | ObjectKind::Journal
                | ObjectKind::Grant
                | ObjectKind::Claim
                | ObjectKind::Audit
                | ObjectKind::Stack
                | ObjectKind::Unknown => {}
            }
        }
    }

    fn track_node_state(&mut self, node: &Node, should_log: bool) {
        let state = node.status.state;
        // A new leader marks all nodes as unknown, which is not a real change.
        if state == NodeState::Unknown {
            return;
        }
        let before = self.nodes.insert(node.id.clone(), state);
        if before == Some(state) || !should_log {
            return;
        }
        let name = node_display_name(node);
        let address = &node.status.address;
        match (before, state) {
            (_, NodeState::Down) => {
                let reason = &node.status.message;
                tracing::warn!(
                    node = name,
                    address,
                    reason,
                    "a node is down: its tasks are replaced where other nodes can run them"
                );
            }
            (_, NodeState::Disconnected) => {
                if self.away.record_failure(&node.id, "", Instant::now()).is_some() {
                    tracing::info!(
                        node = name,
                        address,
                        "node disconnected; it will be marked down unless it reconnects"
                    );
                }
            }
            (None, _) => tracing::info!(node = name, address, "a node has joined the swarm"),
            (Some(before), _) => {
                if self.away.record_success(&node.id) || before == NodeState::Down {
                    tracing::info!(node = name, address, "a node is back");
                }
            }
        }
    }

    fn track_service_update_state(&mut self, service: &Service, should_log: bool) {
        let service = service.as_requested();
        let Some(status) = &service.update_status else { return };
        let before = self.updates.insert(service.id.clone(), status.state);
        let has_failed =
            matches!(status.state, UpdateState::Paused | UpdateState::RollbackStarted | UpdateState::RollbackPaused);
        if before != Some(status.state) && has_failed && should_log {
            tracing::warn!(service = service.spec.name, reason = status.message, "a service update has failed");
        }
    }
}

/// Logs failed tasks, rate-limited per service, since a broken service fails repeatedly.
#[derive(Default)]
pub(crate) struct TaskFailureLog(KeyedLogLimiter<ServiceId>);

impl TaskFailureLog {
    pub(crate) fn log_failure(&mut self, store: &Store, task: &Task) {
        let reason = task.status.error_for_log();
        let Some(left_out) = self.0.record_failure(&task.service_id, reason, Instant::now()) else { return };
        let state = task.status.state.as_str();
        let node = node_name_by_id(store, &task.node_id);
        tracing::warn!(task = task.slot_name(), node, state, reason, not_logged = left_out, "a task has failed");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::RaftMember;

    #[test]
    fn a_lost_manager_is_logged_once_then_seldom_and_when_it_is_back() {
        let member = |id: u64| (id, RaftMember::default());
        let members = RaftMembers { voters: (1..=3).map(member).collect(), ..RaftMembers::default() };
        let mut managers = ReachabilityLogger::default();
        let start = Instant::now();
        let mut look = |second: u64, reachable: &[u64]| {
            let now = start + Duration::from_secs(second);
            managers.detect_changes(&members, &reachable.iter().copied().collect(), |_| "refused".into(), now)
        };
        assert_eq!(look(0, &[1, 2]), []);
        assert_eq!(look(1, &[1, 2, 3]), [], "a daemon that is restarted is not lost");
        assert_eq!(look(2, &[1, 2]), []);
        assert_eq!(look(4, &[1, 2]), [(3, ReachabilityChange::Lost(0))]);
        let lines: usize = (5..3600).map(|second| look(second, &[1, 2]).len()).sum();
        assert!((1..10).contains(&lines), "{lines} reminders in an hour");
        assert_eq!(look(3600, &[1, 2, 3]), [(3, ReachabilityChange::Back)]);
        assert_eq!(look(3601, &[1, 2, 3]), []);
    }
}
