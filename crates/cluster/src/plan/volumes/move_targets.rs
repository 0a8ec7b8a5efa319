//! Decides whether a node can take volumes and the tasks that use them, for a move or as a standby.

use super::placement::volume_records_of_slot;
use crate::backups::unfinished_restore;
use crate::plan::node_suitability::{
    NodeLoads, SchedulerFilters, TaskReservation, format_failed_filter, node_display_name,
};
use crate::plan::tasks::slots::{is_slot_assigned, is_task_stopping};
use crate::routes::table::is_unreachable_on_node;
use crate::standbys::find_standby_on_node;
use crate::store::Store;
use crate::volumes::disk_restore::reason_against_move;
use crate::volumes::{
    has_incoming_volume_move, has_volume_affinity, is_volume_copy_stale, services_being_restored,
    slots_mounting_volume, task_volumes_on_node,
};
use skep_model::feature_level::FeatureLevel;
use skep_model::id::NodeId;
use skep_model::node::{Node, NodeState};
use skep_model::service::{STOPPED_REPLICAS_LABEL, Service, ServiceMode};
use skep_model::task::Task;
use skep_model::volume::{VolumeMove, VolumeMovePhase};
use skep_units::size::format_decimal;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Lists the tasks with reservations whose volumes are on their way to another node, each with its move.
pub(crate) fn tasks_on_the_move(store: &Store) -> Vec<(Task, &Node, &VolumeMove)> {
    let mut found = Vec::new();
    for source in store.nodes() {
        let is_under_way =
            |moving: &&VolumeMove| matches!(moving.phase, VolumeMovePhase::Copying | VolumeMovePhase::Stopping);
        for moving in source.moves.iter().filter(is_under_way) {
            let users = MoveTargetRequirements::for_volumes(store, source, &moving.volumes, None).users;
            let needing =
                users.into_iter().filter(|(task, is_active)| *is_active && TaskReservation::is_needed_by(task));
            found.extend(needing.map(|(task, _)| (task, &**source, moving)));
        }
    }
    found
}

/// Lists the tasks with reservations that will start when their restore ends, each with the node of its volumes.
pub(crate) fn tasks_stopped_for_restores(store: &Store) -> Vec<(Task, NodeId)> {
    let mut found = Vec::new();
    for service in services_being_restored(store) {
        let saved = service.spec.labels.get(STOPPED_REPLICAS_LABEL).and_then(|count| count.parse().ok());
        let replicas = match service.spec.mode {
            ServiceMode::Replicated { replicas } => saved.unwrap_or(replicas),
            _ => 0,
        };
        let recorded = store.volumes().filter_map(|record| record.users.get(&service.spec.name)).flatten();
        for slot in BTreeSet::from_iter(recorded.copied().filter(|slot| *slot <= replicas)) {
            let task = hypothetical_next_task(service, slot);
            if TaskReservation::is_needed_by(&task) && !is_slot_assigned(store, &task) {
                found.extend(find_likely_node(store, service, &task).map(|node| (task, node)));
            }
        }
    }
    found
}

/// Returns why the target of a move under way could not run its tasks any more, for example because it was paused or a
/// reservation was raised. The source still can.
pub(crate) fn reason_to_abandon_move(store: &Store, from: &Node, moving: &VolumeMove) -> Option<String> {
    let mut loads = loads_after_other_moves(store, from, &moving.volumes);
    let load = loads.index_of_node(moving.to.as_str()).map(|at| &mut loads.0[at])?;
    // After an election, no node is ready until it has reached the new leader.
    Arc::make_mut(&mut load.node).status.state = NodeState::Ready;
    let users = MoveTargetRequirements::for_volumes(store, from, &moving.volumes, None).users;
    for (task, _) in users.iter().filter(|(_, is_active)| *is_active) {
        let filters = SchedulerFilters::for_task(store, task);
        if let Some(filter) = filters.failed_filter_ignoring_drain(load, 0) {
            let (name, host) = (task_display_name(task), node_display_name(&load.node));
            return Some(format!("{name} can no longer run on node {host} ({})", format_failed_filter(filter, 1)));
        }
        load.reserve_resources(&filters.reservation);
    }
    None
}

/// Lists the tasks that the target of a move will run, as far as they are known before they are created.
pub fn tasks_after_move(store: &Store, from: &Node, moving: &VolumeMove) -> Vec<Task> {
    let users = MoveTargetRequirements::for_volumes(store, from, &moving.volumes, None).users;
    let active = users.into_iter().filter(|(_, is_active)| *is_active);
    active.map(|(task, _)| Task { id: task.service_id.as_str().into(), node_id: moving.to.clone(), ..task }).collect()
}

/// Counts the tasks that are about to run on a node: successors, and those on the move that do not use the `volumes` of
/// `from`.
pub(super) fn loads_after_other_moves(store: &Store, from: &Node, volumes: &BTreeSet<String>) -> NodeLoads {
    let mut loads = NodeLoads::without(store, is_task_stopping);
    for task in store.unassigned_tasks().filter(|task| task.is_active()) {
        let Some(service) = store.service(task.service_id.as_str()) else { continue };
        let room = TaskReservation::new(&task.spec.resources, &service.spec.endpoint.ports);
        let node = (room != TaskReservation::default()).then(|| find_likely_node(store, service, task)).flatten();
        let load = node.and_then(|node| loads.index_of_node(node.as_str())).map(|at| &mut loads.0[at]);
        if let Some(load) = load.filter(|load| load.has_room(&room)) {
            load.reserve_resources(&room);
        }
    }
    for (task, source, moving) in tasks_on_the_move(store) {
        let is_other = source.id != from.id || moving.volumes.is_disjoint(volumes);
        if let Some(at) = loads.index_of_node(moving.to.as_str()).filter(|_| is_other) {
            loads.0[at].reserve_resources(&TaskReservation::from_task(&task));
        }
    }
    for (task, node) in tasks_stopped_for_restores(store) {
        let load = loads.index_of_node(node.as_str()).map(|at| &mut loads.0[at]);
        let is_counted =
            store.tasks_of_service(task.service_id.as_str()).any(|it| it.slot == task.slot && it.is_active());
        if let Some(load) = load.filter(|_| !is_counted) {
            load.reserve_resources(&TaskReservation::from_task(&task));
        }
    }
    loads
}

/// Returns the node of a waiting task's volumes, or else that of its predecessor.
fn find_likely_node(store: &Store, service: &Service, task: &Task) -> Option<NodeId> {
    if !task.node_id.is_empty() {
        return Some(task.node_id.clone());
    }
    if let Some(record) = volume_records_of_slot(store, service, task).first() {
        return Some(record.node.clone());
    }
    let earlier =
        store.tasks_of_service(service.id.as_str()).filter(|it| it.slot == task.slot && !it.node_id.is_empty());
    earlier.max_by_key(|it| it.created_index).map(|it| it.node_id.clone())
}

/// The conditions that a node must meet to be the target of a volume move, or to keep a standby.
pub(crate) struct MoveTargetRequirements<'a> {
    from: &'a Node,
    volumes: &'a BTreeSet<String>,
    pub(super) size_bytes: u64,
    /// One pair for each replica that uses the volumes. The task is the one that the replica would run next, which must
    /// fit the destination node. The flag says whether the replica currently has a task.
    pub(super) users: Vec<(Task, bool)>,
    /// A task that uses the volumes but is not tied to their node, and so would be left without its data if they moved.
    stranded: Option<String>,
}

impl<'a> MoveTargetRequirements<'a> {
    pub(crate) fn for_volumes(
        store: &Store,
        from: &'a Node,
        volumes: &'a BTreeSet<String>,
        also: Option<(&Service, u64)>,
    ) -> Self {
        let mut users = BTreeMap::new();
        let mut add = |service: &Service, slot: u64, is_active: bool| {
            users
                .entry((service.id.clone(), slot))
                .or_insert_with(|| (hypothetical_next_task(service, slot), is_active));
        };
        let mut stranded = None;
        let tasks = store.tasks_of_node(from.id.as_str()).filter(|task| task.is_active());
        for task in tasks.filter(|task| !task_volumes_on_node(task, from).is_disjoint(volumes)) {
            match store.service(task.service_id.as_str()).filter(|service| has_volume_affinity(service)) {
                Some(service) => add(service, task.slot, true),
                None => stranded = Some(task.slot_name()),
            }
        }
        if let Some((service, slot)) = also {
            add(service, slot, true);
        }
        for record in store.volumes_of_node(from.id.as_str()).filter(|record| volumes.contains(&record.name)) {
            for (user, slot) in slots_mounting_volume(store, record).filter(|(user, _)| has_volume_affinity(user)) {
                // A task that was stopped for the move has a successor that waits for the volumes.
                let waits = |task: &Arc<Task>| task.slot == slot && task.is_active() && task.node_id.is_empty();
                add(user, slot, store.tasks_of_service(user.id.as_str()).any(waits));
            }
        }
        let size_bytes =
            volumes.iter().filter_map(|name| from.copies.get(name)?.size_bytes).fold(0, u64::saturating_add);
        Self { from, volumes, size_bytes, users: users.into_values().collect(), stranded }
    }

    pub(super) fn rejection_reason(&self, store: &Store, loads: &NodeLoads, to: &Node) -> Option<String> {
        for node in [self.from, to] {
            if node.status.state == NodeState::Down {
                return Some(format!("node {} is down", node_display_name(node)));
            }
            if node.feature_level() < Some(FeatureLevel::INVENTORIES) {
                return Some(format!(
                    "node {} runs a skep older than {}",
                    node_display_name(node),
                    FeatureLevel::INVENTORIES
                ));
            }
        }
        if let Some(volume) = self.volumes.iter().find(|volume| !self.from.volumes.contains(*volume)) {
            return Some(format!("node {} has not created volume {volume} yet", node_display_name(self.from)));
        }
        let records = store.volumes_of_node(self.from.id.as_str());
        for record in records.filter(|record| self.volumes.contains(&record.name)) {
            let reason =
                reason_against_move(store, record).or_else(|| unfinished_restore::reason_against_move(store, record));
            if reason.is_some() {
                return reason;
            }
        }
        for (task, _) in &self.users {
            if let Some(reason) = crate::bind_mounts::reason_against_volume_move(store, task, to) {
                return Some(reason);
            }
        }
        if let Some(task) = &self.stranded {
            return Some(format!("task {task} uses it and would not go along: remove that mount or its service first"));
        }
        if let Some((task, _)) =
            self.users.iter().find(|(task, is_active)| !can_task_run_on_node(store, loads, task, to, *is_active))
        {
            let cause = describe_failed_filter(store, loads, task, to);
            return Some(format!(
                "{} uses it and cannot run on node {}{cause}",
                task_display_name(task),
                node_display_name(to)
            ));
        }
        if let Some(reason) = self.blocked_proxy(store, to) {
            return Some(reason);
        }
        if !self.fit_together(loads, to) {
            return Some(format!("node {} has no room for all the tasks that use it", node_display_name(to)));
        }
        if let Some(record) = store.volumes_of_node(to.id.as_str()).find(|record| self.volumes.contains(&record.name)) {
            return Some(format!(
                "node {} has a volume of that name already, which {} used last: remove it there with skep volume rm, \
                 or switch to it with skep volume use",
                node_display_name(to),
                record.last_user
            ));
        }
        // A standby's promotion keeps a stale copy under another name.
        let has_standby = self.has_standby_on(store, to);
        let is_stale = |name: &&String| to.volumes.contains(*name) && is_volume_copy_stale(store, to, name);
        if let Some(name) = self.volumes.iter().find(is_stale).filter(|_| !has_standby) {
            return Some(format!(
                "node {host} has a stale copy of volume {name}: save what you need of it with skep volume backup \
                 --node {host} {name} FILE, then remove it there",
                host = node_display_name(to)
            ));
        }
        if (!has_standby && !to.volumes.is_disjoint(self.volumes)) || has_incoming_volume_move(store, to, self.volumes)
        {
            return Some(format!(
                "node {} has a volume of that name already: remove it there first",
                node_display_name(to)
            ));
        }
        // A complete standby has taken its space already.
        let standby = find_standby_on_node(store, &self.from.id, self.volumes, &to.id);
        self.lack_of_space(store, to).filter(|_| standby.is_none_or(|standby| standby.snapshot.is_none()))
    }

    fn fit_together(&self, loads: &NodeLoads, to: &Node) -> bool {
        let Some(mut load) = loads.index_of_node(to.id.as_str()).map(|at| loads.0[at].clone()) else { return false };
        self.users.iter().filter(|(_, is_active)| *is_active).all(|(task, _)| {
            let room = TaskReservation::from_task(task);
            let fits = load.has_room(&room);
            load.reserve_resources(&room);
            fits
        })
    }

    /// Returns the reason why `to` cannot keep a standby of the volumes. Its free capacity counts only if it does not
    /// keep the standby yet (`is_new`).
    pub(crate) fn standby_rejection_reason(
        &self,
        store: &Store,
        loads: &NodeLoads,
        to: &Node,
        is_new: bool,
    ) -> Option<String> {
        let host = node_display_name(to);
        if let Some(record) = store.volumes_of_node(to.id.as_str()).find(|record| self.volumes.contains(&record.name)) {
            return Some(format!("node {host} has its own volume {}, which {} uses", record.name, record.last_user));
        }
        if let Some((task, _)) =
            self.users.iter().find(|(task, _)| !can_task_run_on_node(store, loads, task, to, is_new))
        {
            let cause = describe_failed_filter(store, loads, task, to);
            return Some(format!("{} cannot run on node {host}{cause}", task_display_name(task)));
        }
        self.blocked_proxy(store, to).or_else(|| self.lack_of_space(store, to)).filter(|_| is_new)
    }

    pub(super) fn has_standby_on(&self, store: &Store, to: &Node) -> bool {
        find_standby_on_node(store, &self.from.id, self.volumes, &to.id).is_some()
    }

    fn blocked_proxy(&self, store: &Store, to: &Node) -> Option<String> {
        let mut services = self.users.iter().filter_map(|(task, _)| store.service(task.service_id.as_str()));
        let routed = services.find(|service| is_unreachable_on_node(service, to))?;
        Some(format!(
            "the routes of service {} would not reach node {}, whose proxy cannot start: run skep doctor there",
            routed.spec.name,
            node_display_name(to)
        ))
    }

    fn lack_of_space(&self, store: &Store, to: &Node) -> Option<String> {
        let free_bytes = to.volume_space_bytes?.saturating_sub(incoming_volume_bytes(store, to));
        (free_bytes < self.size_bytes).then(|| {
            let free = format_decimal(free_bytes as f64);
            let needed = format_decimal(self.size_bytes as f64);
            format!("node {} has {free} of free space, and the volumes take {needed}", node_display_name(to))
        })
    }
}

/// Returns the name by which messages refer to a task, such as `task web.1`. A task whose replica number is 0, as for a
/// job's first replica, is called `job NAME` instead, because its regular name contains a node id and the task might
/// not have a node yet.
fn task_display_name(task: &Task) -> String {
    match task.api_slot_number() {
        0 => format!("job {}", task.service_name),
        _ => format!("task {}", task.slot_name()),
    }
}

pub(crate) fn hypothetical_next_task(service: &Service, slot: u64) -> Task {
    Task {
        service_id: service.id.clone(),
        service_name: service.spec.name.clone(),
        service_labels: Arc::new(service.spec.labels.clone()),
        spec: Arc::new(service.spec.task.clone()),
        endpoint: service.endpoint.clone(),
        slot,
        job_iteration: service.job_status.as_ref().map(|status| status.iteration),
        ..Task::default()
    }
}

/// Whether `task` could run on `node`. The node's free capacity is checked only if `needs_room` is set, which callers
/// do for a replica that currently has a task.
fn can_task_run_on_node(store: &Store, loads: &NodeLoads, task: &Task, node: &Node, needs_room: bool) -> bool {
    let filters = SchedulerFilters::for_task(store, task);
    let is_sibling = |other: &&Arc<Task>| other.service_id == task.service_id && other.is_active();
    let has_room = || {
        let siblings = store.tasks_of_node(node.id.as_str()).filter(is_sibling).count();
        let siblings = u32::try_from(siblings).unwrap_or(u32::MAX);
        loads.index_of_node(node.id.as_str()).is_some_and(|at| filters.has_capacity_on_node(&loads.0[at], siblings))
    };
    filters.is_node_eligible(node) && (!needs_room || has_room())
}

fn describe_failed_filter(store: &Store, loads: &NodeLoads, task: &Task, node: &Node) -> String {
    let load = loads.index_of_node(node.id.as_str()).map(|at| &loads.0[at]);
    let filter = load.and_then(|load| SchedulerFilters::for_task(store, task).find_failed_filter(load, 0));
    filter.map(|filter| format!(" ({})", format_failed_filter(filter, 1))).unwrap_or_default()
}

/// Returns the total size of the volumes that other moves are bringing to a node.
fn incoming_volume_bytes(store: &Store, to: &Node) -> u64 {
    let mut total: u64 = 0;
    for source in store.nodes() {
        let is_under_way =
            |moving: &&VolumeMove| matches!(moving.phase, VolumeMovePhase::Copying | VolumeMovePhase::Stopping);
        let moves = source.moves.iter().filter(|moving| moving.to == to.id).filter(is_under_way);
        let sizes = moves.flat_map(|moving| &moving.volumes).filter_map(|name| source.copies.get(name)?.size_bytes);
        total = sizes.fold(total, u64::saturating_add);
    }
    total
}
