//! Mounts of an image into a container (`--mount type=image`). The container's shim first mounts the image's layers in
//! its own mount namespace, below its run directory. That directory is then bind-mounted into the container.

use crate::container::mounts::MountRequest;
use skep_fs::detached_mounts::RootfsHandle;
use skep_image::ImageStore;
use skep_model::container::{ContainerInfo, ImageMountSource, MountKind, MountPoint};
use skep_model::shim_protocol::ImageMount;
use skep_model::stored::UnknownFields;
use skep_model::{Error, Result};
use std::borrow::Cow;
use std::path::{Path, PathBuf};

/// Resolves an image mount against the local image store.
///
/// # Errors
/// The image or the subpath does not exist.
pub(super) fn resolve_image_mount(store: &ImageStore, request: MountRequest) -> Result<MountPoint> {
    let image = store.resolve(&request.source)?;
    let tree = RootfsHandle::mount_layers(&store.layer_dirs(&image.id)?)?;
    let path = tree.resolve_symlinks(&request.subpath).map_err(|error| {
        Error::invalid(format!("cannot mount {} of image {}: {error}", request.subpath, request.source))
    })?;
    Ok(MountPoint {
        kind: MountKind::Image,
        source: request.source,
        destination: request.target,
        image: Some(ImageMountSource { id: image.id, path, unknown: UnknownFields::NONE }),
        ..MountPoint::default()
    })
}

/// Creates a mount point in `run_dir` for each of a container's `type=image` mounts, and returns the list of images for
/// the shim to mount there.
pub(super) fn prepare_image_mounts(
    store: &ImageStore,
    info: &ContainerInfo,
    run_dir: &Path,
) -> Result<Vec<ImageMount>> {
    let mut mounts = Vec::new();
    for (number, (point, image)) in image_mount_points(info).enumerate() {
        let lower = store.layer_dirs(&image.id);
        let mut lower = lower.map_err(|error| error.context(format!("mount image {}", point.source)))?;
        let target = image_mount_dir(run_dir, number);
        std::fs::create_dir_all(&target)?;
        // Overlayfs needs at least two lower layers, so add an empty one.
        lower.push(target.clone());
        mounts.push(ImageMount { lower, target });
    }
    Ok(mounts)
}

/// Returns `info` with each `type=image` mount replaced by a bind mount of the directory where the shim mounts that
/// image. The OCI spec is built from the result.
pub(super) fn image_mounts_to_binds<'a>(info: &'a ContainerInfo, run_dir: &Path) -> Cow<'a, ContainerInfo> {
    if image_mount_points(info).next().is_none() {
        return Cow::Borrowed(info);
    }
    let mut shown = info.clone();
    let points = shown.mounts.iter_mut().filter(|point| point.image.is_some());
    for (number, point) in points.enumerate() {
        let path = point.image.take().map(|image| image.path).unwrap_or_default();
        point.kind = MountKind::Bind;
        point.source = image_mount_dir(run_dir, number).join(path).to_string_lossy().into_owned();
    }
    Cow::Owned(shown)
}

fn image_mount_points(info: &ContainerInfo) -> impl Iterator<Item = (&MountPoint, &ImageMountSource)> {
    info.mounts.iter().filter_map(|point| Some((point, point.image.as_ref()?)))
}

fn image_mount_dir(run_dir: &Path, number: usize) -> PathBuf {
    run_dir.join("images").join(number.to_string())
}
