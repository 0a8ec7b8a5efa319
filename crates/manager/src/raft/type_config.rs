//! skep's type configuration for openraft: entries, responses and members.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use skep_cluster::Command;
use skep_cluster::store::{ApplyOutcome, CommandRejection};
use skep_model::id::NodeId;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

openraft::declare_raft_types!(
    pub(crate) TypeConfig:
        D = Proposal,
        R = LogEntryApplyResult,
        NodeId = u64,
        Node = RaftMember,
);

pub(crate) type Entry = openraft::alias::EntryOf<TypeConfig>;
pub(crate) type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = openraft::alias::VoteOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type Snapshot = openraft::alias::SnapshotOf<TypeConfig, Vec<u8>>;
pub(crate) type Membership = openraft::alias::StoredMembershipOf<TypeConfig>;

/// A command in the Raft log. Reference-counted because openraft clones entries.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Proposal(pub(crate) Arc<Command>);

impl Serialize for Proposal {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Proposal {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Command::deserialize(deserializer).map(|command| Self(Arc::new(command)))
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command {} of {} writes", self.0.id, self.0.writes.len())
    }
}

/// The result of applying an entry.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum LogEntryApplyResult {
    /// The entry contained no command.
    Nothing,
    Applied(ApplyOutcome),
    Rejected(CommandRejection),
}

impl fmt::Display for LogEntryApplyResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nothing => f.write_str("no command"),
            Self::Applied(applied) if applied.duplicate => f.write_str("already applied"),
            Self::Applied(applied) => write!(f, "{} changed, {} dropped", applied.changed.len(), applied.dropped.len()),
            Self::Rejected(rejection) => write!(f, "rejected: {rejection}"),
        }
    }
}

/// A manager in the Raft membership.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RaftMember {
    pub(crate) node_id: NodeId,
    /// `host:port` of the manager's gRPC listener.
    pub(crate) address: String,
}

/// The Raft membership: voters, learners and the leader.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct RaftMembers {
    pub(crate) voters: BTreeMap<u64, RaftMember>,
    pub(crate) learners: BTreeMap<u64, RaftMember>,
    pub(crate) leader: Option<u64>,
}

impl RaftMembers {
    /// Voters and learners.
    pub(crate) fn voters_and_learners(&self) -> impl Iterator<Item = (&u64, &RaftMember)> {
        self.voters.iter().chain(&self.learners)
    }
}
