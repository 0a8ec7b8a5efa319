//! Access to an image's merged file system, as its containers see it.

use super::ImageStore;
use super::archive_stream::{ArchiveStream, stream_archive_from_thread};
use super::manifest::Platform;
use super::tar_packer::{ContainerPackOptions, pack_container_dirs};
use rustix::fd::{AsRawFd, OwnedFd};
use rustix::fs::OFlags;
use skep_fs::detached_mounts::RootfsHandle;
use skep_model::Result;
use std::path::PathBuf;

/// The merged file systems of one or more images. The mounts are private to this value and disappear when it is
/// dropped.
#[derive(Debug)]
pub struct MountedImages(Vec<MountedImage>);

#[derive(Debug)]
struct MountedImage {
    /// The subdirectory in which this image's files appear in a multi-platform export, such as `linux_arm64`; empty if
    /// there is only one image.
    directory: String,
    _tree: RootfsHandle,
    root: OwnedFd,
}

impl ImageStore {
    /// Mounts the files of one image, or of one image per platform. Blocks briefly.
    ///
    /// # Errors
    /// An image does not exist, or its layers cannot be mounted.
    pub fn mount_images(&self, images: &[String]) -> Result<MountedImages> {
        let part = |image: &String| {
            let platform = Platform::from_image_config(&self.store.index().find(image)?.config);
            let directory = if images.len() > 1 { platform.to_string().replace('/', "_") } else { String::new() };
            let tree = RootfsHandle::mount_layers(&self.layer_dirs(image)?)?;
            let root = tree.open_in_root("/", OFlags::RDONLY | OFlags::DIRECTORY)?;
            Ok(MountedImage { directory, _tree: tree, root })
        };
        let mut parts = images.iter().map(part).collect::<Result<Vec<_>>>()?;
        parts.sort_by(|one, other| one.directory.cmp(&other.directory));
        Ok(MountedImages(parts))
    }
}

impl MountedImages {
    /// Returns, for each image, its platform's directory name (such as `linux_arm64`) and the path where it is mounted.
    /// The paths are valid in this process until `self` is dropped.
    pub fn root_dirs(&self) -> impl Iterator<Item = (&str, PathBuf)> {
        self.0.iter().map(|part| (part.directory.as_str(), format!("/proc/self/fd/{}/.", part.root.as_raw_fd()).into()))
    }

    /// Streams all files as a tar archive.
    ///
    /// # Errors
    /// The packing thread cannot be started.
    pub fn into_tar_stream(self) -> Result<ArchiveStream> {
        stream_archive_from_thread(move |writer| {
            let files = |part: &MountedImage| ContainerPackOptions {
                name: (&part.directory).into(),
                place: "/".into(),
                without_mounts: false,
                users: None,
            };
            pack_container_dirs(self.0.iter().map(|part| (&part.root, files(part))), writer)
        })
    }
}
