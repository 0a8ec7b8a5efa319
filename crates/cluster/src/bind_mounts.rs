//! Keeps tasks on the node of their bind mounts, if their service has the label for it. The swarm cannot see or copy
//! those directories, so it only remembers where each replica has run: its *home*.

use crate::labels::lookup::STACK_LABEL;
use crate::labels::service::{parse_bind_mount_policy, parse_volume_policy};
use crate::labels::standbys::parse_standby_policy;
use crate::placement_constraint::{is_constrained_to_one_node, node_satisfies_placement};
use crate::store::Store;
use crate::volumes::disk_restore::last_restore;
use skep_model::bind_mounts::{BIND_MOUNTS_LABEL, BindMountHome, BindMountHomes, DataDirectories, names_a_node};
use skep_model::container::MountKind;
use skep_model::feature_level::FeatureLevel;
use skep_model::node::{Availability, Node, NodeState, Role};
use skep_model::project_paths::{PathKind, labelled_paths, path_label};
use skep_model::service::{Placement, Service, ServiceMode, ServiceSpec, TaskSpec, UpdateState};
use skep_model::task::Task;
use skep_model::task_bind_mounts::constraints_that_name_a_node;
use std::collections::BTreeSet;

/// Whether a task must stay on its node because of its bind mounts.
pub(crate) fn is_task_pinned(store: &Store, task: &Task) -> bool {
    let Some(service) = store.service(task.service_id.as_str()) else { return false };
    if !stays_with_bind_mounts(&service.spec) || data_directories(&task.spec).all().next().is_none() {
        return false;
    }
    let is_here = |home: &BindMountHome| home.node == task.node_id;
    if let Some(home) = find_home(store, task) {
        return is_here(home);
    }
    // Until a task has a home, the scheduler sends it to its replica's last one or to one of its stack, also on a drained
    // node. Evicting it would only bring another task there, without end.
    let mut homes = store.cluster().into_iter().flat_map(|cluster| &cluster.bind_mount_homes);
    find_last_home(store, service, task).is_some_and(is_here)
        || homes.any(|(name, homes)| belongs_with(service, name, &homes.stack) && homes.replicas.values().any(is_here))
}

/// Whether the tasks of a service stay on the node of their bind mounts. Those of a service with a standby must be free
/// to fail over, so they follow their volumes, which [`reason_against_volume_move`] keeps in place.
pub(crate) fn stays_with_bind_mounts(spec: &ServiceSpec) -> bool {
    is_tied(spec) && !has_standby(spec)
}

/// Whether the service's last update has let it run anywhere. A rollback would tie it to its node again, so until the
/// next update its replicas keep their homes and prefer their nodes.
pub(crate) fn is_being_freed(service: &Service) -> bool {
    may_run_anywhere(&service.spec) && service.previous_spec.as_deref().is_some_and(stays_with_bind_mounts)
}

/// Returns the spec of a new `task` without the labels that let its node create a directory to which the replica
/// returns. It has written there before, so a missing one has been moved, and the task must not start empty.
pub(crate) fn spec_that_requires_its_data(store: &Store, service: &Service, task: &Task) -> Option<TaskSpec> {
    use UpdateState::{RollbackCompleted, RollbackPaused, RollbackStarted};
    let homes = homes_of_service(store, &service.spec.name).filter(|_| stays_with_bind_mounts(&service.spec))?;
    let replica = replica_key(service, task);
    let state = service.update_status.as_ref().map(|status| status.state);
    let earlier = match state {
        Some(RollbackStarted | RollbackPaused | RollbackCompleted) if homes.replicas.contains_key(&replica) => {
            data_directories(&service.spec.task).written
        }
        _ if is_return(store, &service.spec) => {
            let used = [homes.replicas.get(&replica), homes.replicas.get(&previous_home_key(&replica))];
            used.into_iter().flatten().flat_map(|home| home.directories.written.clone()).collect()
        }
        _ => homes.replicas.get(&previous_home_key(&replica))?.directories.written.clone(),
    };
    let mut spec = service.spec.task.clone();
    for mount in spec.container.mounts.iter().filter(|it| it.kind == MountKind::Bind && earlier.contains(&it.source)) {
        spec.container.labels.remove(&path_label(&mount.target));
    }
    Some(spec)
}

/// Undoes [`spec_that_requires_its_data`] for a comparison with `wanted`.
pub(crate) fn restore_path_labels(spec: &mut TaskSpec, wanted: &TaskSpec) {
    for (target, kind) in labelled_paths(&wanted.container.labels).filter(|(_, kind)| *kind == PathKind::Host) {
        spec.container.labels.entry(path_label(target)).or_insert_with(|| kind.name().to_owned());
    }
}

fn is_tied(spec: &ServiceSpec) -> bool {
    parse_bind_mount_policy(&spec.labels) == Ok(Some(true))
        && !may_run_anywhere(spec)
        && data_directories(&spec.task).all().next().is_some()
}

fn may_run_anywhere(spec: &ServiceSpec) -> bool {
    spec.mode.is_one_task_per_node()
        || parse_bind_mount_policy(&spec.labels) == Ok(Some(false))
        || parse_volume_policy(&spec.labels).is_ok_and(|policy| policy.runs_anywhere)
}

fn has_standby(spec: &ServiceSpec) -> bool {
    parse_standby_policy(&spec.labels).is_ok_and(|policy| policy.is_some())
}

pub(crate) fn data_directories(spec: &TaskSpec) -> DataDirectories {
    DataDirectories::of_mounts(&spec.container.mounts)
}

pub fn stack_of(spec: &ServiceSpec) -> &str {
    spec.labels.get(STACK_LABEL).map_or("", String::as_str)
}

/// Whether the replicas of `service` belong together with those of the service `name` of `stack`, if they share a
/// directory. Replicas that are limited per node, or spread, each have their own.
pub(crate) fn belongs_with(service: &Service, name: &str, stack: &str) -> bool {
    let placement = &service.spec.task.placement;
    let is_spread = placement.max_replicas_per_node > 0 || !placement.spread.is_empty();
    !is_spread && (name == service.spec.name || (!stack.is_empty() && stack == stack_of(&service.spec)))
}

/// Returns the key of a task's replica in [`BindMountHomes::replicas`]. All tasks of a job count as one replica.
pub(crate) fn replica_key(service: &Service, task: &Task) -> String {
    if service.spec.mode.is_job() { 1 } else { task.slot }.to_string()
}

/// Returns the key of the home of a replica's earlier directories.
pub(crate) fn previous_home_key(replica: &str) -> String {
    format!("{replica} previous")
}

pub(crate) fn homes_of_service<'a>(store: &'a Store, name: &str) -> Option<&'a BindMountHomes> {
    store.cluster()?.bind_mount_homes.get(name)
}

/// Lists the homes at which the replicas have used the service's present directories.
pub fn present_homes<'a>(store: &'a Store, spec: &ServiceSpec) -> Vec<&'a BindMountHome> {
    let Some(homes) = homes_of_service(store, &spec.name) else { return Vec::new() };
    let directories = data_directories(&spec.task);
    homes.replicas.values().filter(|home| has_any_of(home, &directories)).collect()
}

/// Whether one of `directories` overlaps a directory that the replica has used at `home`.
pub(crate) fn has_any_of(home: &BindMountHome, directories: &DataDirectories) -> bool {
    directories.all().any(|directory| home.directories.overlaps(directory))
}

/// Finds the replica's home, whichever directories it has used there.
pub(crate) fn find_last_home<'a>(store: &'a Store, service: &Service, task: &Task) -> Option<&'a BindMountHome> {
    homes_of_service(store, &service.spec.name)?.replicas.get(&replica_key(service, task))
}

/// Finds the node on which the task's replica has used one of the task's directories.
pub(crate) fn find_home<'a>(store: &'a Store, task: &Task) -> Option<&'a BindMountHome> {
    let service = store.service(task.service_id.as_str())?;
    let home = find_last_home(store, service, task)?;
    has_any_of(home, &data_directories(&task.spec)).then_some(home)
}

/// Finds the home of a task's replica if the service's constraints exclude that node, and name no other to move it to.
/// No new task of the replica can then start anywhere.
pub(crate) fn find_excluded_home<'a>(store: &'a Store, service: &Service, task: &Task) -> Option<&'a BindMountHome> {
    let placement = &service.spec.task.placement;
    if !stays_with_bind_mounts(&service.spec) {
        return None;
    }
    let home = find_home(store, task)?;
    is_excluded_without_move(placement, store.node(home.node.as_str())?).then_some(home)
}

fn is_excluded_without_move(placement: &Placement, node: &Node) -> bool {
    is_named_by(&constraints_that_name_a_node(placement), node) && !node_satisfies_placement(placement, node)
}

/// Whether the constraints name one node. That is how a user moves a replica. Any other constraint may exclude a node
/// because its labels or role have changed, which moves no data.
pub(crate) fn names_one_node(placement: &Placement) -> bool {
    placement.constraints.iter().any(|constraint| names_a_node(constraint))
}

/// Whether a service has moved to the node that `present` names, and could start nowhere with the `earlier` placement.
pub(crate) fn is_way_back_closed(store: &Store, present: &ServiceSpec, earlier: &Placement) -> bool {
    let home = homes_of_service(store, &present.name).and_then(|homes| homes.replicas.get("1"));
    let Some(home) = home.and_then(|home| store.node(home.node.as_str())) else { return false };
    stays_with_bind_mounts(present)
        && names_one_node(&present.task.placement)
        && node_satisfies_placement(&present.task.placement, home)
        && !node_satisfies_placement(earlier, home)
        && !(names_one_node(earlier) && store.nodes().any(|node| can_take_back(node, earlier)))
}

/// Whether `spec` names the node that the service has left in a move that is not confirmed.
pub(crate) fn is_return(store: &Store, spec: &ServiceSpec) -> bool {
    let placement = &spec.task.placement;
    let moving = homes_of_service(store, &spec.name).and_then(|homes| homes.unconfirmed_move.as_ref());
    moving.filter(|_| names_one_node(placement)).is_some_and(|moving| {
        store.nodes().any(|node| is_named_by(&moving.way_back, node) && node_satisfies_placement(placement, node))
    })
}

pub(crate) fn can_take_back(node: &Node, placement: &Placement) -> bool {
    node.spec.availability == Availability::Active
        && node.status.state != NodeState::Down
        && node_satisfies_placement(placement, node)
}

pub(crate) fn is_named_by(constraints: &BTreeSet<String>, node: &Node) -> bool {
    let placement = Placement { constraints: constraints.iter().cloned().collect(), ..Placement::default() };
    node_satisfies_placement(&placement, node)
}

/// Explains why the named volumes of `task` must not move to the node `to`, if its bind mounts would stay behind.
pub(crate) fn reason_against_volume_move(store: &Store, task: &Task, to: &Node) -> Option<String> {
    let service = store.service(task.service_id.as_str()).filter(|service| is_tied(&service.spec))?;
    let placement = &task.spec.placement;
    if names_one_node(placement) && node_satisfies_placement(placement, to) {
        return None;
    }
    let name = &service.spec.name;
    if has_standby(&service.spec) {
        let directory = data_directories(&task.spec).written.pop_first()?;
        return Some(format!(
            "service {name} also mounts {directory} of its node: {}",
            how_to_move(store, &service.spec)
        ));
    }
    let home = find_home(store, task).filter(|home| home.node != to.id)?;
    let directory = home.directories.all().next()?;
    Some(format!(
        "service {name} also mounts {directory} of node {}: {}",
        home.hostname,
        how_to_move(store, &service.spec)
    ))
}

/// Lists the other services of the stack that mount a directory of `spec`, if one of the two writes there.
fn find_partners<'a>(store: &'a Store, spec: &'a ServiceSpec) -> impl Iterator<Item = &'a Service> {
    let directories = data_directories(&spec.task);
    store.services().map(AsRef::as_ref).filter(move |other: &&Service| {
        other.spec.name != spec.name
            && !stack_of(spec).is_empty()
            && stack_of(&other.spec) == stack_of(spec)
            && stays_with_bind_mounts(&other.spec)
            && directories.shared_with(&data_directories(&other.spec.task)).next().is_some()
    })
}

/// Services that share a directory must move together, or each would write to its own copy.
pub(crate) fn how_to_move(store: &Store, service: &ServiceSpec) -> String {
    let mut specs = vec![service];
    specs.extend(find_partners(store, service).map(|partner| &partner.spec));
    let commands =
        Vec::from_iter(specs.iter().map(|spec| command_to_name_node(spec, "node.hostname==NODE"))).join("; ");
    if specs.len() == 1 {
        return format!(
            "stop the service and copy the directory to another node. Before you start it again, run {commands}"
        );
    }
    let names = Vec::from_iter(specs.iter().map(|spec| spec.name.as_str())).join(", ");
    format!(
        "stop all services that use the directory ({names}), and copy it to another node. Before you start any of them \
         again, run {commands}"
    )
}

/// Returns the command that puts `constraint` in the place of those that name a node.
pub(crate) fn command_to_name_node(service: &ServiceSpec, constraint: &str) -> String {
    let mut command = "skep service update".to_owned();
    for present in constraints_that_name_a_node(&service.task.placement) {
        command.push_str(&format!(" --constraint-rm '{present}'"));
    }
    format!("{command} --constraint-add {constraint} {}", service.name)
}

/// Whether `spec` allows the node on which the service has run last before a restore of the swarm.
pub(crate) fn allows_last_node_before_restore(store: &Store, spec: &ServiceSpec) -> bool {
    let uses = last_restore(store).into_iter().flat_map(|restore| &restore.bind_mount_uses);
    let last = uses.filter(|used| used.service == spec.name).max_by_key(|used| used.home.since);
    let node = last.and_then(|used| store.node(used.home.node.as_str()));
    node.is_some_and(|node| node_satisfies_placement(&spec.task.placement, node))
}

/// Warns if the constraints of `spec` take a replica away from a directory to which it has written.
fn move_warning(store: &Store, spec: &ServiceSpec) -> Option<String> {
    if !stays_with_bind_mounts(spec) || !names_one_node(&spec.task.placement) {
        return None;
    }
    let count = if let ServiceMode::Replicated { replicas } = spec.mode { replicas.max(1) } else { 1 };
    let replicas = homes_of_service(store, &spec.name)?.replicas.iter();
    let mut homes = replicas.filter(|(key, _)| key.parse().is_ok_and(|slot: u64| slot <= count)).map(|(_, home)| home);
    let home = homes.find(|home| {
        store.node(home.node.as_str()).is_some_and(|node| !node_satisfies_placement(&spec.task.placement, node))
    })?;
    let is_from_before_restore = last_restore(store).is_some_and(|restore| home.since < restore.at);
    if count == 1 && is_from_before_restore && allows_last_node_before_restore(store, spec) {
        return None;
    }
    let directory = data_directories(&spec.task).written.into_iter().find(|it| home.directories.overlaps(it))?;
    if is_excluded_without_move(&spec.task.placement, store.node(home.node.as_str())?) {
        return Some(format!(
            "service {} has its data in {directory} on node {}, which another of its constraints excludes, so no new \
             task can start: remove that one with --constraint-rm, or change the node's role or labels",
            spec.name, home.hostname
        ));
    }
    if is_return(store, spec) {
        return Some(format!(
            "service {} returns to the node that it has just left. Anything that it has written to {directory} on node {} \
             stays on that node",
            spec.name, home.hostname
        ));
    }
    let runs_there = |partner: &&Service| {
        store.tasks_of_service(partner.id.as_str()).any(|task| task.is_active() && task.node_id == home.node)
    };
    let partner = find_partners(store, spec).find(runs_there);
    let split = partner.map(|partner| format!(", while {} still uses the original", partner.spec.name));
    Some(format!(
        "the constraints move service {} away from its data in {directory} on node {}, which skep does not copy: it \
         goes on with what the other node has there{}",
        spec.name,
        home.hostname,
        split.unwrap_or_default()
    ))
}

/// Warns if a task of the service could start on another node without the data that it has written to a bind mount.
pub(crate) fn data_loss_warning(store: &Store, spec: &ServiceSpec) -> Option<String> {
    let directory = data_directories(&spec.task).written.pop_first()?;
    if may_run_anywhere(spec) || is_constrained_to_one_node(store, &spec.task.placement) {
        return None;
    }
    let remedy = if has_standby(spec) {
        "A standby has only named volumes: use one, or mount the directory read-only.".to_owned()
    } else if stays_with_bind_mounts(spec) {
        let is_too_old =
            |node: &Node| node.role == Role::Manager && node.feature_level() < Some(FeatureLevel::BIND_MOUNT_HOMES);
        let old = store.nodes().find(|node| is_too_old(node))?;
        format!("Manager {} ignores the label {BIND_MOUNTS_LABEL}: upgrade it.", old.description.hostname)
    } else {
        format!(
            "Use a named volume, or set the label {BIND_MOUNTS_LABEL} to stay, or to anywhere if all nodes share that \
             directory."
        )
    };
    Some(format!(
        "service {} writes to {directory} of its node, and a task on another node starts without that data. {remedy}",
        spec.name
    ))
}

/// Warns if a removed service of this name has written to a directory, and the new one writes to others instead.
fn other_directory_warning(store: &Store, spec: &ServiceSpec) -> Option<String> {
    let home = homes_of_service(store, &spec.name)?.replicas.get("1")?;
    let directories = data_directories(&spec.task);
    let earlier = home.directories.written.iter().find(|earlier| !directories.overlaps(earlier))?;
    let new = directories.written.iter().find(|new| !home.directories.overlaps(new))?;
    Some(format!(
        "service {} has written to {earlier} on node {} before it was removed, and now mounts {new} instead. Unless \
         you have moved that data, it starts without it: correct the path",
        spec.name, home.hostname
    ))
}

/// Returns the most important warning about the bind mounts of a service that a request creates or updates.
pub fn bind_mount_warning(store: &Store, spec: &ServiceSpec, before: Option<&Service>) -> Option<String> {
    let only_scales = before.is_some_and(|before| before.spec.task == spec.task && before.spec.mode != spec.mode);
    // The API warns of volumes with `o=bind`, because it also knows those that exist on the node.
    let has_bind_mount = spec.task.container.mounts.iter().any(|mount| mount.kind == MountKind::Bind);
    let of_new_service = other_directory_warning(store, spec).filter(|_| before.is_none());
    of_new_service
        .or_else(|| data_loss_warning(store, spec).filter(|_| has_bind_mount && !only_scales))
        .or_else(|| move_warning(store, spec))
}
