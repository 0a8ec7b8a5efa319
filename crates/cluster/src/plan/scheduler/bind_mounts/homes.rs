//! Records on which node each replica has used its bind mounts, and explains that in `service why`.

use super::after_restore::{describe_choices, explain_doubt, find_stale_directory};
use super::moves::{explain_failed_move, follow_move, record_arrival};
use super::placement::find_namesake;
use crate::bind_mounts::{
    data_directories, data_loss_warning, find_excluded_home, find_home, has_any_of, homes_of_service, how_to_move,
    is_being_freed, previous_home_key, replica_key, stack_of, stays_with_bind_mounts,
};
use crate::placement_constraint::node_satisfies_placement;
use crate::plan::draft_plan::DraftPlan;
use crate::plan::tasks::slots::task_age_sort_key;
use crate::store::Store;
use crate::volumes::disk_restore::last_restore;
use skep_model::Timestamp;
use skep_model::bind_mounts::{BIND_MOUNTS_LABEL, BindMountHome, BindMountHomes, directory_of_bind_volume};
use skep_model::node::{Availability, NodeState};
use skep_model::service::Service;
use skep_model::task::{Task, TaskState};
use skep_model::task_bind_mounts::constraints_that_name_a_node;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// For how many removed services the homes are kept.
const REMOVED_SERVICES_MAX: usize = 500;

/// Makes the node of each task that has found its bind mounts the home of its replica.
pub(in crate::plan) fn record_bind_mount_homes(draft: &mut DraftPlan<'_>, service: &Service) {
    let name = &service.spec.name;
    let mut homes = homes_of_service(&draft.store, name).cloned().unwrap_or_default();
    if stays_with_bind_mounts(&service.spec) || is_being_freed(service) {
        homes.stack = stack_of(&service.spec).to_owned();
        for (replica, mut home) in homes_of_present_tasks(&draft.store, service) {
            if let Some(earlier) = homes.replicas.get(&replica) {
                home.since = start_of_stay(draft, service, earlier, &home);
            }
            record_arrival(&draft.store, service, &mut homes, &replica, &home);
            set_home(&mut homes, replica, home);
        }
        homes.unconfirmed_move = homes.unconfirmed_move.take().and_then(|moving| follow_move(draft, service, moving));
    } else {
        homes.unconfirmed_move = None;
        // The service may now write to its directories anywhere. A rollback needs the homes of earlier ones.
        homes.replicas.retain(|_, home| !has_any_of(home, &data_directories(&service.spec.task)));
    }
    let homes = Some(homes).filter(|homes| !homes.replicas.is_empty());
    if homes.as_ref() == homes_of_service(&draft.store, name) {
        return;
    }
    let forgotten = services_to_forget(&draft.store);
    draft.edit_cluster(|cluster| {
        cluster.bind_mount_homes.retain(|other, _| other != name && !forgotten.contains(other));
        cluster.bind_mount_homes.extend(homes.map(|homes| (name.clone(), homes)));
    });
}

/// A restart must not change the record, because that has all services planned again. After a restore, the first new
/// task or the user's choice does, since it confirms the home.
fn start_of_stay(draft: &DraftPlan<'_>, service: &Service, earlier: &BindMountHome, home: &BindMountHome) -> Timestamp {
    if earlier.node != home.node || earlier.directories != home.directories {
        return home.since;
    }
    match last_restore(&draft.store).filter(|restore| earlier.since < restore.at) {
        Some(_) if !home.named_by.is_subset(&earlier.named_by) => draft.now,
        Some(restore) if restore.at <= home.since && find_stale_directory(&draft.store, service).is_none() => {
            home.since
        }
        _ => earlier.since,
    }
}

/// If the replica has changed to other directories, their previous home is kept for a rollback.
fn set_home(homes: &mut BindMountHomes, replica: String, home: BindMountHome) {
    let previous_key = previous_home_key(&replica);
    let earlier = [homes.replicas.remove(&replica), homes.replicas.remove(&previous_key)];
    if let Some(previous) = earlier.into_iter().flatten().find(|earlier| !has_any_of(earlier, &home.directories)) {
        homes.replicas.insert(previous_key, previous);
    }
    homes.replicas.insert(replica, home);
}

fn homes_of_present_tasks(store: &Store, service: &Service) -> BTreeMap<String, BindMountHome> {
    // A node that lacks the directory rejects the task, and must not become its home.
    let has_mounted = |task: &&Arc<Task>| match task.status.state {
        // The directory of a volume is only looked for when the container starts.
        TaskState::Ready | TaskState::Starting | TaskState::Failed if has_bind_volume(task) => false,
        TaskState::Ready | TaskState::Starting | TaskState::Running => task.is_active(),
        TaskState::Complete | TaskState::Failed => task.desired_state <= TaskState::Complete,
        _ => false,
    };
    let mut tasks: Vec<&Arc<Task>> = store.tasks_of_service(service.id.as_str()).filter(has_mounted).collect();
    tasks.sort_by(|a, b| task_age_sort_key(a).cmp(&task_age_sort_key(b)));
    let mut homes = BTreeMap::new();
    for task in tasks {
        let mut home = BindMountHome::of_task(task);
        let Some(node) = store.node(task.node_id.as_str()).filter(|_| home.directories.all().next().is_some()) else {
            continue;
        };
        home.hostname = node.description.hostname.clone();
        // A task is not replaced for new constraints that its node satisfies.
        if node_satisfies_placement(&service.spec.task.placement, node) {
            home.named_by = constraints_that_name_a_node(&service.spec.task.placement);
        }
        homes.insert(replica_key(service, task), home);
    }
    homes
}

fn has_bind_volume(task: &Task) -> bool {
    let mut mounts = task.spec.container.mounts.iter();
    mounts.any(|mount| directory_of_bind_volume(&mount.volume_driver, &mount.volume_options).is_some())
}

fn services_to_forget(store: &Store) -> Vec<String> {
    let names = store.cluster().into_iter().flat_map(|cluster| cluster.bind_mount_homes.keys());
    names.filter(|name| store.service_by_name(name).is_none()).skip(REMOVED_SERVICES_MAX).cloned().collect()
}

/// Returns the lines of `service why` about bind mounts.
pub(in crate::plan) fn explain_bind_mounts(store: &Store, service: &Service) -> Vec<String> {
    let mut lines = Vec::new();
    if store.nodes().nth(1).is_some() {
        lines.extend(data_loss_warning(store, &service.spec));
    }
    if !stays_with_bind_mounts(&service.spec) {
        return lines;
    }
    lines.extend(explain_failed_move(store, service));
    let name = &service.spec.name;
    let tasks = store.tasks_of_service(service.id.as_str()).filter(|task| task.is_active());
    let nodes: BTreeSet<_> = tasks.filter_map(|task| find_home(store, task)).map(|home| &home.node).collect();
    // A constraint that names a node would also move the other replicas.
    let is_spread = nodes.len() > 1;
    let mut is_held = false;
    for task in store.tasks_of_service(service.id.as_str()).filter(|task| task.is_active()) {
        is_held |= task.status.state == TaskState::Pending;
        if let Some(doubt) = explain_doubt(store, service, task) {
            // A pending task shows it as its error.
            if task.status.state != TaskState::Pending {
                lines.push(doubt);
            }
            if is_spread {
                is_held = true;
            } else {
                lines.extend(describe_choices(store, service, task));
            }
            continue;
        }
        let Some(home) = find_home(store, task) else { continue };
        if !is_spread && task.status.state == TaskState::Pending && find_namesake(store, home).is_some() {
            let host = &home.hostname;
            lines.push(format!(
                "node {host} has joined under a new id. If it still has the directories of {}: skep service update \
                 --constraint-add node.hostname=={host} {name}",
                task.slot_name()
            ));
        } else if store.node(home.node.as_str()).is_some_and(|node| node.status.state == NodeState::Down) {
            let (slot, host) = (task.slot_name(), &home.hostname);
            lines.push(format!("node {host} is down, and has the bind mounts of {slot}, which starts when it returns"));
        }
        if home.node != task.node_id {
            continue;
        }
        if store.node(home.node.as_str()).is_some_and(|node| node.spec.availability == Availability::Drain) {
            lines.push(format!("{} stays on drained node {} with its bind mounts", task.slot_name(), home.hostname));
            is_held = true;
        }
        if find_excluded_home(store, service, task).is_some() {
            let (slot, host) = (task.slot_name(), &home.hostname);
            lines.push(format!(
                "{slot} stays with its bind mounts on node {host}, which its constraints exclude. No new \
                 task can start until you change those, or the node's role or labels"
            ));
            is_held = true;
        }
        lines.extend(describe_split_directory(store, service, home));
    }
    lines.dedup();
    if is_held && is_spread {
        lines.push(format!(
            "to place one of several replicas: have its directory on the chosen node, exclude each other node that runs \
             none of them with --constraint-add node.hostname!=NODE, and run skep service update --label-add \
             {BIND_MOUNTS_LABEL}=anywhere {name}. Once it runs, set that label to stay again"
        ));
    } else if is_held {
        lines.push(format!("to move a task with bind mounts: {}", how_to_move(store, &service.spec)));
        lines.push(format!(
            "if all nodes share its directories, or to start without their data: skep service update --label-add \
             {BIND_MOUNTS_LABEL}=anywhere {name}"
        ));
    }
    lines
}

/// Names another service of the stack that mounts one of the directories of `home`, but only on other nodes.
fn describe_split_directory(store: &Store, service: &Service, home: &BindMountHome) -> Option<String> {
    let stack = stack_of(&service.spec);
    for (name, homes) in &store.cluster()?.bind_mount_homes {
        let is_sibling = !stack.is_empty() && homes.stack == stack && store.service_by_name(name).is_some();
        if !is_sibling || homes.replicas.values().any(|other| other.node == home.node) {
            continue;
        }
        for other in homes.replicas.values() {
            if let Some(directory) = home.directories.shared_with(&other.directories).next() {
                let (here, there) = (&home.hostname, &other.hostname);
                return Some(format!(
                    "{directory} on node {here} is not the one that {name} mounts on node {there}. Each may have writes \
                     that the other lacks, so do not copy one over the other"
                ));
            }
        }
    }
    None
}
