//! Mount specifications of containers and services, and the resulting mount points.

use crate::stored::{Stored, UnknownFields};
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
    /// Whether the mount source is a path on the host.
    #[must_use]
    pub fn has_host_path(self) -> bool {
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
    /// The mount propagation mode, such as `rprivate` (the default), `rshared` or `rslave`.
    pub propagation: String,
    pub volume_no_copy: bool,
    pub volume_labels: BTreeMap<String, String>,
    pub volume_driver: String,
    pub volume_options: BTreeMap<String, String>,
    /// Subpath of the volume or image to mount.
    pub volume_subpath: String,
    /// Size of the tmpfs; 0 means half of the host's memory.
    pub tmpfs_size_bytes: u64,
    /// File mode of the tmpfs; 0 means 1777.
    pub tmpfs_mode: u32,
    /// Additional tmpfs options in mount(8) syntax.
    #[stored(sparse)]
    pub tmpfs_options: Vec<String>,
    #[stored(sparse)]
    pub reach: BindRecursion,
    pub unknown: UnknownFields,
}

/// How a bind mount treats submounts of its source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "snake_case")]
pub enum BindRecursion {
    /// Submounts are included, and are read-only if the bind mount is.
    #[default]
    Whole,
    /// Submounts are included and stay writable.
    WritableBelow,
    /// Submounts are not included.
    Alone,
}

/// An overlayfs mount in a container, used by image build steps. The kernel must support adding lower directories one
/// at a time (`lowerdir+`), and each path must be at most 255 bytes long.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct OverlayfsMountPoint {
    /// Absolute path inside the container.
    pub target: String,
    /// Lower directories, topmost first. A read-only overlay needs at least two.
    pub lower: Vec<PathBuf>,
    /// The upper directory and an empty work directory. `None` makes the overlay read-only.
    pub writable: Option<(PathBuf, PathBuf)>,
    pub unknown: UnknownFields,
}

/// A container's actual mount, as shown by `inspect`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct MountPoint {
    pub kind: MountKind,
    /// Volume name; empty for other mount kinds.
    pub name: String,
    pub source: String,
    pub destination: String,
    pub driver: String,
    /// Option string as given (`z`, `ro`, ...).
    pub mode: String,
    pub rw: bool,
    pub propagation: String,
    #[stored(sparse)]
    pub reach: BindRecursion,
    /// For an image mount, the image that its source resolved to when the container was created.
    #[stored(sparse)]
    pub image: Option<ImageMountSource>,
    pub unknown: UnknownFields,
}

/// The image, or subpath of an image, that a container mounts.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct ImageMountSource {
    pub id: String,
    /// Symlink-free path relative to the image's root; empty for the whole image.
    pub path: PathBuf,
    pub unknown: UnknownFields,
}
