//! The tasks, resources and host ports in use on each node.

use crate::plan::tasks::recent_failures::{managers_support_task_failure_history, recent_failures};
use crate::plan::tasks::slots::is_task_stopping;
use crate::store::Store;
use skep_model::Timestamp;
use skep_model::id::{ServiceId, TaskId};
use skep_model::network::Protocol;
use skep_model::node::Node;
use skep_model::service::{PortConfig, PublishMode, TaskResources};
use skep_model::task::{AssignedGenericResource, Task, TaskState};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Number of recent failures of a service's tasks on a node after which the node is avoided.
const FAILURES_TO_AVOID: u32 = 5;

#[derive(Clone)]
pub(crate) struct NodeLoad {
    pub(crate) node: Arc<Node>,
    /// Number of tasks that are meant to keep running.
    pub(crate) active: u32,
    pub(crate) nano_cpus_left: i64,
    pub(crate) memory_bytes_left: i64,
    counted_left: BTreeMap<String, i64>,
    named_left: BTreeMap<String, BTreeSet<String>>,
    pub(crate) host_ports: BTreeSet<(Protocol, u16)>,
    /// Whether the node was assigned a task in this plan.
    pub(crate) is_touched: bool,
    /// The resources of the stopping tasks.
    leaving: TaskReservation,
    pub(crate) held: Vec<HeldRoom>,
    /// Whether the free room is kept from the tasks that are being scheduled.
    pub(crate) is_kept: bool,
}

/// Room that a waiting task gets once the node's stopping tasks have ended.
#[derive(Clone)]
pub(crate) struct HeldRoom {
    /// `None` for a task whose volumes are being moved or restored.
    pub(crate) task: Option<TaskId>,
    pub(crate) service: ServiceId,
    pub(crate) room: TaskReservation,
    /// Whether the tasks that are being scheduled may have it.
    pub(crate) is_claimed: bool,
}

/// The resources and host ports that a task takes from its node.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct TaskReservation {
    pub(crate) nano_cpus: i64,
    pub(crate) memory_bytes: i64,
    pub(crate) generic: BTreeMap<String, i64>,
    pub(crate) host_ports: BTreeSet<(Protocol, u16)>,
}

impl TaskReservation {
    pub(crate) fn new(resources: &TaskResources, ports: &[PortConfig]) -> Self {
        Self {
            nano_cpus: resources.reserve_nano_cpus,
            memory_bytes: resources.reserve_memory_bytes,
            generic: resources.reserve_generic.clone(),
            host_ports: host_ports(ports).collect(),
        }
    }

    pub(crate) fn from_task(task: &Task) -> Self {
        Self::new(&task.spec.resources, &task.endpoint.ports)
    }

    /// Whether the task takes anything from its node.
    pub(crate) fn is_needed_by(task: &Task) -> bool {
        Self::from_task(task) != Self::default()
    }

    fn add_resources(&mut self, other: &Self) {
        self.nano_cpus = self.nano_cpus.saturating_add(other.nano_cpus);
        self.memory_bytes = self.memory_bytes.saturating_add(other.memory_bytes);
        for (kind, count) in &other.generic {
            let sum = self.generic.entry(kind.clone()).or_default();
            *sum = sum.saturating_add(*count);
        }
    }

    fn generic_count(&self, kind: &str) -> i64 {
        self.generic.get(kind).copied().unwrap_or(0)
    }
}

/// The load of every node, sorted by node id.
#[derive(Clone)]
pub(crate) struct NodeLoads(pub(crate) Vec<NodeLoad>);

impl NodeLoads {
    pub(crate) fn from_store(store: &Store) -> Self {
        Self(store.nodes().map(|node| NodeLoad::for_node(store, node)).collect())
    }

    /// Returns the loads as they are once the tasks that `is_gone` selects have ended.
    pub(crate) fn without(store: &Store, is_gone: impl Fn(&Task) -> bool) -> Self {
        Self(store.nodes().map(|node| NodeLoad::without(store, node, &is_gone)).collect())
    }

    pub(crate) fn index_of_node(&self, node: &str) -> Option<usize> {
        self.0.binary_search_by(|load| load.node.id.as_str().cmp(node)).ok()
    }

    /// Counts a service's active tasks on each node.
    pub(crate) fn service_task_counts(&self, store: &Store, service: &str) -> Vec<u32> {
        self.task_and_failure_counts(store, service, None, Timestamp::NEVER).0
    }

    /// Returns two counts for each node: the service's active tasks on it, and how often the service's tasks with
    /// `spec_version` have recently failed on it. A failure count below the threshold at which the scheduler avoids a
    /// node is returned as zero.
    pub(crate) fn task_and_failure_counts(
        &self,
        store: &Store,
        service: &str,
        spec_version: Option<u64>,
        now: Timestamp,
    ) -> (Vec<u32>, Vec<u32>) {
        let mut counts = vec![0; self.0.len()];
        let mut failures = vec![0; self.0.len()];
        let reads_history = !managers_support_task_failure_history(store);
        for task in store.tasks_of_service(service) {
            if task.status.state >= TaskState::Assigned
                && let Some(at) = self.index_of_node(task.node_id.as_str())
            {
                counts[at] += u32::from(task.is_active());
            }
            if Some(task.spec_version) == spec_version && (task.planned_state() <= TaskState::Complete || reads_history)
            {
                let nodes = recent_failures(task, now).filter_map(|(node, _)| self.index_of_node(node.as_str()));
                nodes.for_each(|at| failures[at] += 1);
            }
        }
        failures.iter_mut().filter(|count| **count < FAILURES_TO_AVOID).for_each(|count| *count = 0);
        (counts, failures)
    }
}

impl NodeLoad {
    pub(crate) fn for_node(store: &Store, node: &Arc<Node>) -> Self {
        Self::without(store, node, |_| false)
    }

    fn without(store: &Store, node: &Arc<Node>, is_gone: impl Fn(&Task) -> bool) -> Self {
        let description = &node.description;
        let mut load = Self {
            node: Arc::clone(node),
            active: 0,
            nano_cpus_left: description.nano_cpus,
            memory_bytes_left: description.memory_bytes,
            counted_left: description.generic_resources.clone(),
            named_left: description.named_resources.clone(),
            host_ports: BTreeSet::new(),
            is_touched: false,
            leaving: TaskReservation::default(),
            held: Vec::new(),
            is_kept: false,
        };
        store.tasks_of_node(node.id.as_str()).filter(|task| !is_gone(task)).for_each(|task| load.add_task(task));
        load
    }

    /// Adds a task to the load. Its reservations count until it has terminated, even while it is stopping.
    fn add_task(&mut self, task: &Task) {
        self.active += u32::from(task.is_active());
        if task.status.state.is_terminal() {
            return;
        }
        self.subtract_resources(task.spec.resources.reserve_nano_cpus, task.spec.resources.reserve_memory_bytes);
        for (kind, count) in &task.spec.resources.reserve_generic {
            match task.resources.get(kind) {
                Some(AssignedGenericResource::Named(names)) => {
                    let left = self.named_left.entry(kind.clone()).or_default();
                    left.retain(|name| !names.contains(name));
                }
                Some(AssignedGenericResource::Count(_)) | None => {
                    self.subtract_generic_resource(kind, *count);
                }
            }
        }
        self.host_ports.extend(host_ports(&task.endpoint.ports));
        if is_task_stopping(task) {
            self.leaving.add_resources(&TaskReservation::from_task(task));
        }
    }

    /// Gives back what a task of this node has reserved.
    pub(crate) fn release(&mut self, task: &Task) {
        let room = TaskReservation::from_task(task);
        self.subtract_resources(room.nano_cpus.saturating_neg(), room.memory_bytes.saturating_neg());
        for (kind, count) in &room.generic {
            match task.resources.get(kind) {
                Some(AssignedGenericResource::Named(names)) => {
                    self.named_left.entry(kind.clone()).or_default().extend(names.iter().cloned());
                }
                Some(AssignedGenericResource::Count(_)) | None => {
                    self.subtract_generic_resource(kind, count.saturating_neg());
                }
            }
        }
        self.host_ports.retain(|port| !room.host_ports.contains(port));
    }

    pub(crate) fn has_room(&self, wanted: &TaskReservation) -> bool {
        self.has_resources(wanted) && self.host_ports.is_disjoint(&wanted.host_ports)
    }

    /// Whether enough resources are free. A zero reservation fits even an overcommitted node.
    pub(crate) fn has_resources(&self, wanted: &TaskReservation) -> bool {
        (wanted.nano_cpus == 0 || wanted.nano_cpus <= self.nano_cpus_left)
            && (wanted.memory_bytes == 0 || wanted.memory_bytes <= self.memory_bytes_left)
            && wanted.generic.iter().all(|(kind, count)| *count == 0 || *count <= self.remaining_generic_resource(kind))
    }

    /// Whether a task can have `wanted`, and the others still get their held room.
    pub(crate) fn spares_held_room(&self, wanted: &TaskReservation) -> bool {
        let mut held = TaskReservation::default();
        for other in self.held.iter().filter(|other| !other.is_claimed) {
            held.add_resources(&other.room);
            held.host_ports.extend(&other.room.host_ports);
        }
        let fits = |need: i64, held: i64, left: i64, leaving: i64| {
            need == 0 || need.saturating_add(held) <= left.saturating_add(leaving)
        };
        let fits_generic = |(kind, count): (&String, &i64)| {
            let left = self.remaining_generic_resource(kind);
            fits(*count, held.generic_count(kind), left, self.leaving.generic_count(kind))
        };
        fits(wanted.nano_cpus, held.nano_cpus, self.nano_cpus_left, self.leaving.nano_cpus)
            && fits(wanted.memory_bytes, held.memory_bytes, self.memory_bytes_left, self.leaving.memory_bytes)
            && wanted.generic.iter().all(fits_generic)
            && held.host_ports.is_disjoint(&wanted.host_ports)
    }

    /// Subtracts CPU and memory from the node's free resources. Saturates, since nodes may report arbitrary values.
    pub(crate) fn subtract_resources(&mut self, nano_cpus: i64, memory_bytes: i64) {
        self.nano_cpus_left = self.nano_cpus_left.saturating_sub(nano_cpus);
        self.memory_bytes_left = self.memory_bytes_left.saturating_sub(memory_bytes);
    }

    fn subtract_generic_resource(&mut self, kind: &str, count: i64) {
        let left = self.counted_left.entry(kind.to_owned()).or_default();
        *left = left.saturating_sub(count);
    }

    /// Returns the free amount of a generic resource.
    pub(crate) fn remaining_generic_resource(&self, kind: &str) -> i64 {
        match self.named_left.get(kind) {
            Some(names) => i64::try_from(names.len()).unwrap_or(i64::MAX),
            None => self.counted_left.get(kind).copied().unwrap_or(0),
        }
    }

    /// Reserves resources on this node for a task that fits it, and returns the generic resources that the task gets.
    /// Named generic resources, such as individual GPUs, are handed out in order.
    pub(crate) fn reserve_resources(
        &mut self,
        reservation: &TaskReservation,
    ) -> BTreeMap<String, AssignedGenericResource> {
        self.active += 1;
        self.subtract_resources(reservation.nano_cpus, reservation.memory_bytes);
        self.host_ports.extend(&reservation.host_ports);
        let take = |(kind, count): (&String, &i64)| {
            let given = match self.named_left.get_mut(kind) {
                Some(left) => {
                    let names: BTreeSet<String> =
                        left.iter().take(usize::try_from(*count).unwrap_or(0)).cloned().collect();
                    left.retain(|name| !names.contains(name));
                    AssignedGenericResource::Named(names)
                }
                None => {
                    self.subtract_generic_resource(kind, *count);
                    AssignedGenericResource::Count(*count)
                }
            };
            (kind.clone(), given)
        };
        reservation.generic.iter().map(take).collect()
    }

    /// Returns the node's value for the label of a spread placement preference. A missing label counts as empty.
    pub(crate) fn spread_label_value(&self, key: &str) -> &str {
        let lower = key.to_ascii_lowercase();
        let (labels, prefix) = if lower.starts_with("engine.labels.") {
            (&self.node.description.engine_labels, "engine.labels.".len())
        } else if lower.starts_with("node.labels.") {
            (&self.node.spec.labels, "node.labels.".len())
        } else {
            return "";
        };
        labels.get(&key[prefix..]).map_or("", String::as_str)
    }
}

/// Ports that a task binds on its own node.
fn host_ports(ports: &[PortConfig]) -> impl Iterator<Item = (Protocol, u16)> + '_ {
    let bound = ports.iter().filter(|port| port.publish_mode == PublishMode::Host && port.published_port != 0);
    bound.map(|port| (port.protocol, port.published_port))
}
