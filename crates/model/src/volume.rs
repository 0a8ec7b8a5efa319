//! Volumes, and the swarm's records of their copies and moves.

use crate::cluster::ObjectMeta;
use crate::id::{ContainerId, NodeId, VolumeId};
use crate::standby::CompletedFailover;
use crate::stored::{Stored, UnknownFields};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct VolumeInfo {
    pub name: String,
    /// `local`, `sshfs` or the name of a plugin.
    pub driver: String,
    /// Whether the plugin reports global scope, i.e. the volume is the same on every host.
    pub global: bool,
    pub mountpoint: String,
    pub created: Timestamp,
    pub labels: BTreeMap<String, String>,
    /// Driver options, with passwords redacted.
    pub options: BTreeMap<String, String>,
    /// Whether the volume was created without a name.
    pub anonymous: bool,
    /// If the volume was created for one container and is removed together with it, that container's id; otherwise
    /// empty.
    pub made_for: ContainerId,
    /// The name of the replica whose task last used the volume, such as `db.1`. It lets a worker node, which has no
    /// access to the swarm's store, recognise volumes that hold service data.
    #[stored(sparse)]
    pub used_by: String,
    /// When a restore last replaced the volume's content; see [`VolumeCopy::restored_at`].
    #[stored(sparse)]
    pub restored_at: Timestamp,
    /// When the swarm switched services to another copy of this volume; see [`VolumeCopy::stale_since`].
    #[stored(sparse)]
    pub stale_since: Timestamp,
    pub unknown: UnknownFields,
}

impl VolumeInfo {
    /// Whether the content is in a directory under the data root, so that reading it involves no other host.
    #[must_use]
    pub fn is_stored_in_data_root(&self) -> bool {
        matches!(self.driver.as_str(), "" | "local") && self.options.is_empty()
    }
}

/// A named volume on a node's own disk, as that node reports it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct VolumeCopy {
    /// Creation time, which identifies the copy: a volume that is removed and recreated gets a new one.
    pub created: Timestamp,
    /// Approximate disk usage; `None` until measured.
    pub size_bytes: Option<u64>,
    pub has_content: bool,
    /// When the volume's content was last replaced by restoring a backup. Backups from before this time hold the data
    /// that was replaced.
    pub restored_at: Timestamp,
    /// When this copy of the volume became outdated, because services were switched to another node's copy. The node
    /// stores this time with the volume, so that the information survives restoring the swarm from an older backup.
    pub stale_since: Timestamp,
    pub unknown: UnknownFields,
}

/// The swarm's record of a volume that a service has used. The record is kept even after the service or the node is
/// removed.
///
/// Several records can have the same name, because replicas that mount the same volume name each get a separate volume
/// on their own node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Volume {
    pub id: VolumeId,
    pub meta: ObjectMeta,
    pub name: String,
    pub state: VolumeState,
    /// The node whose copy of the volume is the one that services use. That node might no longer be in the swarm.
    pub node: NodeId,
    /// Host name of `node`, kept for when that node is gone.
    pub hostname: String,
    /// Creation time of the volume that services use ([`VolumeCopy::created`]), which tells it apart from other volumes
    /// of the same name. Unset until its node has reported the volume.
    pub copy: Timestamp,
    /// When the swarm chose the copy of the volume that services now use.
    pub chosen_at: Timestamp,
    /// The creation times ([`VolumeCopy::created`]) that identify the copies that services used before, oldest first.
    pub superseded: Vec<Timestamp>,
    /// The numbers of the replicas that use or have used the volume, by service name. A global service has the number
    /// 0.
    pub users: BTreeMap<String, BTreeSet<u64>>,
    /// Whether tasks must wait for this volume while it is unavailable, instead of starting with an empty one. Set once
    /// the volume is used by a service whose tasks must run on the node that has their volumes.
    pub is_binding: bool,
    /// Name of the replica that last used the volume, such as `db.1`.
    pub last_user: String,
    /// The stack that generated the volume's name. It is recorded when a service of that stack stops mounting it.
    #[stored(sparse)]
    pub stack: String,
    /// When the last task that used the volume stopped; unset while the volume is in use.
    pub idle_since: Timestamp,
    /// The volume's approximate disk usage, as last reported by the node on which services use it; see
    /// [`VolumeCopy::size_bytes`].
    pub size_bytes: Option<u64>,
    /// Backups with this volume's name belong to this volume only if they were made at or after this time. Earlier ones
    /// hold the data of a previous volume of the same name, so backup rotation never deletes them.
    pub backups_since: Timestamp,
    pub backed_up_at: Timestamp,
    /// The node that has the last backup in a directory. Empty if that backup is elsewhere, such as in a bucket.
    #[stored(sparse)]
    pub backup_node: NodeId,
    /// Host name of `backup_node`, for messages after that node has been removed.
    #[stored(sparse)]
    pub backup_hostname: String,
    #[stored(sparse)]
    pub last_failover: Option<CompletedFailover>,
    /// The copies that moves have made from each other, oldest first. If the last one is `copy`, that has all the data
    /// of the others, which does not hold for every copy in `superseded`.
    #[stored(sparse)]
    pub moved: Vec<Timestamp>,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum VolumeState {
    /// A task is about to create the volume on its node.
    Reserved,
    /// The node has reported that the volume exists.
    #[default]
    Created,
}

/// The transfer of one or more volumes to another node. Volumes that the same task mounts are moved together.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct VolumeMove {
    pub id: String,
    pub volumes: BTreeSet<String>,
    pub to: NodeId,
    pub phase: VolumeMovePhase,
    /// Whether the move was started by a node drain rather than by a user.
    pub by_drain: bool,
    /// The error, in phase [`VolumeMovePhase::Failed`].
    pub error: String,
    /// Whether the move was started because a placement constraint excludes the node, rather than by a user.
    #[stored(sparse)]
    pub by_constraint: bool,
    /// Number of earlier failed attempts to move these volumes to the same node.
    #[stored(sparse)]
    pub retries: u32,
    /// When the leader noticed that moving the volumes to the other node had failed.
    #[stored(sparse)]
    pub failed_at: Timestamp,
    /// The creation times that identify the copies on the source when the move began. Empty before version 0.5.
    #[stored(sparse)]
    pub source_copies: BTreeMap<String, Timestamp>,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum VolumeMovePhase {
    /// The first phase of a move: most of the volumes' content is copied while the tasks that use them keep running.
    Copying,
    /// The second phase of a move: the tasks that use the volumes are stopped, and then the remaining content is
    /// copied.
    Stopping,
    /// The target node has all the data, and the now outdated volumes on the source node are being removed.
    Removing,
    /// The move failed and the volumes stay on the source node.
    #[default]
    Failed,
}
