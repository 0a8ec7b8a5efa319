//! Keeps a restored swarm from starting a replica on directories that it has left since the backup. Only the user
//! knows what was copied where, so the task waits until a new constraint names a node.

use crate::bind_mounts::{
    belongs_with, command_to_name_node, data_directories, find_home, replica_key, stays_with_bind_mounts,
};
use crate::node_status::node_display_name;
use crate::store::Store;
use crate::volumes::disk_restore::{find_awaited_worker, last_restore, unheard_nodes};
use skep_model::bind_mounts::{BindMountHome, BindMountUse};
use skep_model::cluster::DiskRestore;
use skep_model::node::NodeState;
use skep_model::service::Service;
use skep_model::task::{Task, TaskState};
use skep_model::task_bind_mounts::constraints_that_name_a_node;
use std::cmp::Reverse;

/// Explains why a task of the service waits for a choice, or runs on directories that may be outdated.
pub(crate) fn find_stale_directory(store: &Store, service: &Service) -> Option<String> {
    if !stays_with_bind_mounts(&service.spec) {
        return None;
    }
    let mut tasks = store.tasks_of_service(service.id.as_str()).filter(|task| task.is_active());
    tasks.find_map(|task| explain_doubt(store, service, task))
}

/// Explains why the directories that the task would use may be outdated.
pub(super) fn explain_doubt(store: &Store, service: &Service, task: &Task) -> Option<String> {
    let (RestoredHome { service, replica, home, .. }, reason) = find_doubt(store, service, task)?;
    let directory = home.directories.all().next()?;
    Some(format!(
        "the restored swarm has {service}.{replica} with directory {directory} on node {}, but {reason}",
        home.hostname
    ))
}

/// A home from before the restore, and what the nodes have reported about its replica.
struct RestoredHome<'a> {
    service: &'a str,
    replica: &'a str,
    home: &'a BindMountHome,
    /// The latest comes first.
    uses: Vec<&'a BindMountUse>,
}

fn find_doubt<'a>(store: &'a Store, service: &Service, task: &Task) -> Option<(RestoredHome<'a>, String)> {
    let restore = last_restore(store)?;
    // A task can be older than its service's constraints.
    let named_by = &constraints_that_name_a_node(&task.spec.placement)
        & &constraints_that_name_a_node(&service.spec.task.placement);
    for restored in unconfirmed_homes(store, restore, service, task) {
        let home = restored.home;
        if !named_by.is_subset(&home.named_by) {
            continue;
        }
        let (own, others): (Vec<&BindMountUse>, Vec<_>) =
            restored.uses.iter().copied().partition(|used| is_same_machine(&used.home, home));
        let last_start = own.first().map_or(home.since, |used| used.home.since.max(home.since));
        let reason = if let Some(later) = others.first().filter(|used| used.home.since > last_start) {
            Some(format!("it has run on {} since", later.home.hostname))
        } else if own.first().is_some_and(|used| used.stopped_at > home.since) {
            Some("it was stopped there since, and may have moved".to_owned())
        } else {
            explain_missing_report(store, restore, service, home).filter(|_| task.status.state <= TaskState::Pending)
        };
        if let Some(reason) = reason {
            return Some((restored, reason));
        }
    }
    None
}

/// Lists the home of the task's replica, or else those that a new replica would follow. A directory is confirmed once a
/// task has started on it since the restore.
fn unconfirmed_homes<'a>(
    store: &'a Store,
    restore: &'a DiskRestore,
    service: &Service,
    task: &Task,
) -> Vec<RestoredHome<'a>> {
    let directories = data_directories(&task.spec);
    let own_key = find_home(store, task).map(|_| replica_key(service, task));
    let mut found = Vec::new();
    let mut confirmed = Vec::new();
    for (name, homes) in store.cluster().into_iter().flat_map(|cluster| &cluster.bind_mount_homes) {
        for (key, home) in &homes.replicas {
            let is_followed = match &own_key {
                Some(own_key) => *name == service.spec.name && key == own_key,
                None => {
                    belongs_with(service, name, &homes.stack)
                        && directories.shared_with(&home.directories).next().is_some()
                }
            };
            if is_followed && home.since >= restore.at {
                confirmed.push(&home.directories);
            } else if is_followed {
                let replica = key.trim_end_matches(" previous");
                let mut uses: Vec<_> = restore
                    .bind_mount_uses
                    .iter()
                    .filter(|used| used.is_of(name, replica, &home.directories))
                    .collect();
                uses.sort_by_key(|used| Reverse(used.home.since));
                found.push(RestoredHome { service: name, replica, home, uses });
            }
        }
    }
    for other in confirmed {
        found.retain(|restored| !directories.shared_with(&restored.home.directories).all(|it| other.overlaps(it)));
    }
    found
}

/// The only manager cannot tell that its disk was set back before a worker has reconnected.
pub(super) fn explain_wait_for_workers(store: &Store, task: &Task) -> Option<String> {
    store.node(find_home(store, task)?.node.as_str())?.manager_status.as_ref()?;
    let worker = node_display_name(find_awaited_worker(store)?);
    Some(format!(
        "the manager has just started, and uses its bind mounts once node {worker} has reconnected or is down"
    ))
}

fn is_same_machine(first: &BindMountHome, second: &BindMountHome) -> bool {
    first.node == second.node || first.hostname == second.hostname
}

fn explain_missing_report(
    store: &Store,
    restore: &DiskRestore,
    service: &Service,
    home: &BindMountHome,
) -> Option<String> {
    if restore.is_collecting {
        return Some("the workers are reconnecting".to_owned());
    }
    // Otherwise the home's node has seen the replica leave, and a dead node elsewhere need not hold it up.
    let needs_all_nodes = restore.managers.contains(&home.node) || service.spec.mode.is_job();
    for node in unheard_nodes(store) {
        if needs_all_nodes || node.status.state != NodeState::Down {
            return Some(format!("node {} has not reported yet", node_display_name(node)));
        }
    }
    let host = restore.unknown_hosts.first().filter(|_| needs_all_nodes)?;
    Some(format!("it may have moved to node {host}, which must leave the swarm and join again"))
}

/// Returns the commands that end the doubt, one for each node on which the replica is known to have run.
pub(super) fn describe_choices(store: &Store, service: &Service, task: &Task) -> Vec<String> {
    let Some((RestoredHome { home, mut uses, .. }, _)) = find_doubt(store, service, task) else { return Vec::new() };
    uses.retain(|used| used.home.since > home.since && !is_same_machine(&used.home, home));
    let mut lines = Vec::new();
    for place in uses.iter().map(|used| &used.home).chain([home]) {
        let by_name = format!("node.hostname=={}", place.hostname);
        let step = if store.node(place.node.as_str()).is_none() {
            "let that machine leave its swarm, and join this one".to_owned()
        } else if home.named_by.contains(&by_name) {
            command_to_name_node(&service.spec, &format!("node.id=={}", place.node))
        } else {
            command_to_name_node(&service.spec, &by_name)
        };
        lines.push(format!("to go on with the directories of node {}: {step}", place.hostname));
    }
    lines
}
