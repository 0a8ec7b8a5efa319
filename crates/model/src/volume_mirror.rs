//! The leader's requests to the two nodes of a *mirror*, and their responses.
//!
//! A mirror is a copy of a group of volumes on another node, which is updated in rounds with the changed blocks. Each
//! standby and each move has one, under its own id.

use crate::id::NodeId;
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Volumes by name, each with the creation time that identifies its copy.
pub type VolumeCopies = BTreeMap<String, Timestamp>;

/// What happens to the containers that use the volumes while a snapshot is made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SnapshotMode {
    /// They are paused briefly.
    #[default]
    Paused,
    /// They keep running. The snapshot is inconsistent, and only shortens the next round.
    Running,
    /// They must have stopped.
    Stopped,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotRequest {
    pub volumes: VolumeCopies,
    pub mode: SnapshotMode,
    /// Whether the volumes are about to leave the node, which is refused if a standalone container uses one.
    pub is_for_move: bool,
    /// The node that will receive the snapshot.
    pub target: NodeId,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotResponse {
    /// Identifies the snapshot in the round that sends it.
    pub round: u64,
    /// The time from the request until the instant that the snapshot shows.
    pub delay_ms: u64,
    pub pause_ms: u64,
    /// The last round of this mirror that the source's disk knows of, if any. If the target has a later one, that disk
    /// was restored from an older copy.
    pub last_sent_at: Timestamp,
}

/// Tells one node of a mirror to send or receive a round.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RoundRequest {
    pub round: u64,
    /// The instant that the snapshot shows, by the leader's clock.
    pub taken_at: Timestamp,
    /// The other node of the mirror.
    pub peer: NodeId,
    pub peer_address: String,
    /// The other node's address inside the link between the nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer_link_address: Option<IpAddr>,
}

/// The state of a mirror on the node that keeps it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MirrorStatus {
    /// The instant that the last complete round shows; unset if there is none.
    pub taken_at: Timestamp,
    /// The id of the promotion that has begun to turn the mirror into volumes, if any. No round is accepted afterwards.
    pub promotion: String,
    /// Sent on request, by nodes of level 0.5 and later.
    pub content: Option<MirrorContent>,
}

/// What the last round of a mirror holds.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MirrorContent {
    /// The copies on the source that the round shows.
    pub volumes: VolumeCopies,
    /// Whether the round shows them at one instant, so that volumes can be made from it.
    pub is_complete: bool,
    /// Whether volumes have been made from all of it.
    pub is_promoted: bool,
}

/// A volume that justifies the deletion of another copy, once its node has confirmed it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NewerCopy {
    pub node: NodeId,
    pub name: String,
    /// The creation time that identifies the copy; unset on a node of version 0.3.
    pub created: Timestamp,
    /// If set, the node's disk must know of the mirror's round of this time, or else it is the older copy.
    pub sent_since: Timestamp,
}

/// Asks a node whether it has a copy that is newer than the mirror on `target`. The response is a boolean.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ConfirmationRequest {
    pub copy: NewerCopy,
    pub target: NodeId,
}

/// A node's response to the question whether it could run a task.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskCheck {
    /// Why the node would reject the task.
    pub rejection: Option<String>,
    pub lacks_image: bool,
    /// The architecture of the task's image, if the node has that image and can neither run nor emulate it.
    pub foreign_architecture: Option<String>,
}

/// Tells a node to turn its mirror into volumes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PromotionRequest {
    /// A request with the same id may be repeated.
    pub id: String,
    /// The copies on the other node that the mirror must show.
    pub volumes: VolumeCopies,
    pub names: PromotionNames,
}

/// The names that a promotion gives the new volumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PromotionNames {
    /// Those of the original volumes, so that services can use them.
    #[default]
    Own,
    /// `NAME-standby-TIME`, with the time of the snapshot.
    Dated,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PromotionResponse {
    /// The new copies.
    pub volumes: VolumeCopies,
    /// The instant that they show.
    pub taken_at: Timestamp,
}
