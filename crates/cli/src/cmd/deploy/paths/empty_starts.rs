//! Keeps a service from starting on a new, empty volume while its data is somewhere else.

use super::layout::{Form, PathVolume, Placed};
use super::names::{is_named_after_path, name_after_path};
use super::replaced_mounts::is_job_catching_up;
use super::specs::mount_of_volume;
use super::transfers::Transfer;
use super::{Deployed, fetch_volumes};
use crate::cmd::stack::server_directories::measure_directory;
use crate::{Client, CommandResult};
use anyhow::anyhow;
use skep_api_types::mount::Mount;
use skep_api_types::node::Node;
use skep_api_types::service::ServiceSpec;
use skep_compose::Stack;
use skep_model::bind_mounts::may_hold_data;
use skep_model::project_paths::{ANONYMOUS, PathKind, path_label, volume_of_replica};
use skep_rollout::specs::data_protection::{host_path_of, path_of_volume};
use std::collections::BTreeSet;
use std::path::Path;

/// Finds the data that Compose, or a removed stack with the older reading, has left at a path of the project on a
/// node. `filled` has the volumes that exist or are going to get a copy.
pub(super) async fn find_data_on_nodes(
    client: &Client,
    stack: &str,
    placed: &[Placed],
    filled: &BTreeSet<String>,
) -> CommandResult<Vec<Transfer>> {
    let mut volumes: Vec<&PathVolume> = placed.iter().filter_map(Placed::own_volume).collect();
    volumes.retain(|volume| volume.form == Form::Data && !filled.contains(&volume.name));
    let nodes: Vec<Node> = if volumes.is_empty() { Vec::new() } else { client.get_decoded("/nodes").await? };
    let mut transfers = Vec::new();
    for volume in volumes {
        // A node may have the same checkout as this machine.
        let own_bytes = skep_os::estimate_file_bytes(&volume.local);
        let mut holders = Vec::new();
        for node in nodes.iter().filter(|node| node.status.state != "down") {
            let transfer = Transfer {
                node_id: node.id.clone(),
                source: volume.local.to_string_lossy().into_owned(),
                volume: volume.name.clone(),
                is_subpath: false,
                mount: mount_of_volume(stack, volume, &volume.local, ""),
                anonymous_of: None,
            };
            if measure_directory(client, &node.id, &transfer.source).await?.is_some_and(|bytes| bytes > own_bytes) {
                holders.push(node.description.hostname.as_str());
                transfers.push(transfer);
            }
        }
        if holders.len() > 1 {
            return Err(anyhow!(
                "stack {stack} is not deployed, because the nodes {} each have data in {}. Rename all but the right \
                 one, or start empty with --no-copy-data",
                holders.join(", "),
                volume.local.display()
            )
            .into());
        }
    }
    Ok(transfers)
}

/// Explains that `stack` gives up a volume with data and gets an empty one, as after a path or a service was renamed.
/// `replaced` has the deployed services that the release updates or removes, or is `None` if none is deployed.
pub(super) fn find_abandoned_data(
    name: &str,
    stack: &Stack,
    replaced: Option<&Deployed>,
    filled: &BTreeSet<String>,
    transfers: &[Transfer],
) -> Option<String> {
    let specs = || stack.services.iter().map(|service| &*service.spec);
    let empty = specs().flat_map(data_volumes).find(|(_, volume)| !filled.contains(volume)).map(|(place, _)| place);
    let mounts = specs().flat_map(|spec| spec.task_template.mounts());
    let mounted: BTreeSet<String> = mounts.map(|mount| volume_of_replica(&mount.source, 1)).collect();
    if let Some((empty, replaced)) = empty.as_ref().zip(replaced)
        && let Some(directory) = find_abandoned_directory(replaced, &mounted, transfers)
    {
        return Some(format!(
            "{empty} would start empty, while {directory} is not carried over. To keep that data, first deploy with the \
             service's earlier name and the mount's earlier target."
        ));
    }
    let change = match empty {
        Some(place) => format!("{place} would start empty"),
        None => format!("{} would be new", find_new_mount(stack, replaced?)?),
    };
    let earlier: BTreeSet<String> = match replaced {
        Some(replaced) => replaced.values().flat_map(|old| volumes_to_keep(&old.spec, stack)).collect(),
        None => filled.iter().filter(|volume| is_named_after_path(name, volume)).cloned().collect(),
    };
    let abandoned = Vec::from_iter(earlier.difference(&mounted).map(String::as_str));
    let advice = match abandoned.first()? {
        whole if is_named_after_path(name, whole) => {
            format!("mount it as a named volume with {{name: {whole}, external: true}}")
        }
        _in_subpath => {
            "fetch it with skep cp into the new path while nothing writes to it, and add --copy-data. Among files of the \
             project it becomes one of them instead, and needs --yes".to_owned()
        }
    };
    Some(format!(
        "{change}, while nothing would mount {} any more. To go on with that data, restore the earlier path or name, or \
         {advice}.",
        abandoned.join(", ")
    ))
}

/// Whether `stack` has the service `old`, or a new one that writes to one of its targets and so may be `old` renamed.
pub(super) fn has_successor(old: &ServiceSpec, stack: &Stack, deployed: &Deployed) -> bool {
    let added = stack.services.iter().filter(|service| !deployed.contains_key(&service.name));
    let mut written = added.flat_map(|service| service.spec.task_template.mounts()).filter(|mount| !mount.read_only);
    stack.services.iter().any(|service| service.name == old.name)
        || written.any(|new| old.task_template.mounts().iter().any(|mount| mount.target == new.target))
}

/// Describes a service that gets other data at a target. Another mount may still hold the earlier volume, or both paths.
pub(super) fn find_exchanged_data(stack: &Stack, deployed: &Deployed, copied: &BTreeSet<String>) -> Option<String> {
    let place = |mount: &Mount| {
        path_of_volume(mount).filter(|path| *path != ANONYMOUS && !mount.read_only)?;
        Some((mount.source.clone(), mount.volume_options.as_ref()?.subpath.clone()))
    };
    stack.services.iter().find_map(|service| {
        let old = deployed.get(&service.name)?.spec.task_template.mounts();
        let is_exchanged = |new: &&Mount| {
            let before = old.iter().find(|old| old.target == new.target).and_then(place);
            !copied.contains(&new.source)
                && !is_job_catching_up(&service.spec, new, deployed)
                && before.zip(place(new)).is_some_and(|(before, now)| before != now)
        };
        let new = service.spec.task_template.mounts().iter().find(is_exchanged)?;
        Some(format!(
            "Service {} would no longer find what it has written to {}, because another path is mounted there. To go on \
             with that data, restore the earlier path.",
            service.name, new.target
        ))
    })
}

/// Describes a merged volume that gives way to the release's read-only files, as after adding `:ro`.
pub(super) fn find_hidden_writes(stack: &Stack, replaced: &Deployed) -> Option<String> {
    stack.services.iter().find_map(|service| {
        let labels = &service.spec.task_template.container_spec.as_ref()?.labels;
        let is_hidden = |old: &&Mount| {
            let has_files = labels.get(&path_label(&old.target)).is_some_and(|kind| kind == PathKind::Files.name());
            has_files && path_of_volume(old).is_some()
        };
        let old = replaced.get(&service.name)?.spec.task_template.mounts().iter().find(is_hidden)?;
        Some(format!(
            "Service {} would no longer see what has been written to {}, if anything has. Volume {} keeps it.",
            service.name, old.target, old.source
        ))
    })
}

/// Describes a path in the project's `directory` that the older reading would newly mount from the server, although
/// the stack has a volume for it. That happens after a rollback to a release that lacks the service.
pub(super) async fn find_bypassed_volume(
    client: &Client,
    name: &str,
    stack: &Stack,
    directory: &Path,
    deployed: &Deployed,
) -> CommandResult<Option<String>> {
    let present = deployed.values().flat_map(|old| old.spec.task_template.mounts());
    let present: BTreeSet<&str> = present.filter_map(host_path_of).collect();
    let mounts = stack.services.iter().flat_map(|service| service.spec.task_template.mounts());
    let new = mounts.filter_map(host_path_of).filter(|path| !present.contains(path));
    let keys: Vec<_> =
        new.filter_map(|path| Some(Path::new(".").join(Path::new(path).strip_prefix(directory).ok()?))).collect();
    if keys.is_empty() {
        return Ok(None);
    }
    let volumes = match fetch_volumes(client).await {
        // A daemon without this route has no such volumes.
        Err(error) if error.is_not_found() => Vec::new(),
        volumes => volumes?,
    };
    Ok(keys.iter().find_map(|key| {
        let key = key.components().as_path().to_str()?;
        let volume = name_after_path(name, key);
        let found = volumes.iter().find(|copy| copy.name.starts_with(&volume))?;
        Some(format!(
            "{key} would be a directory of the server, while volume {} has its data. To go on with that data, add \
             --read-as compose.",
            found.name
        ))
    }))
}

/// Describes a path of a node to which a service has written, and that is neither `mounted` nor carried over.
fn find_abandoned_directory(replaced: &Deployed, mounted: &BTreeSet<String>, transfers: &[Transfer]) -> Option<String> {
    for (name, old) in replaced {
        for mount in old.spec.task_template.mounts().iter().filter(|mount| !mount.read_only) {
            let Some(path) = host_path_of(mount).filter(|path| may_hold_data(Path::new(path))) else { continue };
            let is_carried = transfers.iter().any(|transfer| Path::new(path).starts_with(&transfer.source));
            if !is_carried && !mounted.contains(&mount.source) {
                return Some(format!("{path} of service {name}"));
            }
        }
    }
    None
}

/// Describes a place at which a service would write to something that none of the `replaced` ones has mounted.
fn find_new_mount(stack: &Stack, replaced: &Deployed) -> Option<String> {
    let source =
        |mount: &Mount| (mount.source.clone(), mount.volume_options.as_ref().map(|options| options.subpath.clone()));
    let earlier: BTreeSet<_> = replaced.values().flat_map(|old| old.spec.task_template.mounts()).map(source).collect();
    for service in &stack.services {
        let mut written =
            service.spec.task_template.mounts().iter().filter(|it| !it.read_only && !it.source.is_empty());
        if let Some(mount) = written.find(|mount| !earlier.contains(&source(mount))) {
            return Some(format!("{} of service {}", mount.target, service.name));
        }
    }
    None
}

/// Names the data volumes of `old`, and the merged ones in whose place it would write to another volume.
fn volumes_to_keep(old: &ServiceSpec, stack: &Stack) -> Vec<String> {
    let mut volumes: Vec<String> = data_volumes(old).into_iter().map(|(_, volume)| volume).collect();
    for mount in old.task_template.mounts().iter().filter(|mount| path_of_volume(mount).is_some()) {
        let mut new = stack.services.iter().flat_map(|new| new.spec.task_template.mounts());
        if !mount.read_only && new.any(|new| new.target == mount.target && !new.read_only) {
            volumes.push(volume_of_replica(&mount.source, 1));
        }
    }
    volumes
}

/// Describes each place of `spec` with a volume that stands for data, and names that volume.
fn data_volumes(spec: &ServiceSpec) -> Vec<(String, String)> {
    let Some(container) = &spec.task_template.container_spec else { return Vec::new() };
    let mut volumes = Vec::new();
    for mount in container.mounts.iter().filter(|mount| path_of_volume(mount).is_some()) {
        if container.labels.get(&path_label(&mount.target)).is_none_or(|kind| kind == PathKind::Data.name()) {
            volumes.push((format!("{} of service {}", mount.target, spec.name), volume_of_replica(&mount.source, 1)));
        }
    }
    volumes
}
