//! The labels that tell a node how to prepare the volume of a path.
//!
//! A service keeps the ones that it has, so that a deploy from another checkout does not restart a database.

use super::layout::{Form, Placed};
use super::survey::{Shape, is_emptied, permissions_of_directory};
use skep_api_types::service::ContainerSpec;
use skep_model::project_paths::{PathKind, Permissions, no_files_label, path_label, permissions_label};

/// Returns the labels for `placed` at `target`, in a service whose deployed spec is `old`.
pub(super) fn data_labels(placed: &Placed, target: &str, old: Option<&ContainerSpec>) -> Vec<(String, String)> {
    let path = &placed.path;
    let Some(volume) = &placed.volume else { return Vec::new() };
    let old = old.filter(|old| old.mounts.iter().any(|mount| mount.target == target && mount.source == volume.name));
    let old_label = |key: String| old.and_then(|old| old.labels.get(&key));
    if placed.kind == PathKind::Merged {
        let (uid, gid) = path.checkout_owner;
        // Any of several writers may depend on the checkout's owner, so none gets the files.
        let is_chosen = uid != 0 && path.writers.len() > 1;
        let earlier = old_label(permissions_label(target)).and_then(|label| Permissions::parse(label));
        let owner =
            earlier.filter(|earlier| earlier.uid != 0).unwrap_or(Permissions { uid, gid, mode: 0o755, is_chosen });
        return vec![(permissions_label(target), owner.to_string())];
    }
    if path.found.shape == Shape::File || volume.form == Form::File {
        return Vec::new();
    }
    let mut labels = Vec::new();

    let local = permissions_of_directory(&path.local, path.checkout_owner);
    let local = local.filter(|local| old.is_none() || (local.is_chosen && !path.found.has_content));
    let permissions = local.map(|local| local.to_string()).or_else(|| old_label(permissions_label(target)).cloned());
    labels.extend(permissions.map(|value| (permissions_label(target), value)));

    let was_merged = old_label(path_label(target)).is_some_and(|kind| kind == PathKind::Merged.name());
    let may_get_files = path.chosen != Some(PathKind::Data) && !path.found.has_content;
    if old_label(no_files_label(target)).is_some()
        || (may_get_files && (placed.is_new || (was_merged && is_emptied(&path.local))))
    {
        labels.push((no_files_label(target), "true".into()));
    }
    labels
}
