//! Mounts of a subdirectory of a volume (`volume-subpath`).
//!
//! Any container that uses the volume could replace the subdirectory with a symlink to host files. Its stored host path
//! is therefore never opened. Instead, each use resolves the subpath without leaving the volume, and works on the
//! resulting file descriptor.
//!
//! A container whose subpath has become a symlink to the outside does not start.

use crate::volume::VolumeManager;
use skep_fs::dedicated_thread;
use skep_model::container::{ContainerInfo, MountKind, MountPoint};
use skep_model::shim_protocol::SubpathMount;
use skep_model::{Error, Result};
use std::borrow::Cow;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The subdirectory of the run directory that holds the shim's subpath mount points.
pub(super) const DIRECTORY: &str = "subpaths";
/// The timeout for opening a subpath, since a volume may be on an unresponsive remote host.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// The source of a volume mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VolumeMountSource {
    /// The volume's root directory on the host. Unlike the subpath, it is safe to open by path, because no container
    /// can replace it with a symlink.
    pub(crate) root: PathBuf,
    /// The path within the volume; empty for the whole volume.
    pub(crate) subpath: PathBuf,
}

impl VolumeMountSource {
    /// Splits the source of a volume mount into the volume's root and a subpath. The volume must be mounted.
    ///
    /// # Errors
    /// The recorded source is outside the volume.
    pub(crate) fn from_mount_point(volumes: &VolumeManager, info: &ContainerInfo, point: &MountPoint) -> Result<Self> {
        let mut requested = info.host.mounts.iter().filter(|mount| mount.kind == MountKind::Volume);
        let requested = requested.find(|mount| skep_fs::normalize_absolute_path(&mount.target) == point.destination);
        let whole = Self { root: point.source.clone().into(), subpath: PathBuf::new() };
        let root = volumes.content_dir(&point.name);
        match requested {
            Some(mount) if mount.volume_subpath.is_empty() => return Ok(whole),
            Some(mount) => return Ok(Self { root, subpath: mount.volume_subpath.clone().into() }),
            None if info.host.volumes_from.is_empty() => return Ok(whole),
            None => {}
        }
        // `--volumes-from` copies only the other container's source path, with symlinks already resolved.
        let source = Path::new(&point.source);
        let below = source.strip_prefix(&root).ok().or_else(|| source.strip_prefix(root.canonicalize().ok()?).ok());
        let outside = || {
            Error::internal(format!(
                "the source {} of the mount at {} is not in volume {}, which is at {}: create the container again",
                point.source,
                point.destination,
                point.name,
                root.display()
            ))
        };
        let subpath = below.ok_or_else(outside)?.to_owned();
        Ok(Self { root, subpath })
    }

    pub(crate) fn is_whole_volume(&self) -> bool {
        self.subpath.as_os_str().is_empty()
    }

    /// Returns an `O_PATH` descriptor of the source.
    ///
    /// # Errors
    /// The source is missing or resolves to a path outside the volume.
    pub(crate) async fn open(&self, volume: &str) -> Result<OwnedFd> {
        self.open_if_present(volume).await?.ok_or_else(|| self.access_error(volume, "no such file or directory"))
    }

    /// Opens the source like [`VolumeMountSource::open`], but returns `None` if it does not exist.
    pub(crate) async fn open_if_present(&self, volume: &str) -> Result<Option<OwnedFd>> {
        let Self { root, subpath } = self.clone();
        let open = move || skep_os::open_subpath(&root, &subpath);
        match dedicated_thread::run_with_timeout(OPEN_TIMEOUT, "mount", open).await? {
            Ok(opened) => Ok(Some(opened)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(self.access_error(volume, error)),
        }
    }

    fn access_error(&self, volume: &str, reason: impl std::fmt::Display) -> Error {
        Error::invalid(format!("cannot access path {} of volume {volume}: {reason}", self.subpath.display()))
    }
}

/// The volume subpaths mounted for one run of a container.
pub(super) struct VolumeSubpathMounts(Vec<(usize, SubpathMount)>);

impl VolumeSubpathMounts {
    /// Lists a container's `volume-subpath` mounts. If a subpath cannot be opened, fails with an error that names the
    /// volume.
    pub(super) async fn for_container(volumes: &VolumeManager, info: &ContainerInfo, run_dir: &Path) -> Result<Self> {
        let mut mounts = Vec::new();
        for (index, point) in info.mounts.iter().enumerate().filter(|(_, point)| point.kind == MountKind::Volume) {
            let source = VolumeMountSource::from_mount_point(volumes, info, point)?;
            if !source.is_whole_volume() {
                source.open(&point.name).await?;
                let target = run_dir.join(DIRECTORY).join(index.to_string());
                mounts.push((index, SubpathMount { root: source.root, subpath: source.subpath, target }));
            }
        }
        Ok(Self(mounts))
    }

    /// Returns `info` with the source of each `volume-subpath` mount replaced by the path where the shim mounts that
    /// subdirectory. The OCI spec is built from the result.
    pub(super) fn rewrite_mount_sources<'a>(&self, mut info: Cow<'a, ContainerInfo>) -> Cow<'a, ContainerInfo> {
        for (index, mount) in &self.0 {
            info.to_mut().mounts[*index].source = mount.target.to_string_lossy().into_owned();
        }
        info
    }

    /// Creates the directory in `run_dir` where the shim mounts the container's volume subpaths, and returns the mounts
    /// that the shim must make.
    pub(super) fn prepare_for_shim(&self, run_dir: &Path) -> Result<Vec<SubpathMount>> {
        if !self.0.is_empty() {
            std::fs::create_dir_all(run_dir.join(DIRECTORY))?;
        }
        Ok(self.0.iter().map(|(_, mount)| mount.clone()).collect())
    }

    /// Whether the mount at `index` in the container's list of mounts is a volume subpath.
    pub(super) fn is_subpath_mount(&self, index: usize) -> bool {
        self.0.iter().any(|(known, _)| *known == index)
    }
}
