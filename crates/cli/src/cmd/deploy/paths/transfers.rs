//! Finds the data that deployed services have in bind mounts and anonymous volumes which now become named volumes.

use super::layout::{Form, PathVolume, Placed};
use super::{Deployed, mounted_volumes};
use crate::cmd::stack::list_objects::DeployedService;
use crate::cmd::stack::release::early_edits::{TRANSFERS_LABEL, is_rerun_by_update};
use crate::cmd::stack::started_tasks::{container_of, fetch_tasks, last_started_tasks};
use crate::{Client, CommandResult};
use anyhow::anyhow;
use serde::{Deserialize, Serialize};
use skep_api_types::mount::Mount;
use skep_api_types::node::Node;
use skep_compose::Stack;
use skep_model::project_paths::{ANONYMOUS, volume_of_replica};
use skep_rollout::specs::data_protection::{host_path_of, path_of_volume};
use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Transfer {
    pub(super) node_id: String,
    /// The data's path on that node.
    pub(super) source: String,
    pub(super) volume: String,
    pub(super) is_subpath: bool,
    /// A mount that shows the copy.
    pub(super) mount: Mount,
    /// The service, if the source is an anonymous volume.
    pub(super) anonymous_of: Option<String>,
}

impl fmt::Display for Transfer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "The data in {} on the server is carried over to volume {}", self.source, self.volume)
    }
}

pub(super) async fn find_transfers(
    client: &Client,
    stack: &Stack,
    placed: &[Placed],
    deployed: &Deployed,
) -> CommandResult<Vec<Transfer>> {
    let mut transfers: Vec<Transfer> = match deployed.values().find_map(|old| old.spec.labels.get(TRANSFERS_LABEL)) {
        Some(unfinished) => serde_json::from_str(unfinished)?,
        None => Vec::new(),
    };
    let begun: BTreeSet<String> = transfers.iter().map(|transfer| transfer.mount.source.clone()).collect();
    for volume in placed.iter().filter_map(Placed::own_volume).filter(|volume| !begun.contains(&volume.name)) {
        transfers.extend(find_transfer_of_path(client, stack, volume, deployed).await?);
    }
    for service in &stack.services {
        let Some(old) = deployed.get(&service.name).filter(|old| old.spec.mode.replicated.is_some()) else { continue };
        for mount in service.spec.task_template.mounts() {
            let was_anonymous =
                mount_at(old, &mount.target).is_none_or(|it| it.kind == "volume" && it.source.is_empty());
            if path_of_volume(mount) == Some(ANONYMOUS)
                && was_anonymous
                && !begun.contains(&mount.source)
                && !is_rerun_by_update(old)
            {
                transfers.extend(find_anonymous_volumes(client, old, mount).await?);
            }
        }
    }
    Ok(transfers)
}

fn mount_at<'a>(service: &'a DeployedService, target: &str) -> Option<&'a Mount> {
    service.spec.task_template.mounts().iter().find(|mount| Path::new(&mount.target) == Path::new(target))
}

async fn find_transfer_of_path(
    client: &Client,
    stack: &Stack,
    volume: &PathVolume,
    deployed: &Deployed,
) -> CommandResult<Option<Transfer>> {
    let refuse = |reason: String| {
        let key = &volume.key;
        anyhow!(
            "cannot carry {key} over to a volume: {reason}. To leave it on the server, write x-skep: {{paths: {{{key}: \
             host}}}}. If nothing writes to it, add :ro"
        )
    };
    let Some((source, mount)) = find_source(stack, volume, deployed).map_err(refuse)? else { return Ok(None) };
    let is_inside = |mount: &Mount| host_path_of(mount).is_some_and(|path| Path::new(path).starts_with(&source));
    let mut users: Vec<_> =
        deployed.values().filter(|old| old.spec.task_template.mounts().iter().any(is_inside)).collect();
    let is_in_use = mounted_volumes(deployed).contains(&volume.name);
    if is_in_use || !users.iter().all(|user| is_rerun_by_update(user)) {
        users.retain(|user| !is_rerun_by_update(user));
    }
    let Some(first) = users.first().map(|user| &user.spec.name) else { return Ok(None) };
    if is_in_use {
        return Err(
            refuse(format!("service {first} uses {source}, and others use volume {} already", volume.name)).into()
        );
    }
    let mut nodes = BTreeSet::new();
    let mut has_failed = false;
    for user in &users {
        if user.spec.mode.global.is_some() {
            return Err(refuse(format!("service {} is global", user.spec.name)).into());
        }
        let tasks = fetch_tasks(client, &user.id).await?;
        has_failed |= tasks.iter().any(|task| task.status.err.contains(&format!("does not exist: {source}")));
        nodes.extend(last_started_tasks(tasks).into_values().map(|task| task.node_id));
    }
    let is_known = !nodes.is_empty();
    if !is_known {
        nodes.extend(client.get_decoded::<Vec<Node>>("/nodes").await?.into_iter().map(|node| node.id));
    }
    match (nodes.pop_first(), nodes.is_empty()) {
        _ if !is_known && has_failed => Ok(None),
        (Some(node_id), true) => {
            let is_subpath = volume.form != Form::Data;
            Ok(Some(Transfer { node_id, source, volume: volume.name.clone(), is_subpath, mount, anonymous_of: None }))
        }
        _ if is_known => {
            Err(refuse(format!("tasks on several nodes each have their own {source}, so first constrain them to one"))
                .into())
        }
        _ => Err(refuse(format!("it is not known which node has {source}, so first start service {first}")).into()),
    }
}

/// Returns the node's path that `volume` replaces, and a new mount of all of it. A colleague may have deployed the stack
/// from another directory, so mounts are matched by their targets too.
fn find_source(stack: &Stack, volume: &PathVolume, deployed: &Deployed) -> Result<Option<(String, Mount)>, String> {
    let whole = volume.subpath(&volume.local);
    let mut whole_mount = None;
    let mut sources = BTreeSet::new();
    for service in &stack.services {
        for mount in service.spec.task_template.mounts().iter().filter(|mount| mount.source == volume.name) {
            let subpath = Path::new(mount.volume_options.as_ref().map_or("", |options| &options.subpath));
            let inside = subpath.strip_prefix(&whole).unwrap_or(subpath);
            if inside.as_os_str().is_empty() {
                whole_mount = Some(mount.clone());
            }
            let old = deployed.get(&service.name).and_then(|old| host_path_of(mount_at(old, &mount.target)?));
            let Some(old) = old.map(Path::new) else { continue };
            let root = old.ancestors().nth(inside.components().count()).filter(|_| old.ends_with(inside));
            sources
                .insert(root.ok_or_else(|| format!("service {} has a part of it in {}", service.name, old.display()))?);
        }
    }
    let old_paths = deployed.values().flat_map(|old| old.spec.task_template.mounts()).filter_map(host_path_of);
    sources.extend(old_paths.map(Path::new).filter(|path| *path == volume.local));
    match (sources.pop_first(), sources.pop_first()) {
        (Some(first), Some(second)) => Err(format!("it replaces both {} and {}", first.display(), second.display())),
        (source, _) => Ok(source.map(|source| source.to_string_lossy().into_owned()).zip(whole_mount)),
    }
}

async fn find_anonymous_volumes(client: &Client, old: &DeployedService, mount: &Mount) -> CommandResult<Vec<Transfer>> {
    let mut transfers: Vec<Transfer> = Vec::new();
    // The replicas are numbered from 1 when the service starts again.
    for (slot, task) in (1..).zip(last_started_tasks(fetch_tasks(client, &old.id).await?).into_values()) {
        let Some(id) = container_of(&task) else { continue };
        let container = match client.inspect_container(id).await {
            Err(error) if error.is_not_found() && task.status.state != "running" => continue,
            found => found?,
        };
        let found = container
            .mounts
            .iter()
            .find(|it| it.kind == "volume" && Path::new(&it.destination) == Path::new(&mount.target));
        let volume = volume_of_replica(&mount.source, slot);
        if let Some(found) = found.filter(|_| transfers.iter().all(|other| other.volume != volume)) {
            transfers.push(Transfer {
                node_id: task.node_id,
                source: found.source.clone(),
                volume,
                is_subpath: false,
                mount: mount.clone(),
                anonymous_of: Some(old.spec.name.clone()),
            });
        }
    }
    Ok(transfers)
}
