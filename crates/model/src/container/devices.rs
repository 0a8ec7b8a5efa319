//! Host devices that a container may use, and block IO limits.

use crate::stored::{Stored, UnknownFields};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The quantity that a block IO limit counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "snake_case")]
pub enum BlockIoRateKind {
    #[default]
    ReadBytes,
    WriteBytes,
    ReadOperations,
    WriteOperations,
}

/// A per-second IO limit on one block device.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct DeviceIoRateLimit {
    pub kind: BlockIoRateKind,
    /// Path of the block device.
    pub path: String,
    pub rate: u64,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct DeviceMapping {
    pub path_on_host: String,
    pub path_in_container: String,
    /// Device permissions: any combination of `r`, `w` and `m`.
    pub cgroup_permissions: String,
    pub unknown: UnknownFields,
}

/// A request for devices, such as GPUs, that are selected through a vendor's driver or CDI specification rather than by
/// path.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct DeviceRequest {
    /// `cdi` for fully qualified device names; otherwise a vendor name or empty.
    pub driver: String,
    /// Number of devices; -1 means all.
    pub count: i64,
    pub device_ids: Vec<String>,
    /// The capabilities, such as `gpu`, that the device driver must have. It must have all capabilities in at least one
    /// of the inner lists.
    pub capabilities: Vec<Vec<String>>,
    pub options: BTreeMap<String, String>,
    pub unknown: UnknownFields,
}
