//! The nodes' sessions and their heartbeat deadlines. In memory only: a new leader rebuilds them as nodes reconnect.

use crate::random_ids::RandomIdSource;
use skep_cluster::id_source::IdSource;
use skep_model::id::NodeId;
use skep_recurring::LogLimiter;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// Number of heartbeat periods after which a silent session expires.
const MISSED_HEARTBEATS_MAX: u32 = 3;
/// Number of heartbeat periods that nodes get to reconnect after a leader change.
const PERIODS_OF_GRACE: u32 = 6;
/// Minimum time that nodes get to reconnect after a leader change. An agent needs up to ten seconds to notice that its
/// leader has vanished, and a short heartbeat period does not shorten its timeouts.
const GRACE_MIN: Duration = Duration::from_secs(12);

/// The sessions of all agents, with their heartbeat deadlines.
#[derive(Default)]
pub(crate) struct SessionRegistry {
    table: Mutex<SessionTable>,
    /// Notified when a new heartbeat deadline is earlier than the one that the expiry timer is waiting for.
    changed: Notify,
    /// Rate-limits the logging of failed node state writes, which are retried at each heartbeat.
    pub(super) troubles: LogLimiter,
}

#[derive(Default)]
struct SessionTable {
    nodes: BTreeMap<NodeId, SessionEntry>,
    /// Number of sessions opened so far.
    opened: u64,
    /// The deadline that `wait_for_next_expiry` is waiting for.
    watched: Option<Instant>,
}

struct SessionEntry {
    /// The node's session, or `None` if the node has not connected to this leader yet and only has a deadline to do so.
    session: Option<AgentSession>,
    /// Whether the agent has closed the session's gRPC stream. The agent can still resume the session until the
    /// heartbeat deadline.
    is_closed: bool,
    last_heard: Instant,
    deadline: Instant,
}

/// An agent's open session with the leader. Its gRPC streams end when the token `ended` is cancelled. That happens when
/// the session expires, is replaced, or is resumed on another stream.
#[derive(Clone, Default)]
pub(crate) struct AgentSession {
    pub(crate) id: String,
    /// Increases with each new session of a node.
    pub(crate) number: u64,
    pub(crate) ended: CancellationToken,
    pub(crate) wakers: SessionStreamWakers,
}

/// Signals that wake an agent session's gRPC streams, so that they check the store for changes to send.
#[derive(Clone, Default)]
pub(crate) struct SessionStreamWakers {
    pub(crate) session: Arc<Notify>,
    pub(crate) assignments: Arc<Notify>,
}

impl SessionRegistry {
    /// Opens a session, or resumes the one with `resume_id`. Ends the node's previous streams.
    pub(crate) fn open_or_resume(
        &self,
        node: &NodeId,
        resume_id: &str,
        period: Duration,
        now: Instant,
    ) -> AgentSession {
        let mut table = self.lock_table();
        let deadline = now + period * MISSED_HEARTBEATS_MAX;
        let before = table.nodes.remove(node).and_then(|entry| entry.session);
        if let Some(before) = &before {
            before.ended.cancel();
        }
        let id = match before {
            Some(before) if before.id == resume_id => before.id,
            _ => RandomIdSource.next_object_id(),
        };
        table.opened += 1;
        let session = AgentSession { id, number: table.opened, ..AgentSession::default() };
        let entry = SessionEntry { session: Some(session.clone()), is_closed: false, last_heard: now, deadline };
        table.nodes.insert(node.clone(), entry);
        let is_earliest = table.is_before_next_expiry_check(deadline);
        drop(table);
        if is_earliest {
            self.changed.notify_one();
        }
        session
    }

    /// Records a heartbeat, which extends the node's deadline.
    pub(crate) fn record_heartbeat(
        &self,
        node: &NodeId,
        session_id: &str,
        period: Duration,
        now: Instant,
    ) -> Result<(), Status> {
        let mut table = self.lock_table();
        let entry = table
            .nodes
            .get_mut(node)
            .filter(|entry| entry.has_session_id(session_id))
            .ok_or_else(unknown_session_status)?;
        entry.last_heard = now;
        entry.deadline = now + period * MISSED_HEARTBEATS_MAX;
        Ok(())
    }

    /// Returns the node's current session, or an error if its id is not `session_id`.
    pub(crate) fn get(&self, node: &NodeId, session_id: &str) -> Result<AgentSession, Status> {
        let table = self.lock_table();
        let entry = table.nodes.get(node).filter(|entry| entry.has_session_id(session_id));
        entry.and_then(|entry| entry.session.clone()).ok_or_else(unknown_session_status)
    }

    /// Whether another node has a session with that id.
    pub(crate) fn belongs_to_other_node(&self, node: &NodeId, session_id: &str) -> bool {
        self.lock_table().nodes.iter().any(|(other, entry)| other != node && entry.has_session_id(session_id))
    }

    /// Marks a session's stream as closed by its agent. Returns whether it was the node's current session.
    pub(crate) fn mark_stream_closed(&self, node: &NodeId, session: &AgentSession) -> bool {
        let mut table = self.lock_table();
        let is_it =
            |entry: &&mut SessionEntry| entry.session.as_ref().is_some_and(|known| known.number == session.number);
        table.nodes.get_mut(node).filter(is_it).map(|entry| entry.is_closed = true).is_some()
    }

    /// Whether the node has any session with an open stream.
    pub(crate) fn has_open_session(&self, node: &NodeId) -> bool {
        self.lock_table().nodes.get(node).is_some_and(|entry| entry.session.is_some() && !entry.is_closed)
    }

    /// Returns when the node was last heard, if it has a session with an open stream.
    pub(crate) fn last_heartbeat(&self, node: &NodeId) -> Option<Instant> {
        let table = self.lock_table();
        table.nodes.get(node).filter(|entry| entry.session.is_some() && !entry.is_closed).map(|entry| entry.last_heard)
    }

    /// Makes all agents open a new session. Their deadlines stay as they are.
    pub(crate) fn end_all_streams(&self) {
        for session in self.lock_table().nodes.values().filter_map(|entry| entry.session.as_ref()) {
            session.ended.cancel();
        }
    }

    /// After a leader change, sets a deadline for opening a session for each of `nodes` that this leader has not heard
    /// from yet. Returns the nodes that got a deadline. `period` is the heartbeat period.
    pub(crate) fn set_reconnect_deadline(&self, nodes: Vec<NodeId>, period: Duration, now: Instant) -> Vec<NodeId> {
        let deadline = now + reconnect_grace(period);
        let mut table = self.lock_table();
        let missing: Vec<NodeId> = nodes.into_iter().filter(|node| !table.nodes.contains_key(node)).collect();
        for node in &missing {
            table
                .nodes
                .insert(node.clone(), SessionEntry { session: None, is_closed: false, last_heard: now, deadline });
        }
        let is_earliest = table.is_before_next_expiry_check(deadline);
        drop(table);
        if is_earliest {
            self.changed.notify_one();
        }
        missing
    }

    /// Postpones all deadlines by `delay`, but not beyond the time that nodes get after a leader change.
    pub(crate) fn postpone_deadlines(&self, delay: Duration, period: Duration, now: Instant) {
        let latest = now + reconnect_grace(period);
        for entry in self.lock_table().nodes.values_mut() {
            entry.deadline = (entry.deadline + delay).min(latest).max(entry.deadline);
        }
    }

    /// Removes and returns the nodes whose deadline has passed, ending their streams.
    pub(crate) fn remove_expired(&self, period: Duration, now: Instant) -> Vec<NodeId> {
        let mut table = self.lock_table();
        // A longer period applies at once, because an operator sets it just before an outage. A shorter one applies
        // only after the next heartbeat, which is when the agent learns of it.
        for entry in table.nodes.values_mut() {
            let periods = if entry.session.is_some() { MISSED_HEARTBEATS_MAX } else { PERIODS_OF_GRACE };
            entry.deadline = entry.deadline.max(entry.last_heard + period * periods);
        }
        let expired: Vec<NodeId> =
            table.nodes.iter().filter(|(_, entry)| entry.deadline <= now).map(|(node, _)| node.clone()).collect();
        for node in &expired {
            if let Some(SessionEntry { session: Some(session), .. }) = table.nodes.remove(node) {
                session.ended.cancel();
            }
        }
        expired
    }

    /// Removes the reconnection deadline of `node` if it has not opened a session with this leader. Returns whether the
    /// deadline was removed.
    pub(crate) fn stop_waiting_if_never_connected(&self, node: &NodeId) -> bool {
        let mut table = self.lock_table();
        table.nodes.get(node).is_some_and(|entry| entry.session.is_none()) && table.nodes.remove(node).is_some()
    }

    /// Ends a node's session and removes its deadline.
    pub(crate) fn remove(&self, node: &NodeId) {
        if let Some(SessionEntry { session: Some(session), .. }) = self.lock_table().nodes.remove(node) {
            session.ended.cancel();
        }
    }

    /// Ends all sessions: this manager is not the leader any more.
    pub(crate) fn clear(&self) {
        for (_, entry) in std::mem::take(&mut self.lock_table().nodes) {
            if let Some(session) = entry.session {
                session.ended.cancel();
            }
        }
    }

    /// Waits until the earliest heartbeat deadline of any node has passed.
    pub(crate) async fn wait_for_next_expiry(&self) {
        loop {
            let earliest = {
                let mut table = self.lock_table();
                table.watched = table.nodes.values().map(|entry| entry.deadline).min();
                table.watched
            };
            let due = async {
                match earliest {
                    Some(deadline) => tokio::time::sleep_until(deadline).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = due => {
                    // Heartbeats extend deadlines without notifying, so check again.
                    if self.lock_table().nodes.values().any(|entry| entry.deadline <= Instant::now()) {
                        return;
                    }
                }
                () = self.changed.notified() => {}
            }
        }
    }

    fn lock_table(&self) -> MutexGuard<'_, SessionTable> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SessionTable {
    /// Whether `deadline` is earlier than the heartbeat deadline that the expiry timer is waiting for.
    fn is_before_next_expiry_check(&self, deadline: Instant) -> bool {
        self.watched.is_none_or(|watched| deadline < watched)
    }
}

impl SessionEntry {
    fn has_session_id(&self, session_id: &str) -> bool {
        self.session.as_ref().is_some_and(|session| session.id == session_id)
    }
}

fn reconnect_grace(period: Duration) -> Duration {
    (period * PERIODS_OF_GRACE).max(GRACE_MIN)
}

fn unknown_session_status() -> Status {
    Status::not_found("the session is not known: open a new one")
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERIOD: Duration = Duration::from_secs(5);

    fn node(id: &str) -> NodeId {
        NodeId::from(id)
    }

    fn after(start: Instant, seconds: u64) -> Instant {
        start + Duration::from_secs(seconds)
    }

    #[test]
    fn silence_for_three_periods_ends_a_session() {
        let sessions = SessionRegistry::default();
        let start = Instant::now();
        let session = sessions.open_or_resume(&node("a"), "", PERIOD, start);
        sessions.record_heartbeat(&node("a"), &session.id, PERIOD, after(start, 14)).unwrap();
        assert!(sessions.remove_expired(PERIOD, after(start, 28)).is_empty());
        assert_eq!(sessions.remove_expired(PERIOD, after(start, 29)), [node("a")]);
        assert!(session.ended.is_cancelled());
        assert!(sessions.record_heartbeat(&node("a"), &session.id, PERIOD, after(start, 30)).is_err());
    }

    #[test]
    fn a_longer_period_applies_at_once_and_a_shorter_one_after_the_next_heartbeat() {
        let sessions = SessionRegistry::default();
        let start = Instant::now();
        sessions.open_or_resume(&node("a"), "", PERIOD, start);
        sessions.set_reconnect_deadline(vec![node("b")], PERIOD, start);
        assert!(sessions.remove_expired(PERIOD / 5, after(start, 14)).is_empty());
        assert!(sessions.remove_expired(PERIOD * 2, after(start, 29)).is_empty());
        assert_eq!(sessions.remove_expired(PERIOD * 2, after(start, 30)), [node("a")]);
        assert_eq!(sessions.remove_expired(PERIOD * 2, after(start, 60)), [node("b")]);
    }

    #[test]
    fn deadlines_are_postponed_at_most_to_the_grace_period() {
        let start = Instant::now();
        for (delay, now, deadline) in [(4, 2, 19), (600, 300, 330)] {
            let sessions = SessionRegistry::default();
            sessions.open_or_resume(&node("a"), "", PERIOD, start);
            sessions.postpone_deadlines(Duration::from_secs(delay), PERIOD, after(start, now));
            assert!(sessions.remove_expired(PERIOD, after(start, deadline - 1)).is_empty());
            assert_eq!(sessions.remove_expired(PERIOD, after(start, deadline)), [node("a")]);
        }
    }

    #[test]
    fn a_second_session_ends_the_first_and_a_resumed_one_keeps_its_id() {
        let sessions = SessionRegistry::default();
        let start = Instant::now();
        let first = sessions.open_or_resume(&node("a"), "", PERIOD, start);
        let resumed = sessions.open_or_resume(&node("a"), &first.id, PERIOD, start);
        assert_eq!(resumed.id, first.id);
        assert!(first.ended.is_cancelled() && !resumed.ended.is_cancelled());
        let other = sessions.open_or_resume(&node("a"), "unknown", PERIOD, start);
        assert_ne!(other.id, first.id);
        assert!(sessions.get(&node("a"), &first.id).is_err());
        assert!(sessions.get(&node("a"), &other.id).is_ok());
        assert!(sessions.get(&node("b"), &other.id).is_err());
        assert_eq!(["a", "b"].map(|name| sessions.belongs_to_other_node(&node(name), &other.id)), [false, true]);
    }

    #[test]
    fn a_closed_session_is_not_there_until_it_goes_on() {
        let sessions = SessionRegistry::default();
        let start = Instant::now();
        let first = sessions.open_or_resume(&node("a"), "", PERIOD, start);
        assert!(sessions.mark_stream_closed(&node("a"), &first) && !sessions.has_open_session(&node("a")));
        let resumed = sessions.open_or_resume(&node("a"), &first.id, PERIOD, start);
        assert!(!sessions.mark_stream_closed(&node("a"), &first) && sessions.has_open_session(&node("a")));
        assert!(sessions.mark_stream_closed(&node("a"), &resumed));
        assert_eq!(sessions.remove_expired(PERIOD, after(start, 15)), [node("a")]);
        assert!(!sessions.mark_stream_closed(&node("a"), &resumed));
    }

    #[test]
    fn expected_nodes_get_six_periods() {
        let sessions = SessionRegistry::default();
        let start = Instant::now();
        sessions.open_or_resume(&node("here"), "", PERIOD, start);
        let missing = sessions.set_reconnect_deadline(vec![node("here"), node("away")], PERIOD, start);
        assert_eq!(missing, [node("away")]);
        assert!(sessions.has_open_session(&node("here")) && !sessions.has_open_session(&node("away")));
        assert_eq!(sessions.remove_expired(PERIOD, after(start, 29)), [node("here")]);
        assert_eq!(sessions.remove_expired(PERIOD, after(start, 30)), [node("away")]);
    }

    #[tokio::test]
    async fn the_earliest_deadline_wakes_the_watcher() {
        let sessions = SessionRegistry::default();
        sessions.open_or_resume(&node("late"), "", PERIOD, Instant::now());
        sessions.open_or_resume(&node("early"), "", Duration::from_millis(5), Instant::now());
        tokio::time::timeout(PERIOD, sessions.wait_for_next_expiry()).await.unwrap();
        assert_eq!(sessions.remove_expired(Duration::ZERO, Instant::now()), [node("early")]);
    }

    #[test]
    fn a_short_period_leaves_agents_time_to_notice_a_vanished_leader() {
        let sessions = SessionRegistry::default();
        let start = Instant::now();
        sessions.set_reconnect_deadline(vec![node("a")], PERIOD / 10, start);
        assert!(sessions.remove_expired(PERIOD / 10, after(start, 11)).is_empty());
    }

    #[test]
    fn a_node_that_has_reconnected_keeps_its_own_deadline() {
        let sessions = SessionRegistry::default();
        sessions.set_reconnect_deadline(vec![node("back"), node("lost")], PERIOD, Instant::now());
        sessions.open_or_resume(&node("back"), "", PERIOD, Instant::now());
        assert_eq!(["back", "lost"].map(|name| sessions.stop_waiting_if_never_connected(&node(name))), [false, true]);
    }
}
