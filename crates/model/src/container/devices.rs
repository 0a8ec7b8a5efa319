//! Devices of the machine that a container may use, and how much.

use crate::stored::{Stored, Unknown};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The quantity that a block IO limit counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "snake_case")]
pub enum RateKind {
    #[default]
    ReadBytes,
    WriteBytes,
    ReadOperations,
    WriteOperations,
}

/// The most a container may do with one disk, a second.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct DeviceRate {
    pub kind: RateKind,
    /// Path of the block device.
    pub path: String,
    pub rate: u64,
    pub unknown: Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct DeviceMapping {
    pub path_on_host: String,
    pub path_in_container: String,
    /// Any of `rwm`.
    pub cgroup_permissions: String,
    pub unknown: Unknown,
}

/// Devices that a vendor's description, not a path, makes usable.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct DeviceRequest {
    /// `cdi` for devices by their full names; else a vendor, or empty.
    pub driver: String,
    /// -1 is all.
    pub count: i64,
    pub device_ids: Vec<String>,
    /// Any of these sets, `gpu` among them.
    pub capabilities: Vec<Vec<String>>,
    pub options: BTreeMap<String, String>,
    pub unknown: Unknown,
}
