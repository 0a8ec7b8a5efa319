//! Gives a container the files of a compose project, which arrive as archives among its injected files.

mod archive;
mod merge;
#[cfg(test)]
mod tests;
mod tree;

use super::volume_subpaths::VolumeMountSource;
use crate::volume::VolumeManager;
use skep_fs::{dedicated_thread, normalize_absolute_path};
use skep_model::container::{ContainerInfo, InjectedFile, MountKind, MountPoint};
use skep_model::project_paths::{CONTENT, PathKind};
use skep_model::{Error, Result};
use std::io;
use std::path::{Path, PathBuf};
use tree::Tree;

/// Maximum number of kept files that a container's label names.
const KEPT_NAMED_MAX: usize = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Owner {
    pub(super) uid: u32,
    pub(super) gid: u32,
}

impl Owner {
    const ROOT: Self = Self { uid: 0, gid: 0 };
}

/// Whether `file` is mounted from memory. So is an archive whose volume the container lacks, as a job of `stack run` does.
pub(super) fn is_kept_in_memory(info: &ContainerInfo, file: &InjectedFile) -> bool {
    match file.archive_kind {
        None => true,
        Some(PathKind::Files | PathKind::Merged) => !file.data.is_empty() && find_volume(info, file).is_none(),
        Some(PathKind::Data | PathKind::Host) => false,
    }
}

fn find_volume<'a>(info: &'a ContainerInfo, file: &InjectedFile) -> Option<&'a MountPoint> {
    let target = normalize_absolute_path(&file.target);
    info.mounts.iter().find(|point| point.kind == MountKind::Volume && point.destination == target)
}

/// Unpacks an archive into the new `directory`, and returns the path to mount.
pub(super) fn unpack(file: &InjectedFile, directory: &Path, user: Owner) -> Result<PathBuf> {
    std::fs::create_dir(directory)?;
    let entries = archive::read_entries(&file.data, Path::new(CONTENT), user)?;
    let created = merge::create_missing(&Tree::lock(directory)?, &entries);
    created.map_err(|error| Error::from(error).context(format!("cannot unpack the files for {}", file.target)))?;
    Ok(directory.join(CONTENT))
}

/// Brings the `archives` into the volumes at their targets. Returns the container's paths of the files that were kept.
pub(super) async fn update_volumes(
    volumes: &VolumeManager,
    info: &ContainerInfo,
    archives: Vec<InjectedFile>,
    user: Owner,
) -> Result<Vec<String>> {
    let mut kept = Vec::new();
    for file in archives {
        let Some(point) = find_volume(info, &file) else { continue };
        let source = VolumeMountSource::from_mount_point(volumes, info, point)?;
        let is_writable = point.rw;
        let updated =
            dedicated_thread::spawn_and_wait("volume", move || Ok(update_volume(&source, &file, user, is_writable)?));
        let subject = format!("cannot write the files for {} to volume {}", point.destination, point.name);
        kept.extend(updated.await.map_err(|error| error.context(subject))?);
    }
    kept.truncate(KEPT_NAMED_MAX);
    Ok(kept)
}

fn update_volume(
    source: &VolumeMountSource,
    file: &InjectedFile,
    user: Owner,
    is_writable: bool,
) -> io::Result<Vec<String>> {
    let tree = Tree::lock(&source.root)?;
    let subpath = source.subpath.as_path();
    let writer = if is_writable { user } else { Owner::ROOT };
    tree.create_directories(subpath.parent().unwrap_or(subpath), Owner::ROOT)?;
    tree.give_away_if_new(subpath, writer, file.archive_kind == Some(PathKind::Merged))?;
    if file.data.is_empty() {
        return tree.create_directories(subpath, writer).map(|()| Vec::new());
    }
    let entries = archive::read_entries(&file.data, subpath, user)?;
    if file.archive_kind != Some(PathKind::Merged) {
        return merge::create_missing(&tree, &entries).map(|()| Vec::new());
    }
    let mut kept = Vec::new();
    for path in merge::merge(&tree, subpath, &entries)? {
        let inside = path.strip_prefix(subpath).unwrap_or(&path);
        kept.push(normalize_absolute_path(&format!("{}/{}", file.target, inside.display())));
    }
    Ok(kept)
}
