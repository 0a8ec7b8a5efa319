//! Finds the files of a project that a service's tasks merge into volumes.

use skep_api_types::service::ServiceSpec;
use skep_model::project_paths::{PathKind, no_files_label, path_label, target_of_piece};
use std::collections::BTreeSet;
use std::path::Path;

struct MergedFiles<'a> {
    volume: &'a str,
    subpath: &'a Path,
    /// The names of the secrets that hold the files.
    secrets: BTreeSet<&'a str>,
}

/// Finds a volume in which the two services want different files at one path, and so belong to different releases.
pub fn find_contested_volume<'a>(one: &'a ServiceSpec, other: &ServiceSpec) -> Option<&'a str> {
    find_volume(one, other, |own, theirs| own.subpath == theirs.subpath)
}

/// Whether a task of `one` may change the files that `other` has from its release.
pub fn may_change_files(one: &ServiceSpec, other: &ServiceSpec) -> bool {
    let overlap = |own: &MergedFiles<'_>, theirs: &MergedFiles<'_>| {
        let is_nested = own.subpath.starts_with(theirs.subpath) || theirs.subpath.starts_with(own.subpath);
        own.subpath == theirs.subpath || (is_nested && !own.secrets.is_empty() && !theirs.secrets.is_empty())
    };
    find_volume(one, other, overlap).is_some()
}

fn find_volume<'a>(
    one: &'a ServiceSpec,
    other: &ServiceSpec,
    overlap: impl Fn(&MergedFiles<'_>, &MergedFiles<'_>) -> bool,
) -> Option<&'a str> {
    let others = merged_files(other);
    let differs = |own: &MergedFiles<'_>| {
        others.iter().any(|theirs| own.volume == theirs.volume && own.secrets != theirs.secrets && overlap(own, theirs))
    };
    merged_files(one).into_iter().find(differs).map(|own| own.volume)
}

fn merged_files(spec: &ServiceSpec) -> Vec<MergedFiles<'_>> {
    let Some(container) = &spec.task_template.container_spec else { return Vec::new() };
    let mut files = Vec::new();
    for mount in &container.mounts {
        let target = mount.target.as_str();
        let secrets = if container.labels.get(&path_label(target)).is_some_and(|kind| kind == PathKind::Merged.name()) {
            let pieces = container
                .secrets
                .iter()
                .filter(|secret| secret.file.as_ref().is_some_and(|file| target_of_piece(&file.name) == Some(target)));
            pieces.map(|secret| secret.secret_name.as_str()).collect()
        } else if container.labels.contains_key(&no_files_label(target)) {
            BTreeSet::new()
        } else {
            continue;
        };
        let subpath = Path::new(mount.volume_options.as_ref().map_or("", |options| &options.subpath));
        files.push(MergedFiles { volume: &mount.source, subpath, secrets });
    }
    files
}
