//! Named storage of a node.

use crate::cluster::Meta;
use crate::id::{ContainerId, NodeId, VolumeId};
use crate::stored::{Stored, Unknown};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct VolumeInfo {
    pub name: String,
    /// `local`, `sshfs` or the name of a plugin.
    pub driver: String,
    /// The same volume on every machine, says its plugin.
    pub global: bool,
    pub mountpoint: String,
    pub created: Timestamp,
    pub labels: BTreeMap<String, String>,
    /// As given, but for passwords, which are hidden.
    pub options: BTreeMap<String, String>,
    /// Made without a name.
    pub anonymous: bool,
    /// The container it was made for and lives no longer than; empty for every other volume.
    pub made_for: ContainerId,
    /// The slot whose task used it last, such as `db.1`. By it a worker knows that a volume has a service's data.
    #[stored(sparse)]
    pub used_by: String,
    /// See [`VolumeCopy::restored_at`].
    #[stored(sparse)]
    pub restored_at: Timestamp,
    /// See [`VolumeCopy::stale_since`].
    #[stored(sparse)]
    pub stale_since: Timestamp,
    pub unknown: Unknown,
}

impl VolumeInfo {
    /// Its content is in a directory below the data root: whoever walks through it asks no
    /// other machine.
    #[must_use]
    pub fn is_on_this_disk(&self) -> bool {
        matches!(self.driver.as_str(), "" | "local") && self.options.is_empty()
    }
}

/// A named volume on a node's own disk, as that node reports it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct VolumeCopy {
    /// Identifies the copy: a volume that is removed and created again has another time.
    pub created: Timestamp,
    /// Approximate space that it takes on the disk; `None` until it has been measured.
    pub size_bytes: Option<u64>,
    pub has_content: bool,
    /// When a restore last replaced its content. Earlier backups hold other data.
    pub restored_at: Timestamp,
    /// When the swarm chose another copy in its place. The node stores this mark with the volume, so that it also
    /// holds in a swarm that is restored from an older backup.
    pub stale_since: Timestamp,
    pub unknown: Unknown,
}

/// The swarm's record of a volume that a service has used. It outlives services and nodes.
///
/// Several records can have the same name: replicas that name one volume each have their own on their node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Volume {
    pub id: VolumeId,
    pub meta: Meta,
    pub name: String,
    pub state: VolumeState,
    /// Node of the current copy. It may have left the swarm.
    pub node: NodeId,
    /// Host name of `node`, kept for when that node is gone.
    pub hostname: String,
    /// [`VolumeCopy::created`] of the current copy; unset until its node has reported that.
    pub copy: Timestamp,
    /// When the current copy was chosen.
    pub chosen_at: Timestamp,
    /// [`VolumeCopy::created`] of the copies that were current before, oldest first.
    pub superseded: Vec<Timestamp>,
    /// Slots that use it or have used it, by the name of their service. Global services have slot 0.
    pub users: BTreeMap<String, BTreeSet<u64>>,
    /// Whether a service that stays with its volumes has used it. No task waits for other volumes.
    pub is_binding: bool,
    /// Name of the slot that used it last, such as `db.1`.
    pub last_user: String,
    /// When its last user stopped; unset while it is in use.
    pub idle_since: Timestamp,
    /// Last known [`VolumeCopy::size_bytes`] of the current copy.
    pub size_bytes: Option<u64>,
    /// Backups from before this time hold the data of another volume of that name, and are never rotated out.
    pub backups_since: Timestamp,
    pub backed_up_at: Timestamp,
    pub unknown: Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum VolumeState {
    /// A task is about to create it on its node.
    Reserved,
    /// Its node has reported it.
    #[default]
    Created,
}

/// Volumes that go to another node together, because tasks use them together.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct VolumeMove {
    pub id: String,
    pub volumes: BTreeSet<String>,
    pub to: NodeId,
    pub phase: MovePhase,
    /// Begun by a drain, not by a user.
    pub by_drain: bool,
    /// Reason of [`MovePhase::Failed`].
    pub error: String,
    /// Begun because a placement constraint excludes the node, not by a user.
    #[stored(sparse)]
    pub by_constraint: bool,
    /// Earlier moves of these volumes to the same node that have failed.
    #[stored(sparse)]
    pub retries: u32,
    /// When the planner saw that it had failed.
    #[stored(sparse)]
    pub failed_at: Timestamp,
    pub unknown: Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum MovePhase {
    /// Tasks run while most of the content is copied.
    Copying,
    /// Tasks stop, then the rest is copied.
    Stopping,
    /// The other node has it all; the copy on this one is out of date.
    Removing,
    /// The volumes stay here.
    #[default]
    Failed,
}
