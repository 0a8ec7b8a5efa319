//! An image's files, as its containers see them.

use super::ImageStore;
use super::archive_stream::{ArchiveStream, stream};
use super::manifest::Platform;
use super::pack::{Files, pack_trees};
use crate::sys::mounts::Tree;
use rustix::fd::{AsRawFd, OwnedFd};
use rustix::fs::OFlags;
use skep_model::Result;
use std::path::PathBuf;

/// All layers as one tree, of one image or of several beside each other. They are nowhere but here, and end with
/// this value.
#[derive(Debug)]
pub struct ImageFiles(Vec<Part>);

#[derive(Debug)]
struct Part {
    /// The folder for one of several, as `linux_arm64`; empty for one alone.
    folder: String,
    _tree: Tree,
    root: OwnedFd,
}

impl ImageStore {
    /// The files of an image, or of several for as many platforms. Blocking, shortly.
    ///
    /// # Errors
    /// There is no such image, or its layers cannot be mounted.
    pub fn files(&self, images: &[String]) -> Result<ImageFiles> {
        let part = |image: &String| {
            let platform = Platform::of(&self.store.index().find(image)?.config);
            let folder = if images.len() > 1 { platform.to_string().replace('/', "_") } else { String::new() };
            let tree = Tree::of_layers(&self.layer_dirs(image)?)?;
            let root = tree.open("/", OFlags::RDONLY | OFlags::DIRECTORY)?;
            Ok(Part { folder, _tree: tree, root })
        };
        let mut parts = images.iter().map(part).collect::<Result<Vec<_>>>()?;
        parts.sort_by(|one, other| one.folder.cmp(&other.folder));
        Ok(ImageFiles(parts))
    }
}

impl ImageFiles {
    /// Folders and the paths of what is in them, valid in this process for as long as this lives.
    pub fn roots(&self) -> impl Iterator<Item = (&str, PathBuf)> {
        self.0.iter().map(|part| (part.folder.as_str(), format!("/proc/self/fd/{}/.", part.root.as_raw_fd()).into()))
    }

    /// All of them as a tar.
    ///
    /// # Errors
    /// No thread can be started.
    pub fn tar(self) -> Result<ArchiveStream> {
        stream(move |writer| {
            let files = |part: &Part| Files {
                name: (&part.folder).into(),
                place: "/".into(),
                without_mounts: false,
                users: None,
            };
            pack_trees(self.0.iter().map(|part| (&part.root, files(part))), writer)
        })
    }
}
