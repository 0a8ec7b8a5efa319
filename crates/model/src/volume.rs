//! Named storage of a node.

use crate::id::{ContainerId, NodeId};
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
