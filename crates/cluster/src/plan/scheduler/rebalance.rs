//! Rebalances replicas after a node has joined or returned. Moves as few tasks as needed, only to eligible nodes, and
//! starts each on its new node before stopping the old one.

use crate::id_source::IdSource;
use crate::plan::draft_plan::DraftPlan;
use crate::plan::node_suitability::{NodeLoad, NodeLoads, SchedulerFilters};
use crate::plan::tasks::slots::{SlotKey, is_task_up_to_date, new_task};
use crate::routes::table::is_unreachable_on_node;
use crate::store::Store;
use crate::store_command::{Object, WRITES_PER_COMMAND_MAX, Write};
use skep_model::Timestamp;
use skep_model::id::{NodeId, ServiceId, TaskId};
use skep_model::service::{Service, ServiceMode};
use skep_model::task::{Task, TaskState};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of task moves per rebalance request, so that they fit in one command at two writes per move.
const MOVES_MAX: usize = WRITES_PER_COMMAND_MAX / 2;
/// Minimum load difference between two nodes that counts as imbalance.
const DIFFERENCE_MIN: u32 = 2;

/// A planned move of one task to another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskMove {
    pub service: ServiceId,
    pub service_name: String,
    pub slot: u64,
    pub task: TaskId,
    pub from: NodeId,
    pub to: NodeId,
}

/// The moves that would even out the load.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct RebalancePlan {
    pub moves: Vec<TaskMove>,
    /// The writes that create the new tasks.
    pub writes: Vec<Write>,
    /// Services that are left as they are, and why.
    pub skipped: Vec<String>,
}

/// Plans moves for one service, or for all if `only` is `None`, in which case the nodes' total load is evened out too.
pub fn plan_rebalance(
    store: &Store,
    only: Option<&ServiceId>,
    now: Timestamp,
    ids: &mut dyn IdSource,
) -> RebalancePlan {
    let mut found = RebalancePlan::default();
    let mut loads = NodeLoads::from_store(store);
    let mut shares = Vec::new();
    let services = store.services().filter(|service| only.is_none_or(|id| service.id == *id));
    for service in services.filter(|service| !service.pending_delete) {
        match TaskDistribution::for_service(store, service, &loads) {
            Ok(share) => shares.extend(share),
            Err(reason) => found.skipped.push(format!("service {}: {reason}", service.spec.name)),
        }
    }
    let mut chosen: Vec<(usize, Arc<Task>, usize)> = Vec::new();
    for (number, share) in shares.iter_mut().enumerate() {
        while chosen.len() < MOVES_MAX
            && let Some((from, to)) =
                share.find_way_off_blocked_node(&loads).or_else(|| share.find_unbalanced_nodes(&loads))
        {
            chosen.extend(share.move_task(&mut loads, from, to).map(|task| (number, task, to)));
        }
    }
    if only.is_none() {
        balance_total_node_load(&mut shares, &mut loads, &mut chosen);
    }
    let mut draft = DraftPlan::new(store, now, ids);
    for (number, task, to) in chosen {
        let service = &shares[number].service;
        let to = loads.0[to].node.id.clone();
        start_replacement_on_node(&mut draft, service, &task, &to);
        found.moves.push(TaskMove {
            service: service.id.clone(),
            service_name: service.spec.name.clone(),
            slot: task.slot,
            task: task.id.clone(),
            from: task.node_id.clone(),
            to,
        });
    }
    // Write each old task unchanged as a version guard, so that it is not moved twice or after it has exited.
    let old = found.moves.iter().filter_map(|one| store.task(one.task.as_str()));
    let guards = old.map(|task| Write::put(Object::Task(Arc::clone(task))));
    found.writes = guards.chain(draft.finish().writes).collect();
    found
}

fn start_replacement_on_node(draft: &mut DraftPlan<'_>, service: &Service, old: &Task, to: &NodeId) {
    let mut task = new_task(draft, service, &SlotKey::Number(old.slot));
    task.beside = Some(old.id.clone());
    task.node_id = to.clone();
    draft.put_task(task);
}

/// The groups of nodes between which `spread` placement preferences balance a service's tasks. Each group is a list of
/// node indices.
///
/// For example, with preferences for the labels `zone` and `rack`, tasks are balanced between zones, then between the
/// racks of each zone, and finally between the nodes of each rack.
type NodesBySpreadGroup<'a> = BTreeMap<(&'a [String], usize), Vec<usize>>;

/// The current distribution of a replicated service's tasks across nodes.
struct TaskDistribution {
    service: Arc<Service>,
    filters: SchedulerFilters,
    /// Task count per node, indexed like [`NodeLoads`].
    counts: Vec<u32>,
    suits: Vec<bool>,
    /// For each node, its values of the labels in the service's spread preferences.
    paths: Vec<Vec<String>>,
    /// Movable tasks by node index, newest last.
    movable: BTreeMap<usize, Vec<Arc<Task>>>,
}

impl TaskDistribution {
    /// Computes a service's distribution, or returns `None` if it has no movable tasks.
    ///
    /// # Errors
    /// The reason why the service must not be rebalanced now.
    fn for_service(store: &Store, service: &Arc<Service>, loads: &NodeLoads) -> Result<Option<Self>, String> {
        if !matches!(service.spec.mode, ServiceMode::Replicated { .. }) {
            return Ok(None);
        }
        if crate::plan::tasks::slots::is_update_in_progress(service) {
            return Err("it is being updated".into());
        }
        let tasks: Vec<&Arc<Task>> =
            store.tasks_of_service(service.id.as_str()).filter(|task| task.is_active()).collect();
        // A move is in progress until the old task has been told to stop.
        let is_wanted = |id: &TaskId| tasks.iter().any(|task| task.id == *id);
        let moves = |task: &&Arc<Task>| {
            task.beside.as_ref().is_some_and(|old| task.status.state < TaskState::Running || is_wanted(old))
        };
        if tasks.iter().any(moves) {
            return Err("tasks are being moved already".into());
        }
        let Some(sample) = tasks.iter().find(|task| task.status.state == TaskState::Running) else { return Ok(None) };
        // A task can be up to date with an older placement, and its replacement gets the present one.
        let replacement = Task { spec: Arc::new(service.spec.task.clone()), ..Task::clone(sample) };
        let filters = SchedulerFilters::for_task(store, &replacement);
        let mut movable: BTreeMap<usize, Vec<Arc<Task>>> = BTreeMap::new();
        for task in tasks.iter().filter(|task| {
            is_task_movable(store, service, task)
                && crate::volumes::volumes_pinning_task_to_node(store, task).is_empty()
                && !crate::bind_mounts::is_task_pinned(store, task)
        }) {
            if let Some(at) = loads.index_of_node(task.node_id.as_str()) {
                movable.entry(at).or_default().push(Arc::clone(task));
            }
        }
        movable.values_mut().for_each(|tasks| tasks.sort_by_key(|task| (task.created_index, task.id.clone())));
        let spread = &service.spec.task.placement.spread;
        let path = |load| spread.iter().map(|key| NodeLoad::spread_label_value(load, key).to_owned()).collect();
        Ok(Some(Self {
            counts: loads.service_task_counts(store, service.id.as_str()),
            suits: loads.0.iter().map(|load| filters.is_node_eligible(&load.node)).collect(),
            paths: loads.0.iter().map(path).collect(),
            filters,
            movable,
            service: Arc::clone(service),
        }))
    }

    /// Returns the indices of a node whose tasks no route reaches, and of the emptiest node that can take one of them.
    fn find_way_off_blocked_node(&self, loads: &NodeLoads) -> Option<(usize, usize)> {
        let from = self.movable.keys().copied().find(|at| self.suits[*at] && self.is_unreachable_on(loads, *at))?;
        let open = (0..loads.0.len()).filter(|at| self.node_accepts_task(loads, *at));
        Some((from, open.min_by_key(|at| (self.counts[*at], loads.0[*at].active))?))
    }

    fn is_unreachable_on(&self, loads: &NodeLoads, at: usize) -> bool {
        is_unreachable_on_node(&self.service, &loads.0[at].node)
    }

    /// Returns the indices of the nodes from and to which the next task should move. Groups of nodes with the same
    /// value of a `spread` preference label are balanced first, and single nodes last.
    fn find_unbalanced_nodes(&self, loads: &NodeLoads) -> Option<(usize, usize)> {
        let levels = self.service.spec.task.placement.spread.len();
        (0..=levels).find_map(|level| {
            // Siblings share all labels above this level.
            let mut families: BTreeMap<&[String], NodesBySpreadGroup<'_>> = BTreeMap::new();
            for (at, path) in self.paths.iter().enumerate() {
                let own = if level < levels { (&path[..=level], 0) } else { (&path[..], at) };
                families.entry(&path[..level]).or_default().entry(own).or_default().push(at);
            }
            families
                .into_values()
                .find_map(|siblings| self.find_unbalanced_node_groups(loads, siblings.into_values().collect()))
        })
    }

    fn find_unbalanced_node_groups(&self, loads: &NodeLoads, siblings: Vec<Vec<usize>>) -> Option<(usize, usize)> {
        let total = |nodes: &[usize]| nodes.iter().map(|at| self.counts[*at]).sum::<u32>();
        let source = |nodes: &[usize]| {
            let movable = nodes.iter().filter(|at| self.suits[**at] && self.movable.contains_key(*at));
            movable.max_by_key(|at| (self.counts[**at], loads.0[**at].active)).copied()
        };
        let target = |nodes: &[usize]| {
            let open = nodes.iter().filter(|at| self.node_accepts_task(loads, **at));
            open.min_by_key(|at| (self.counts[**at], loads.0[**at].active, **at)).copied()
        };
        let fullest =
            siblings.iter().filter_map(|nodes| Some((total(nodes), source(nodes)?))).max_by_key(|(n, _)| *n)?;
        let emptiest =
            siblings.iter().filter_map(|nodes| Some((total(nodes), target(nodes)?))).min_by_key(|(n, _)| *n)?;
        (fullest.0 >= emptiest.0 + DIFFERENCE_MIN).then_some((fullest.1, emptiest.1))
    }

    fn node_accepts_task(&self, loads: &NodeLoads, at: usize) -> bool {
        self.suits[at]
            && loads.0[at].node.description.disk_pressure == 0
            && !self.is_unreachable_on(loads, at)
            && self.filters.has_capacity_on_node(&loads.0[at], self.counts[at])
    }

    /// Whether the service's tasks would be spread at least as evenly after moving one from the node with index `from`
    /// to the node with index `to`.
    fn task_move_preserves_spread(&self, from: usize, to: usize) -> bool {
        let branch = |at: usize, level: usize| {
            let prefix = &self.paths[at][..=level];
            let members = self.paths.iter().zip(&self.counts).filter(|(path, _)| path.starts_with(prefix));
            members.map(|(_, count)| *count).sum::<u32>()
        };
        let levels = self.paths[from].len();
        let split = (0..levels).find(|level| self.paths[from][*level] != self.paths[to][*level]);
        let branches = split.is_none_or(|level| branch(from, level) > branch(to, level));
        branches && self.counts[from] > self.counts[to]
    }

    /// Removes a movable task from `from`, and updates the counts as if it ran on `to`.
    fn move_task(&mut self, loads: &mut NodeLoads, from: usize, to: usize) -> Option<Arc<Task>> {
        let tasks = self.movable.get_mut(&from)?;
        let task = tasks.pop();
        if tasks.is_empty() {
            self.movable.remove(&from);
        }
        self.counts[from] -= 1;
        self.counts[to] += 1;
        loads.0[from].active = loads.0[from].active.saturating_sub(1);
        let _reserved = loads.0[to].reserve_resources(&self.filters.reservation);
        task
    }
}

/// Whether the task is running with the current spec and is meant to keep running.
fn is_task_movable(store: &Store, service: &Service, task: &Task) -> bool {
    task.status.state == TaskState::Running
        && task.desired_state == TaskState::Running
        && is_task_up_to_date(store, service, task)
}

/// Moves single tasks from heavily loaded nodes to lightly loaded ones.
fn balance_total_node_load(
    shares: &mut [TaskDistribution],
    loads: &mut NodeLoads,
    chosen: &mut Vec<(usize, Arc<Task>, usize)>,
) {
    while chosen.len() < MOVES_MAX {
        let Some((number, from, to)) = find_next_balancing_move(shares, loads) else { return };
        let task = shares[number].move_task(loads, from, to);
        chosen.extend(task.map(|task| (number, task, to)));
    }
}

fn find_next_balancing_move(shares: &[TaskDistribution], loads: &NodeLoads) -> Option<(usize, usize, usize)> {
    let mut order: Vec<usize> = (0..loads.0.len()).collect();
    order.sort_by_key(|at| (loads.0[*at].active, *at));
    for from in order.iter().rev() {
        for to in &order {
            if loads.0[*from].active < loads.0[*to].active + DIFFERENCE_MIN {
                break;
            }
            let fits = |share: &TaskDistribution| {
                share.suits[*from]
                    && share.movable.contains_key(from)
                    && share.node_accepts_task(loads, *to)
                    && share.task_move_preserves_spread(*from, *to)
            };
            if let Some(number) = shares.iter().position(fits) {
                return Some((number, *from, *to));
            }
        }
    }
    None
}
