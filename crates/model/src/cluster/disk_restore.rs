//! What the swarm knows after its managers were restored from a snapshot of their disks.

use crate::bind_mounts::BindMountUse;
use crate::id::NodeId;
use crate::stored::{Stored, UnknownFields};
use crate::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};

/// The last time that the store turned out to be older than what the workers had seen.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct DiskRestore {
    /// When the leader noticed it.
    pub at: Timestamp,
    /// Added to the Raft index to give the generation of assignments, which nodes accept only if it never decreases.
    pub generation_offset: u64,
    /// The restored nodes. Their volumes are as old as the store, and have lost any mark that says they are stale.
    pub managers: BTreeSet<NodeId>,
    /// Whether the leader still gives all workers time to reconnect, including those that the store does not know.
    pub is_collecting: bool,
    /// The workers that have not reported their volumes since.
    pub unheard: BTreeSet<NodeId>,
    /// The host names of workers that joined after the snapshot, until they have joined again and reported.
    pub unknown_hosts: BTreeSet<String>,
    pub unknown_copies: Vec<UnknownCopy>,
    /// By a volume's id, the host that kept its standby and that `swarm restore` has removed, until it reports again.
    #[stored(sparse)]
    pub standby_hosts: BTreeMap<String, String>,
    /// The nodes that have reported a lease or a mirror of a standby which the store does not know.
    #[stored(sparse)]
    pub with_unknown_standbys: BTreeSet<NodeId>,
    /// From each node's first report since.
    #[stored(sparse)]
    pub bind_mount_uses: Vec<BindMountUse>,
    pub unknown: UnknownFields,
}

/// A copy of a volume that services may have switched to after the snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct UnknownCopy {
    pub node: NodeId,
    pub name: String,
    pub created: Timestamp,
    /// The replica that used the copy last, such as `db.1`; empty if none has. Nodes before version 0.5 do not say.
    pub used_by: Option<String>,
    pub unknown: UnknownFields,
}
