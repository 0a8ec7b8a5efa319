//! Finds the edits that put something else in the place of a named volume or a server's directory with data.

use super::{Deployed, fetch_volumes};
use crate::{Client, CommandResult};
use skep_api_types::mount::Mount;
use skep_compose::Stack;
use skep_model::bind_mounts::may_hold_data;
use skep_model::project_paths::volume_of_replica;
use skep_rollout::specs::data_protection::{driver_options_of, host_path_of, path_of_volume};
use std::collections::BTreeSet;
use std::path::Path;

/// Describes a service that would write to another place than before, as after a key was renamed. With `prunes`, a
/// new service may be the successor of a removed one. `copied` has the volumes that get local data.
pub(super) async fn find_replaced_mount(
    client: &Client,
    stack: &Stack,
    deployed: &Deployed,
    copied: &BTreeSet<String>,
    prunes: bool,
) -> CommandResult<Option<String>> {
    let is_written = |mount: &&Mount| !mount.source.is_empty() && !mount.read_only;
    let is_removed = |name: &String| prunes && stack.services.iter().all(|service| service.name != *name);
    let mut replaced = Vec::new();
    for service in &stack.services {
        let is_new = !deployed.contains_key(&service.name);
        let predecessors = deployed.iter().filter(|(name, _)| **name == service.name || (is_new && is_removed(name)));
        let before =
            Vec::from_iter(predecessors.flat_map(|(_, old)| old.spec.task_template.mounts()).filter(is_written));
        let mounts = service.spec.task_template.mounts().iter().filter(is_written);
        for new in mounts.filter(|new| !copied.contains(&new.source)) {
            let earlier = Vec::from_iter(before.iter().filter(|old| Path::new(&old.target) == Path::new(&new.target)));
            // Several removed services may have had that target.
            if earlier.iter().all(|old| !has_same_data(old, new)) {
                replaced.extend(earlier.iter().find(|old| is_left_behind(old, new)).map(|old| (service, **old, new)));
            }
        }
    }
    if replaced.is_empty() {
        return Ok(None);
    }
    let volumes = match fetch_volumes(client).await {
        // Docker has no such route.
        Err(error) if error.is_not_found() => return Ok(None),
        volumes => volumes?,
    };
    let exists = |mount: &Mount| volumes.iter().any(|copy| copy.name == volume_of_replica(&mount.source, 1));
    let found = replaced.into_iter().find(|(_, old, _)| old.kind == "bind" || exists(old));
    Ok(found.map(|(service, old, new)| describe_replacement(&service.name, old, new, exists(new))))
}

/// Two volumes with the same device, such as a directory of an NFS server, are two names for one thing.
fn has_same_data(old: &Mount, new: &Mount) -> bool {
    let has_same_path =
        host_path_of(old).zip(host_path_of(new)).is_some_and(|(old, new)| Path::new(old) == Path::new(new));
    let has_same_options = driver_options_of(old).is_some_and(|options| options.contains_key("device"))
        && driver_options_of(old) == driver_options_of(new);
    old.source == new.source || has_same_path || has_same_options
}

fn is_left_behind(old: &Mount, new: &Mount) -> bool {
    match old.kind.as_str() {
        // The volumes of the project's paths have their own questions.
        "volume" => path_of_volume(old).is_none(),
        // The data of a server's directory is carried over to the volume of a path.
        "bind" => path_of_volume(new).is_none() && may_hold_data(Path::new(&old.source)),
        _ => false,
    }
}

fn describe_replacement(service: &str, old: &Mount, new: &Mount, exists: bool) -> String {
    let volume = volume_of_replica(&new.source, 1);
    let change = match host_path_of(new) {
        Some(path) => format!("would be the server's {path}"),
        None if exists => format!("would be the existing volume {volume}"),
        None if driver_options_of(new).is_some() => format!("would be the new volume {volume}"),
        None => format!("would start empty in volume {volume}"),
    };
    let Mount { source, target, .. } = old;
    let advice = match old.kind.as_str() {
        "bind" => "restore the earlier path, or first copy the data on its node".to_owned(),
        _ => format!("restore the earlier name, or mount a named volume with {{name: {source}}}"),
    };
    format!(
        "{target} of service {service} {change}, while its data stays in {source}. To go on with that data, {advice}."
    )
}
