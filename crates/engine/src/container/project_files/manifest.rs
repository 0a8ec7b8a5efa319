//! The record of what releases have written to a volume.

use super::Owner;
use super::archive::{Content, Entry};
use super::tree::Tree;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

/// The manifest is in the volume, so that it moves and is restored with the files that it describes.
const MANIFEST: &str = ".skep-files";

/// What releases have written to a volume.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Manifest {
    pub(super) files: BTreeMap<PathBuf, Written>,
    /// The files of a merge that was interrupted. Each may have been written or not.
    pub(super) pending: BTreeMap<PathBuf, Written>,
    /// The file that was being overwritten then, and may be incomplete.
    pub(super) torn: Option<PathBuf>,
    /// What was in the volume before a release brought the same. It may be a container's, so no release removes it.
    pub(super) found: BTreeSet<PathBuf>,
    /// The versions that were not written, because the file had been changed. A user may copy one in by hand.
    pub(super) declined: BTreeMap<PathBuf, Written>,
    /// For a container's version that the project has taken over, the fingerprint that a rollback would bring back.
    pub(super) superseded: BTreeMap<PathBuf, String>,
    /// By the subpath of their mount.
    pub(super) writers: BTreeMap<PathBuf, Writers>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Writers {
    /// The owner of the first checkout.
    pub(super) checkout: Owner,
    /// The service that has got the files from that owner, if any.
    pub(super) owner: Option<ServiceUser>,
    /// All users that have needed to write.
    pub(super) uids: BTreeSet<u32>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ServiceUser {
    pub(super) service: String,
    pub(super) user: Owner,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Written {
    pub(super) fingerprint: String,
    /// The mode, the user and the group.
    pub(super) attributes: [u32; 3],
    /// The subpath of the mount that brought the file. Only that mount removes it.
    pub(super) mount: PathBuf,
    /// Whether it stays when a release lacks it.
    pub(super) is_of_checkout: bool,
    pub(super) has_chosen_owner: bool,
}

impl Written {
    pub(super) const fn owner(&self) -> Owner {
        let [_, uid, gid] = self.attributes;
        Owner { uid, gid }
    }
}

/// Without a readable manifest, every file that differs from the release counts as a container's.
pub(super) fn load_manifest(tree: &Tree) -> io::Result<Manifest> {
    match tree.read(Path::new(MANIFEST)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Manifest::default()),
        bytes => Ok(serde_json::from_slice(&bytes?).unwrap_or_default()),
    }
}

pub(super) fn save_manifest(tree: &Tree, manifest: &Manifest) -> io::Result<()> {
    let content = Content::File(serde_json::to_vec(manifest)?);
    tree.create(Path::new(MANIFEST), &Entry::new(content, 0o600, Owner::ROOT))?;
    tree.sync_directory(Path::new(""))
}
