//! Mounts of containers and services: as wished, and as they are.

use crate::stored::{Stored, Unknown};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum MountKind {
    #[default]
    Bind,
    Volume,
    Tmpfs,
    /// Files of an image, read-only.
    Image,
}

impl MountKind {
    /// Whether the source is a path of the machine.
    #[must_use]
    pub fn has_path(self) -> bool {
        matches!(self, Self::Bind | Self::Volume)
    }
}

/// One mount in the long form (`--mount`), also used by services.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Mount {
    pub kind: MountKind,
    /// Host path, image or volume name; empty makes an anonymous volume.
    pub source: String,
    pub target: String,
    pub readonly: bool,
    /// `rprivate` (default), `rshared`, `rslave`, ...
    pub propagation: String,
    pub volume_no_copy: bool,
    pub volume_labels: BTreeMap<String, String>,
    pub volume_driver: String,
    pub volume_options: BTreeMap<String, String>,
    /// A part of a volume or an image.
    pub volume_subpath: String,
    /// 0 is half of memory.
    pub tmpfs_size_bytes: u64,
    /// 0 is 1777.
    pub tmpfs_mode: u32,
    /// More options of a tmpfs, as mount(8) takes them.
    #[stored(sparse)]
    pub tmpfs_options: Vec<String>,
    #[stored(sparse)]
    pub reach: BindReach,
    pub unknown: Unknown,
}

/// Treatment of the mounts below a bind mount's source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "snake_case")]
pub enum BindReach {
    /// They come along, and are read-only if it is.
    #[default]
    Whole,
    /// They come along and stay writable.
    WritableBelow,
    /// They stay away.
    Alone,
}

/// Stacked directories, shown as one; the steps of builds have them. Only for kernels that
/// take layers one by one, and paths of at most 255 bytes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct OverlayPoint {
    /// Absolute path inside the container.
    pub target: String,
    /// Topmost first; at least two unless it is writable.
    pub lower: Vec<PathBuf>,
    /// Where changes go, and an empty directory beside; `None` is read-only.
    pub writable: Option<(PathBuf, PathBuf)>,
    pub unknown: Unknown,
}

/// A mount as it is, for `inspect`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct MountPoint {
    pub kind: MountKind,
    /// Volume name, else empty.
    pub name: String,
    pub source: String,
    pub destination: String,
    pub driver: String,
    /// Option string as given (`z`, `ro`, ...).
    pub mode: String,
    pub rw: bool,
    pub propagation: String,
    #[stored(sparse)]
    pub reach: BindReach,
    /// The image that `source` named when the container was created.
    #[stored(sparse)]
    pub image: Option<ImagePart>,
    pub unknown: Unknown,
}

/// Files of an image that a container mounts.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct ImagePart {
    pub id: String,
    /// Below the image's root, with no links on the way; empty for all of it.
    pub path: PathBuf,
    pub unknown: Unknown,
}
