//! Keeps a restored swarm from starting a replica on directories that it has left since the backup. Only the user
//! knows what was copied where, so the task waits until a new constraint names a node.

use crate::bind_mounts::{command_to_name_node, find_home, replica_key, stays_with_bind_mounts};
use crate::node_status::node_display_name;
use crate::store::Store;
use crate::volumes::disk_restore::{find_awaited_worker, last_restore};
use skep_model::bind_mounts::{BindMountHome, BindMountUse};
use skep_model::cluster::DiskRestore;
use skep_model::node::NodeState;
use skep_model::service::Service;
use skep_model::task::{Task, TaskState};
use skep_model::task_bind_mounts::constraints_that_name_a_node;

/// Explains why a task of the service waits for a choice, or runs on directories that may be outdated.
pub(crate) fn find_stale_directory(store: &Store, service: &Service) -> Option<String> {
    if !stays_with_bind_mounts(&service.spec) {
        return None;
    }
    let mut tasks = store.tasks_of_service(service.id.as_str()).filter(|task| task.is_active());
    tasks.find_map(|task| explain_doubt(store, service, task))
}

/// Explains why the directories at the home of the task's replica may be outdated.
pub(super) fn explain_doubt(store: &Store, service: &Service, task: &Task) -> Option<String> {
    let home = find_home(store, task)?;
    if !constraints_that_name_a_node(&task.spec.placement).is_subset(&home.named_by) {
        return None;
    }
    let restore = last_restore(store).filter(|restore| home.since < restore.at)?;
    let uses = uses_of_replica(restore, service, task, home);
    let reason = match uses.iter().max_by_key(|used| used.home.since).filter(|last| last.home.since >= home.since) {
        Some(last) if !is_same_machine(&last.home, home) => format!("it has run on {} since", last.home.hostname),
        Some(last) if last.stopped_at.is_set() => "it was stopped there since, and may have moved".to_owned(),
        _ if task.status.state > TaskState::Pending => return None,
        _ => explain_missing_report(store, restore, service, home)?,
    };
    let directory = home.directories.all().next()?;
    Some(format!(
        "the restored swarm has {} with directory {directory} on node {}, but {reason}",
        task.slot_name(),
        home.hostname
    ))
}

/// The only manager cannot tell that its disk was set back before a worker has reconnected.
pub(super) fn explain_wait_for_workers(store: &Store, task: &Task) -> Option<String> {
    store.node(find_home(store, task)?.node.as_str())?.manager_status.as_ref()?;
    let worker = node_display_name(find_awaited_worker(store)?);
    Some(format!(
        "the manager has just started, and uses its bind mounts once node {worker} has reconnected or is down"
    ))
}

fn uses_of_replica<'a>(
    restore: &'a DiskRestore,
    service: &Service,
    task: &Task,
    home: &BindMountHome,
) -> Vec<&'a BindMountUse> {
    let replica = replica_key(service, task);
    restore.bind_mount_uses.iter().filter(|used| used.is_of(&service.spec.name, &replica, &home.directories)).collect()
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
    for node in restore.unheard.iter().filter_map(|id| store.node(id.as_str())) {
        if needs_all_nodes || node.status.state != NodeState::Down {
            return Some(format!("node {} has not reported yet", node_display_name(node)));
        }
    }
    let host = restore.unknown_hosts.first().filter(|_| needs_all_nodes)?;
    Some(format!("it may have moved to node {host}, which must leave the swarm and join again"))
}

/// Returns the commands that end the doubt, one for each node on which the replica is known to have run.
pub(super) fn describe_choices(store: &Store, service: &Service, task: &Task) -> Vec<String> {
    let (Some(restore), Some(home)) = (last_restore(store), find_home(store, task)) else { return Vec::new() };
    let mut uses = uses_of_replica(restore, service, task, home);
    uses.retain(|used| used.home.since > home.since && !is_same_machine(&used.home, home));
    uses.sort_by_key(|used| std::cmp::Reverse(used.home.since));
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
