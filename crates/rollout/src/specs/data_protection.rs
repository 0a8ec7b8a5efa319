//! The settings that a rollback keeps, because they protect a service's data.

use skep_api_types::mount::Mount;
use skep_api_types::service::{Service, ServiceSpec};
use skep_model::bind_mounts::{ANYWHERE, DataDirectories, are_nested, directory_of_bind_volume, may_hold_data};
use skep_model::project_paths::{ANONYMOUS, VOLUME_PATH_LABEL};
use skep_model::rollback::{CONSTRAINTS, describe_kept_settings, keep_data_protection, returns_to_earlier_node};
use std::collections::BTreeMap;
use std::path::Path;

/// Gives the `restored` spec of a rollback the backups and the standby that the service has at `present`. Returns a
/// warning if that changes it.
pub fn keep_present_protection(restored: &mut ServiceSpec, present: &ServiceSpec) -> Option<String> {
    let allows_standby = can_have_standby(restored, present);
    let mut labels = restored.labels.clone();
    let kept = keep_data_protection(&mut labels, &present.labels, allows_standby);
    if !kept.is_empty() {
        restored.labels = labels;
    }
    describe_kept_settings(&restored.name, &kept)
}

/// Keeps the `restored` spec of a rollback from undoing a successful move to another node's bind mounts. Returns a
/// warning if there was a move.
pub fn keep_present_node(restored: &mut ServiceSpec, present: &Service) -> Option<String> {
    let own = present.spec.task_template.constraints();
    if !returns_to_earlier_node(restored.task_template.constraints(), &present.spec.labels, own) {
        return None;
    }
    let name = restored.name.clone();
    let previous = present.previous_spec.as_ref().map(|previous| previous.task_template.constraints());
    // The status of the update does not show that a task has recovered, or has failed before the last request.
    let is_unfinished = matches!(present.update_state(), "updating" | "paused");
    let is_undone = present.extensions.as_ref().and_then(|it| it.rollback_undoes_move).unwrap_or(is_unfinished);
    if let Some(previous) = previous.filter(|previous| is_undone && *previous != own) {
        // An even earlier node lacks what the service has written before this move.
        if returns_to_earlier_node(previous, &present.spec.labels, own)
            && returns_to_earlier_node(restored.task_template.constraints(), &present.spec.labels, previous)
        {
            restored.placement_mut().constraints = previous.to_vec();
        }
        return Some(format!("service {name} returns to its earlier node, and to the data in its bind mounts there"));
    }
    let earlier = std::mem::replace(&mut restored.placement_mut().constraints, own.to_vec()).join(", ");
    let kept = describe_kept_settings(&name, &[CONSTRAINTS])?;
    Some(format!(
        "{kept}. To return to its earlier ones, deploy it with {earlier}. If it runs elsewhere now, the bind mounts there \
         lack its latest writes"
    ))
}

/// Gives the `restored` spec of a service that stays on its new node the directories to which it writes there. The
/// earlier ones are those of the node that it has left. Returns a warning if that changes it.
pub fn keep_present_paths(restored: &mut ServiceSpec, present: &ServiceSpec) -> Option<String> {
    let written = data_directories(restored).written;
    let mut before = restored.task_template.mounts().to_vec();
    before.retain(|old| old.kind == "bind" && written.contains(&old.source));
    let mut kept = Vec::new();
    for old in before {
        let mut mounts = present.task_template.mounts().iter();
        if let Some(new) =
            mounts.find(|new| new.kind == old.kind && new.target == old.target && new.source != old.source)
        {
            put_mount(restored, Mount { source: new.source.clone(), ..old });
            kept.push(new.source.as_str());
        }
    }
    (!kept.is_empty()).then(|| format!("service {} goes on with {} on its new node", present.name, kept.join(", ")))
}

/// Keeps the `restored` spec of a rollback on the volumes that have replaced its bind mounts and anonymous volumes. The
/// old directories lack what was written since. Returns a warning if that changes it.
pub fn keep_present_volumes(restored: &mut ServiceSpec, present: &ServiceSpec) -> Option<String> {
    let before = restored.task_template.mounts().to_vec();
    let mut kept = Vec::new();
    for volume in present.task_template.mounts() {
        let Some(path) = path_of_volume(volume) else { continue };
        let target = Path::new(&volume.target);
        let is_needed = match before.iter().find(|old| Path::new(&old.target) == target) {
            Some(old) => host_path_of(old).is_some() || (old.kind == "volume" && old.source.is_empty()),
            None if path == ANONYMOUS => true,
            None => before.iter().any(|old| host_path_of(old).is_some() && target.starts_with(&old.target)),
        };
        if is_needed {
            put_mount(restored, volume.clone());
            kept.push(volume.target.as_str());
        }
    }
    // Replicas that have shared a directory must share its volume.
    if let Some(policy) = present.labels.get(skep_settings::VOLUMES).filter(|_| !kept.is_empty()) {
        restored.labels.entry(skep_settings::VOLUMES.into()).or_insert_with(|| policy.clone());
    }
    let name = &present.name;
    (!kept.is_empty()).then(|| format!("service {name} keeps the volumes that have its data at {}", kept.join(", ")))
}

/// Adds a mount to `spec`, in place of any at the same target.
pub fn put_mount(spec: &mut ServiceSpec, mount: Mount) {
    let mounts = &mut spec.container_mut().mounts;
    match mounts.iter_mut().find(|old| Path::new(&old.target) == Path::new(&mount.target)) {
        Some(old) => *old = mount,
        None => mounts.push(mount),
    }
}

/// Returns the path of the project that a volume stands for, or [`ANONYMOUS`].
pub fn path_of_volume(mount: &Mount) -> Option<&str> {
    mount.volume_options.as_ref()?.labels.get(VOLUME_PATH_LABEL).map(String::as_str)
}

/// Returns the node's path behind a bind mount, or behind a volume with `o=bind`.
pub fn host_path_of(mount: &Mount) -> Option<&str> {
    if mount.kind == "bind" {
        return Some(&mount.source);
    }
    let driver = mount.volume_options.as_ref()?.driver_config.as_ref()?;
    directory_of_bind_volume(&driver.name, &driver.options)
}

/// Lists the directories of its node in which a service may find or keep data.
pub fn data_directories(spec: &ServiceSpec) -> DataDirectories {
    let mut directories = DataDirectories::default();
    for mount in spec.task_template.mounts() {
        if let Some(source) = host_path_of(mount) {
            directories.add(source, mount.read_only);
        }
    }
    directories
}

/// Finds a mount to which `present` writes data, and in whose place `next` has other data.
pub fn find_data_left_behind<'a>(present: &'a ServiceSpec, next: &ServiceSpec) -> Option<&'a Mount> {
    let others = next.task_template.mounts();
    present.task_template.mounts().iter().find(|mount| {
        let is_written_directory = mount.kind == "bind" && !mount.read_only && may_hold_data(Path::new(&mount.source));
        (is_written_volume(mount) || is_written_directory)
            && others.iter().all(|other| !has_same_data(other, mount))
            && others.iter().any(|other| !other.read_only && are_nested(&other.target, &mount.target))
    })
}

/// Whether `mount` is a named volume that its service may write to.
pub fn is_written_volume(mount: &Mount) -> bool {
    mount.kind == "volume" && !mount.source.is_empty() && !mount.read_only
}

/// Whether two mounts show the same files. Volumes with one device, such as a directory of an NFS server, do.
pub fn has_same_data(one: &Mount, other: &Mount) -> bool {
    let subpath = |mount: &Mount| mount.volume_options.as_ref().map(|it| it.subpath.clone()).unwrap_or_default();
    let paths = host_path_of(one).zip(host_path_of(other));
    let has_same_path = paths.is_some_and(|(one, other)| Path::new(one) == Path::new(other));
    let has_same_device = driver_options_of(one).is_some_and(|options| options.contains_key("device"))
        && driver_options_of(one) == driver_options_of(other);
    (one.source == other.source || has_same_path || has_same_device) && subpath(one) == subpath(other)
}

/// Returns the `driver_opts` of a volume, if it has any.
pub fn driver_options_of(mount: &Mount) -> Option<&BTreeMap<String, String>> {
    Some(&mount.volume_options.as_ref()?.driver_config.as_ref()?.options).filter(|options| !options.is_empty())
}

/// Whether the managers accept the standby of `present` for `spec`.
fn can_have_standby(spec: &ServiceSpec, present: &ServiceSpec) -> bool {
    let is_on_disk = |mount: &Mount| {
        let driver = mount.volume_options.as_ref().and_then(|options| options.driver_config.as_ref());
        let is_plain = driver.is_none_or(|it| matches!(it.name.as_str(), "" | "local") && it.options.is_empty());
        mount.kind == "volume" && !mount.source.is_empty() && is_plain
    };
    let is_on_host = spec.task_template.networks.iter().any(|network| network.target == "host");
    let is_automatic = present.labels.get(skep_settings::FAILOVER).is_some_and(|value| value == "auto");
    spec.task_template.mounts().iter().any(is_on_disk) && !has_volumes_anywhere(spec) && !(is_on_host && is_automatic)
}

/// Whether the service is free of the nodes that have its volumes.
pub fn has_volumes_anywhere(spec: &ServiceSpec) -> bool {
    spec.labels.get(skep_settings::VOLUMES).is_some_and(|value| value.to_ascii_lowercase().contains(ANYWHERE))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{decode_test_json, edit_test_json};
    use serde_json::{Value, json};
    use skep_model::bind_mounts::{BIND_MOUNTS_LABEL, STAY};

    fn mounting(kind: &str, source: &str) -> Value {
        json!({"Labels": {}, "TaskTemplate": {"ContainerSpec": {"Mounts": [{"Type": kind, "Source": source}]}}})
    }

    #[test]
    fn a_rollback_undoes_only_a_move_that_has_not_succeeded() {
        let on = |node: &str| {
            let placement = json!({"Constraints": [format!("node.hostname=={node}")]});
            json!({"Labels": {BIND_MOUNTS_LABEL: STAY}, "TaskTemplate": {"Placement": placement}})
        };
        for (previous, state, expected) in
            [("old", "completed", "new"), ("old", "paused", "old"), ("new", "paused", "new")]
        {
            let present = decode_test_json(
                json!({"Spec": on("new"), "PreviousSpec": on(previous), "UpdateStatus": {"State": state}}),
            );
            let mut restored = on("old");
            assert!(edit_test_json(&mut restored, |spec| keep_present_node(spec, &present)).is_some());
            assert_eq!(restored, on(expected));
        }
        // The managers know better than the status of the update.
        for (first, state, is_undone, expected) in
            [("old", "paused", false, "new"), ("old", "completed", true, "old"), ("oldest", "paused", true, "old")]
        {
            let present = decode_test_json(json!({
                "Spec": on("new"),
                "PreviousSpec": on("old"),
                "UpdateStatus": {"State": state},
                "Skep": {"RollbackUndoesMove": is_undone},
            }));
            let mut restored = on(first);
            edit_test_json(&mut restored, |spec| keep_present_node(spec, &present));
            assert_eq!(restored, on(expected));
        }
    }

    #[test]
    fn a_rollback_keeps_backups_and_a_standby_that_is_possible() {
        let present = decode_test_json(json!({"Labels": {"skep.backup": "@daily", "skep.standby": "1", "team": "a"}}));
        let labels = |mut restored: Value| {
            assert!(edit_test_json(&mut restored, |spec| keep_present_protection(spec, &present)).is_some());
            restored["Labels"].take()
        };
        assert_eq!(labels(mounting("volume", "data")), json!({"skep.backup": "@daily", "skep.standby": "1"}));
        assert_eq!(labels(mounting("bind", "/srv")), json!({"skep.backup": "@daily"}));
    }
}
