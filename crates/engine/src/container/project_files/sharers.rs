//! Finds what the other containers of a volume mean for a merge. Does no I/O.
//!
//! A task of an earlier release can start at any time, as after a crash or on a schedule. It must not replace the files
//! under a newer one. Only containers that have not ended count, because a version stored in the volume would mean
//! nothing in a restored swarm. The newer service merges again when it next starts.

use skep_model::container::{ContainerInfo, ContainerStatus, MountKind};
use skep_model::project_paths::SPEC_VERSION_LABEL;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

/// Subpaths of one volume.
#[derive(Default)]
pub(super) struct Sharers {
    /// Those that any container mounts.
    pub(super) mounted: BTreeSet<PathBuf>,
    /// Those that have the files of a newer spec.
    pub(super) newer: BTreeSet<PathBuf>,
}

/// Returns the key of the label which says that a container has got its files at `target`.
pub(super) fn merged_label(target: &str) -> String {
    format!("skep.merged.{target}")
}

pub(super) fn find_sharers(own: &ContainerInfo, volume: &str, all: &[Arc<ContainerInfo>]) -> Sharers {
    let mut sharers = Sharers::default();
    for other in all.iter().filter(|other| !has_ended(other)) {
        for mount in other.host.mounts.iter().filter(|mount| mount.kind == MountKind::Volume && mount.source == volume)
        {
            sharers.mounted.insert(mount.volume_subpath.clone().into());
            if spec_version(other) > spec_version(own) && other.config.labels.contains_key(&merged_label(&mount.target))
            {
                sharers.newer.insert(mount.volume_subpath.clone().into());
            }
        }
    }
    sharers
}

fn has_ended(info: &ContainerInfo) -> bool {
    let is_starting = info.state.status == ContainerStatus::Created && info.state.error.is_empty();
    !is_starting && !info.state.status.is_running()
}

fn spec_version(info: &ContainerInfo) -> Option<u64> {
    info.config.labels.get(SPEC_VERSION_LABEL)?.parse().ok()
}
