//! Gives a container the files of a compose project, which arrive as archives among its injected files.

mod access_lists;
mod archive;
mod manifest;
mod merge;
mod owners;
mod sharers;
#[cfg(test)]
mod tests;
mod tree;

use super::index::{Container, ContainerIndex};
use super::volume_subpaths::VolumeMountSource;
use crate::volume::VolumeManager;
use archive::Entries;
use manifest::ServiceUser;
use serde::{Deserialize, Serialize};
use sharers::Sharers;
use skep_fs::{dedicated_thread, normalize_absolute_path};
use skep_model::container::{ContainerInfo, InjectedFile, MountKind, MountPoint};
use skep_model::project_paths::{CONTENT, KEPT_FILES_LABEL, PathKind, Permissions, no_files_label, permissions_label};
use skep_model::task::SERVICE_NAME_LABEL;
use skep_model::{Error, Result};
use std::io;
use std::path::{Path, PathBuf};
use tree::Tree;

/// Maximum number of kept files that a container's label names.
const KEPT_NAMED_MAX: usize = 20;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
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
    let mut entries = archive::read_entries(&file.data, Path::new(CONTENT))?;
    for entry in entries.values_mut().filter(|_| user.uid != 0) {
        entry.owner = user;
    }
    let created = merge::create_missing(&Tree::lock(directory)?, &entries);
    created.map_err(|error| Error::from(error).context(format!("cannot unpack the files for {}", file.target)))?;
    Ok(directory.join(CONTENT))
}

/// Brings the `archives` into the volumes at their targets, and labels the container with the files that were kept.
pub(super) async fn update_volumes(
    volumes: &VolumeManager,
    all: &ContainerIndex,
    container: &Container,
    info: &ContainerInfo,
    archives: Vec<InjectedFile>,
    user: Owner,
) -> Result<()> {
    let labels = &info.config.labels;
    let add_label = |key: String, value: String| {
        container.update_info(|info| {
            info.config.labels.insert(key, value);
        });
    };
    let mut kept = Vec::new();
    for file in archives {
        let Some(point) = find_volume(info, &file) else { continue };
        let VolumeMountSource { root, subpath } = VolumeMountSource::from_mount_point(volumes, info, point)?;
        let failed = |error: Error| {
            error.context(format!("cannot write the files for {} to volume {}", point.destination, point.name))
        };
        let tree = dedicated_thread::spawn_and_wait("volume", move || Ok(Tree::lock(&root)?)).await.map_err(failed)?;
        let update = Update {
            subpath,
            starting: ServiceUser { service: labels.get(SERVICE_NAME_LABEL).cloned().unwrap_or_default(), user },
            is_writable: point.rw,
            permissions: labels.get(&permissions_label(&file.target)).and_then(|label| Permissions::parse(label)),
            has_no_files: labels.contains_key(&no_files_label(&file.target)),
            sharers: sharers::find_sharers(info, &point.name, &all.list_container_infos()),
            file,
        };
        let is_merged = update.file.archive_kind == Some(PathKind::Merged);
        let label = (is_merged || update.has_no_files).then(|| sharers::merged_label(&update.file.target));
        let updated = dedicated_thread::spawn_and_wait("volume", move || {
            let kept =
                if is_merged { update.merge_files(&tree)? } else { update.prepare_data(&tree).map(|()| Vec::new())? };
            Ok((kept, tree))
        });
        // The next start must see the label, so the lock is held until it is set.
        let (kept_here, _locked) = updated.await.map_err(failed)?;
        kept.extend(kept_here);
        if let Some(label) = label {
            add_label(label, "true".into());
        }
    }
    if !kept.is_empty() {
        kept.truncate(KEPT_NAMED_MAX);
        add_label(KEPT_FILES_LABEL.into(), kept.join("\n"));
    }
    Ok(())
}

/// What one mount of a starting container needs in its volume.
struct Update {
    file: InjectedFile,
    subpath: PathBuf,
    starting: ServiceUser,
    is_writable: bool,
    permissions: Option<Permissions>,
    has_no_files: bool,
    sharers: Sharers,
}

impl Update {
    /// Returns the container's paths of the files that were kept.
    fn merge_files(&self, tree: &Tree) -> io::Result<Vec<String>> {
        let subpath = self.subpath.as_path();
        tree.create_directories(subpath.parent().unwrap_or(subpath), Owner::ROOT)?;
        let mut entries = archive::read_entries(&self.file.data, subpath)?;
        for entry in entries.values_mut().filter(|entry| !entry.has_chosen_owner) {
            entry.owner = self.permissions.map_or(entry.owner, |Permissions { uid, gid, .. }| Owner { uid, gid });
        }
        if self.permissions.is_some_and(|permissions| permissions.is_chosen) {
            // A writer that runs as root keeps the files with the checkout's owner.
            owners::assign_merged_files(tree, subpath, &mut entries, &ServiceUser::default(), true)?;
        }
        owners::assign_merged_files(tree, subpath, &mut entries, &self.starting, self.is_writable)?;
        let mut kept = Vec::new();
        for path in merge::merge(tree, subpath, &entries, &self.sharers)? {
            let inside = path.strip_prefix(subpath).unwrap_or(&path);
            kept.push(normalize_absolute_path(&format!("{}/{}", self.file.target, inside.display())));
        }
        owners::admit_other_writers(tree)?;
        Ok(kept)
    }

    fn prepare_data(&self, tree: &Tree) -> io::Result<()> {
        let subpath = self.subpath.as_path();
        let writer = if self.is_writable { self.starting.user } else { Owner::ROOT };
        if self.has_no_files {
            merge::merge(tree, subpath, &Entries::new(), &self.sharers)?;
        }
        let mut entries = match self.file.data.as_slice() {
            [] => Entries::new(),
            bytes => archive::read_entries(bytes, subpath)?,
        };
        if let Some(file) = entries.get(subpath).filter(|entry| !entry.is_directory()) {
            tree.create_directories(subpath.parent().unwrap_or(subpath), Owner::ROOT)?;
            return owners::create_data_file(tree, subpath, file, writer);
        }
        tree.create_directories(subpath, Owner::ROOT)?;
        owners::assign_new_directories(tree, subpath, self.permissions, writer)?;
        if let Some((owner, mode)) = tree.attributes_at(subpath)? {
            for inner in entries.values_mut().filter(|entry| !entry.has_chosen_owner) {
                inner.owner = owner;
                inner.mode = mode;
            }
        }
        merge::create_missing(tree, &entries)
    }
}
