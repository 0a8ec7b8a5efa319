//! The working copy of the store in which the leader plans its next writes. Each planned write is applied to the copy,
//! so that each planner sees the decisions of the planners before it.

use super::ReconcilePlan;
use crate::id_source::IdSource;
use crate::store::Store;
use crate::store_command::{Object, ObjectKey, ObjectKind, Write};
use skep_model::Timestamp;
use skep_model::cluster::Cluster;
use skep_model::id::TaskId;
use skep_model::node::Node;
use skep_model::service::{ClusterNetwork, Service, TaskSpec};
use skep_model::stack::Stack;
use skep_model::standby::Standby;
use skep_model::task::{Task, TaskState};
use skep_model::volume::Volume;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum number of lines in the human-readable plan report.
const REPORT_LINES_MAX: usize = 200;
/// Maximum number of task ids that are generated in advance and sorted. Ids beyond this are generated on demand, in
/// random order.
const PREGENERATED_IDS_MAX: u64 = 1 << 20;

pub(crate) struct DraftPlan<'a> {
    base: &'a Store,
    /// A copy of the store with all of this plan's writes so far applied.
    pub(crate) store: Store,
    pub(crate) now: Timestamp,
    ids: &'a mut dyn IdSource,
    /// Pre-generated random ids, sorted with the smallest last.
    drawn: Vec<u128>,
    /// Keys of the changed objects, in the order they were first changed.
    touched: Vec<ObjectKey>,
    known: BTreeSet<ObjectKey>,
    /// Tasks that the plan writes even if unchanged, so that the write's version check detects a concurrent change.
    relied_on: BTreeSet<TaskId>,
    /// Nodes whose tasks changed, and whose load balancer addresses may therefore need allocating or releasing.
    pub(crate) touched_nodes: BTreeSet<String>,
    /// Running tasks that updates would replace in this round, if their successors had room.
    pub(crate) tasks_without_room: Vec<Arc<Task>>,
    changes: usize,
    pub(crate) shared: TaskSpecCache,
    wake_at: Option<Timestamp>,
    done: Vec<String>,
    waiting: Vec<String>,
}

/// The spec and labels of the most recently created task, cached so that the next task can share their memory.
#[derive(Default)]
pub(crate) struct TaskSpecCache {
    spec: Arc<TaskSpec>,
    labels: Arc<BTreeMap<String, String>>,
}

impl TaskSpecCache {
    pub(crate) fn intern_spec(&mut self, spec: &TaskSpec) -> Arc<TaskSpec> {
        reuse_arc_if_equal(&mut self.spec, spec, TaskSpec::eq_including_credentials)
    }

    pub(crate) fn intern_labels(&mut self, labels: &BTreeMap<String, String>) -> Arc<BTreeMap<String, String>> {
        reuse_arc_if_equal(&mut self.labels, labels, PartialEq::eq)
    }
}

fn reuse_arc_if_equal<T: Clone>(last: &mut Arc<T>, wanted: &T, is_same: fn(&T, &T) -> bool) -> Arc<T> {
    if !is_same(last, wanted) {
        *last = Arc::new(wanted.clone());
    }
    Arc::clone(last)
}

impl<'a> DraftPlan<'a> {
    pub(crate) fn new(base: &'a Store, now: Timestamp, ids: &'a mut dyn IdSource) -> Self {
        Self {
            base,
            store: base.clone(),
            now,
            ids,
            drawn: Vec::new(),
            touched: Vec::new(),
            known: BTreeSet::new(),
            relied_on: BTreeSet::new(),
            touched_nodes: BTreeSet::new(),
            tasks_without_room: Vec::new(),
            changes: 0,
            shared: TaskSpecCache::default(),
            wake_at: None,
            done: Vec::new(),
            waiting: Vec::new(),
        }
    }

    /// Starts a new planning round. Clears what the previous round recorded about when to plan again and what it was
    /// waiting for. Returns the number of changes that the plan has made so far.
    pub(crate) fn begin_planning_round(&mut self) -> usize {
        self.wake_at = None;
        self.waiting.clear();
        self.changes
    }

    pub(crate) fn change_count(&self) -> usize {
        self.changes
    }

    pub(crate) fn generate_id(&mut self) -> String {
        self.drawn.pop().map_or_else(|| self.ids.next_object_id(), skep_model::id::format_swarm_object_id)
    }

    /// Generates the ids of the next `count` tasks in advance and sorts them, so that tasks created one after another
    /// are adjacent in the store's ordered tables. Otherwise, with a million tasks, random lookups would dominate the
    /// planning time.
    pub(crate) fn pregenerate_task_ids(&mut self, count: u64) {
        let ids = &mut self.ids;
        self.drawn.extend((0..count.min(PREGENERATED_IDS_MAX)).map(|_| ids.next_u128()));
        self.drawn.sort_unstable_by(|a, b| b.cmp(a));
    }

    /// Returns 32 random bytes for use as a key.
    pub(crate) fn generate_encryption_key(&mut self) -> Vec<u8> {
        [self.ids.next_u128(), self.ids.next_u128()].iter().flat_map(|bits| bits.to_be_bytes()).collect()
    }

    /// The store as it was before this plan.
    pub(crate) fn store_before_plan(&self) -> &Store {
        self.base
    }

    /// A task as it was before this plan.
    pub(crate) fn original_task(&self, id: &str) -> Option<&Arc<Task>> {
        self.base.task(id)
    }

    /// Adds a new task.
    pub(crate) fn put_task(&mut self, task: Task) {
        self.mark_node_tasks_changed(task.node_id.as_str());
        // The id is new, so the key cannot have been touched before.
        self.changes += 1;
        self.touched.push(ObjectKey::new(ObjectKind::Task, task.id.as_str()));
        self.store.insert_task_in_working_copy(task);
    }

    /// Applies the closure `change` to a task in place, and assumes without comparing that the task is different
    /// afterwards. Does nothing if the task is gone.
    pub(crate) fn edit_task_in_place(&mut self, id: &str, change: impl FnOnce(&mut Task)) {
        self.edit_task_without_dirtying_node(id, change);
        let Some(task) = self.store.task(id) else { return };
        if !task.node_id.is_empty() && !self.touched_nodes.contains(task.node_id.as_str()) {
            self.touched_nodes.insert(task.node_id.0.clone());
        }
    }

    /// Like [`Self::edit_task_in_place`], but does not flag the task's node as having changed tasks. The caller must do
    /// that with [`Self::mark_node_tasks_changed`], so that the node's load balancer addresses are updated.
    pub(crate) fn edit_task_without_dirtying_node(&mut self, id: &str, change: impl FnOnce(&mut Task)) {
        let Some(task) = self.store.edit_task_in_working_copy(id, change) else { return };
        if task.created_index == 0 {
            // A task created in this plan is already marked as touched.
            self.changes += 1;
        } else {
            self.mark_object_changed(ObjectKey::new(ObjectKind::Task, id));
        }
    }

    /// Guards the plan against a concurrent change to the task `id`, by adding a write that stores the task unmodified.
    /// If the task has changed meanwhile, that write fails its version check, and the store then also drops the new
    /// tasks that the plan creates for the same service.
    pub(crate) fn require_task_unchanged(&mut self, id: &TaskId) {
        let key = ObjectKey::new(ObjectKind::Task, id.as_str());
        if self.known.insert(key.clone()) {
            self.touched.push(key);
        }
        self.relied_on.insert(id.clone());
    }

    /// Advances a task's desired state to `state`, unless it is already at that state or a later one.
    pub(crate) fn advance_desired_state(&mut self, id: &str, state: TaskState) {
        if self.store.task(id).is_some_and(|task| task.desired_state < state) {
            self.edit_task_in_place(id, |task| task.desired_state = state);
        }
    }

    /// Sets a task's error text to the reason why it is waiting or was stopped.
    pub(crate) fn set_task_error_message(&mut self, id: &str, reason: &str) {
        if self.store.task(id).is_some_and(|task| task.status.err != reason) {
            self.edit_task_in_place(id, |task| task.status.err = reason.to_owned());
        }
    }

    pub(crate) fn mark_node_tasks_changed(&mut self, id: &str) {
        if !id.is_empty() && !self.touched_nodes.contains(id) {
            self.touched_nodes.insert(id.to_owned());
        }
    }

    pub(crate) fn edit_service(&mut self, id: &str, edit: impl FnOnce(&mut Service)) {
        let Some(before) = self.store.service(id).cloned() else { return };
        let mut service = (*before).clone();
        edit(&mut service);
        if service != *before {
            self.put_object(Object::Service(Arc::new(service)));
        }
    }

    pub(crate) fn edit_stack(&mut self, name: &str, edit: impl FnOnce(&mut Stack)) {
        let Some(before) = self.store.stack(name).cloned() else { return };
        let mut stack = (*before).clone();
        edit(&mut stack);
        if stack != *before {
            self.put_object(Object::Stack(Arc::new(stack)));
        }
    }

    pub(crate) fn edit_node(&mut self, id: &str, edit: impl FnOnce(&mut Node)) {
        let Some(before) = self.store.node(id).cloned() else { return };
        let mut node = (*before).clone();
        edit(&mut node);
        if node != *before {
            self.put_object(Object::Node(Arc::new(node)));
        }
    }

    /// Adds or replaces the record of a volume.
    pub(crate) fn put_volume(&mut self, volume: Volume) {
        if self.store.volume(volume.id.as_str()).is_none_or(|before| **before != volume) {
            self.put_object(Object::Volume(Arc::new(volume)));
        }
    }

    pub(crate) fn put_standby(&mut self, standby: Standby) {
        if self.store.standby(standby.id.as_str()).is_none_or(|before| **before != standby) {
            self.put_object(Object::Standby(Arc::new(standby)));
        }
    }

    pub(crate) fn edit_volume(&mut self, id: &str, edit: impl FnOnce(&mut Volume)) {
        let Some(mut volume) = self.store.volume(id).map(|before| Volume::clone(before)) else { return };
        edit(&mut volume);
        self.put_volume(volume);
    }

    pub(crate) fn add_network(&mut self, network: ClusterNetwork) {
        self.put_object(Object::Network(network.into()));
    }

    pub(crate) fn edit_network(&mut self, id: &str, edit: impl FnOnce(&mut ClusterNetwork)) {
        let Some(before) = self.store.network(id).cloned() else { return };
        let mut network = (*before).clone();
        edit(&mut network);
        if network != *before {
            self.put_object(Object::Network(network.into()));
        }
    }

    pub(crate) fn edit_cluster(&mut self, edit: impl FnOnce(&mut Cluster)) {
        let Some(before) = self.store.cluster().cloned() else { return };
        let mut cluster = (*before).clone();
        edit(&mut cluster);
        if cluster != *before {
            self.put_object(Object::Cluster(cluster.into()));
        }
    }

    /// Does nothing if this plan has only just ended the task. The removal would replace that write, and the store
    /// refuses to remove a task that may still run.
    pub(crate) fn remove_task(&mut self, task: &Arc<Task>) {
        let stored_state = self.base.task(task.id.as_str()).map(|stored| stored.status.state);
        let may_run = stored_state.is_some_and(|state| state >= TaskState::Assigned && !state.is_terminal());
        if may_run && self.store.node(task.node_id.as_str()).is_some() {
            return;
        }
        self.mark_node_tasks_changed(task.node_id.as_str());
        self.remove_object(ObjectKey::new(ObjectKind::Task, task.id.as_str()));
    }

    pub(crate) fn remove_object(&mut self, key: ObjectKey) {
        self.store.remove_from_working_copy(&key);
        self.mark_object_changed(key);
    }

    fn put_object(&mut self, object: Object) {
        let key = object.key();
        self.store.put_in_working_copy(object);
        self.mark_object_changed(key);
    }

    fn mark_object_changed(&mut self, key: ObjectKey) {
        self.changes += 1;
        if self.known.insert(key.clone()) {
            self.touched.push(key);
        }
    }

    /// Makes the planners run again no later than `at`, even if nothing changes.
    pub(crate) fn schedule_replan(&mut self, at: Timestamp) {
        self.wake_at = Some(self.wake_at.map_or(at, |earlier| earlier.min(at)));
    }

    pub(crate) fn add_action_to_report(&mut self, line: impl FnOnce() -> String) {
        if self.done.len() < REPORT_LINES_MAX {
            self.done.push(line());
        }
    }

    pub(crate) fn record_wait_reason(&mut self, line: impl FnOnce() -> String) {
        if self.waiting.len() < REPORT_LINES_MAX {
            self.waiting.push(line());
        }
    }

    /// Returns the plan: the writes that differ from the snapshot, ordered so that resources are freed before they are
    /// reused. Objects created and removed within the same plan are omitted.
    pub(crate) fn finish(mut self) -> ReconcilePlan {
        let mut removes = Vec::new();
        let mut changes = Vec::new();
        let mut creates = Vec::new();
        for key in std::mem::take(&mut self.touched) {
            let (before, after) = match key.kind {
                // There are many tasks, so move them out of the working copy instead of cloning.
                ObjectKind::Task => {
                    let task = self.store.take_task_without_reindexing(&key.id);
                    // A task that was never stored need not be looked up.
                    let is_new = task.as_ref().is_some_and(|task| task.created_index == 0);
                    let before = if is_new { None } else { self.base.task(&key.id) };
                    let is_same = before.is_some_and(|before| task.as_ref() == Some(before));
                    if is_same && !self.relied_on.contains(key.id.as_str()) {
                        continue;
                    }
                    (before.map(|task| task.meta.version), task.map(Object::Task))
                }
                _ => {
                    let before = self.base.get(&key);
                    let after = self.store.get(&key);
                    if before == after {
                        continue;
                    }
                    (before.map(|object| object.version()), after)
                }
            };
            match (before, after) {
                (None, None) => {}
                (Some(expected), None) => removes.push(Write::Remove { key, expected }),
                (None, Some(after)) => creates.push(Write::put(after)),
                (Some(_), Some(after)) => changes.push(Write::put(after)),
            }
        }
        let writes: Vec<Write> = removes.into_iter().chain(changes).chain(creates).collect();
        let writes = if self.base.any_write_has_allocation_conflict(&writes) {
            order_writes_by_dependency(self.base.clone(), writes, self.now)
        } else {
            writes
        };
        let report = self.done.into_iter().chain(self.waiting).collect();
        ReconcilePlan { writes, wake_at: self.wake_at, report }
    }
}

/// Reorders writes so that each comes after the writes it depends on. For example, a write that takes an address
/// follows the write that frees it. Writes that are invalid in any order go last, where the store rejects them.
fn order_writes_by_dependency(mut store: Store, writes: Vec<Write>, now: Timestamp) -> Vec<Write> {
    let mut ordered = Vec::with_capacity(writes.len());
    let mut left = writes;
    while !left.is_empty() {
        let before = left.len();
        let (taken, refused): (Vec<_>, Vec<_>) = left.into_iter().partition(|write| store.try_apply_write(write, now));
        ordered.extend(taken);
        left = refused;
        if left.len() == before {
            break;
        }
    }
    ordered.extend(left);
    ordered
}
