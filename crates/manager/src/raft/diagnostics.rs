//! One manager's Raft state, for diagnosis.

use super::RaftNode;
use super::type_config::LogId;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use std::collections::BTreeMap;

/// A snapshot of one manager's Raft state. Indexes are 0 if unset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RaftStatusSummary {
    pub raft_id: u64,
    pub term: u64,
    /// Whether this manager is the Raft leader in the current term, even if it has lost its quorum.
    pub leads: bool,
    pub voters: usize,
    pub last_log_index: u64,
    pub applied_index: u64,
    pub snapshot_index: u64,
}

impl RaftNode {
    /// Returns how many entries each member's log is behind this one's, by Raft id. Empty unless this is the leader.
    pub(crate) fn replication_lag_by_member(&self) -> BTreeMap<u64, u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let behind = |matched: &Option<LogId>| {
            metrics.last_log_index.unwrap_or(0).saturating_sub(matched.as_ref().map_or(0, |id| id.index))
        };
        metrics.replication.iter().flatten().map(|(member, matched)| (*member, behind(matched))).collect()
    }

    pub(crate) fn raft_state(&self) -> RaftStatusSummary {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let index = |log_id: &Option<LogId>| log_id.as_ref().map_or(0, |id| id.index);
        RaftStatusSummary {
            raft_id: self.raft_id(),
            term: metrics.current_term,
            leads: metrics.state == ServerState::Leader,
            voters: metrics.membership_config.membership().voter_ids().count(),
            last_log_index: metrics.last_log_index.unwrap_or(0),
            applied_index: index(&metrics.last_applied),
            snapshot_index: index(&metrics.snapshot),
        }
    }
}
