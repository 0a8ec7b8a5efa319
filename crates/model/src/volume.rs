//! Named storage of a node.

use crate::id::ContainerId;
use crate::stored::{Stored, Unknown};
use crate::time::Timestamp;
use std::collections::BTreeMap;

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
