//! A store with a simulated leader, for tests. Commands are applied immediately and time is advanced manually.

use crate::id_source::IdSource;
use crate::plan::{ReconcilePlan, run_planners};
use crate::store::{ApplyOutcome, CommandRejection, Store};
use crate::store_command::{Command, Write};
use crate::{edit, node_assignments};
use skep_model::id::{NodeId, ServiceId};
use skep_model::node::{AttachmentRequest, Availability, Node, NodeDescription, NodeState, Platform, Role};
use skep_model::service::{ServiceMode, ServiceSpec};
use skep_model::task::{Task, TaskContainerStatus, TaskState, TaskStatus};
use skep_model::{Result, Timestamp};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// A deterministic id source whose ids are scattered like random ones.
#[derive(Default)]
pub(crate) struct SeededIdSource(u64);

impl IdSource for SeededIdSource {
    fn next_u128(&mut self) -> u128 {
        self.0 += 1;
        u128::from(self.0).wrapping_mul(0x9E37_79B9_7F4A_7C15_F39C_C060_5CED_C835)
    }
}

pub(crate) struct TestCluster {
    pub(crate) store: Store,
    pub(crate) now: Timestamp,
    pub(crate) ids: SeededIdSource,
    commands: u64,
}

impl TestCluster {
    /// A swarm of ready nodes `n1`, `n2`, ...; the first is its manager.
    pub(crate) fn with_nodes(count: usize) -> Self {
        let mut world = Self {
            store: Store::default(),
            now: Timestamp(1_800_000_000_000_000_000),
            ids: SeededIdSource::default(),
            commands: 0,
        };
        let facts = edit::SwarmInitParams { cluster: Default::default(), node: test_node("n1", Role::Manager) };
        let writes = edit::bootstrap_swarm(facts, world.now, &mut world.ids);
        world.apply_writes(writes).unwrap();
        for number in 2..=count {
            let writes = edit::add_joining_node(&world.store, test_node(&format!("n{number}"), Role::Worker)).unwrap();
            world.apply_writes(writes).unwrap();
        }
        for number in 1..=count {
            world.mark_node_ready(&format!("n{number}"));
        }
        world.plan_until_idle();
        world
    }

    /// Like [`Self::with_nodes`], with nodes that report the current version.
    pub(crate) fn with_current_version_nodes(count: usize) -> Self {
        let mut world = Self::with_nodes(count);
        for number in 1..=count {
            world.change_node_description(&format!("n{number}"), |node| {
                node.engine_version = env!("CARGO_PKG_VERSION").into()
            });
        }
        world
    }

    pub(crate) fn change_node_description(&mut self, node: &str, change: impl FnOnce(&mut NodeDescription)) {
        let mut description = self.store.node(node).unwrap().description.clone();
        change(&mut description);
        let writes =
            edit::mark_node_ready(&self.store, &NodeId::from(node), description, "192.0.2.1", "192.0.2.1").unwrap();
        self.apply_writes(writes).unwrap();
    }

    pub(crate) fn apply_writes(&mut self, writes: Vec<Write>) -> std::result::Result<ApplyOutcome, CommandRejection> {
        self.commands += 1;
        let command = Command {
            id: self.commands.to_string(),
            at: self.now,
            writes,
            independent: false,
            unknown: Default::default(),
        };
        self.store.apply(self.store.applied_index() + 1, &command)
    }

    pub(crate) fn mark_node_ready(&mut self, node: &str) {
        let description = NodeDescription {
            hostname: node.into(),
            platform: Platform { architecture: "x86_64".into(), os: "linux".into(), unknown: Default::default() },
            nano_cpus: 2_000_000_000,
            memory_bytes: 4 << 30,
            ..NodeDescription::default()
        };
        let writes =
            edit::mark_node_ready(&self.store, &NodeId::from(node), description, "192.0.2.1", "192.0.2.1").unwrap();
        self.apply_writes(writes).unwrap();
    }

    pub(crate) fn set_node_state(&mut self, node: &str, state: NodeState) {
        let writes = edit::set_node_state(&self.store, &NodeId::from(node), state, "").unwrap();
        self.apply_writes(writes).unwrap();
    }

    pub(crate) fn set_availability(&mut self, node: &str, availability: Availability) {
        self.edit_node_spec(node, |spec| spec.availability = availability);
    }

    pub(crate) fn edit_node_spec(&mut self, node: &str, change: impl FnOnce(&mut skep_model::node::NodeSpec)) {
        let present = self.store.node(node).unwrap().clone();
        let mut spec = present.spec.clone();
        change(&mut spec);
        let writes = edit::update_node(&self.store, &present.id, present.meta.version, spec).unwrap();
        self.apply_writes(writes).unwrap();
    }

    pub(crate) fn create_service(&mut self, spec: ServiceSpec) -> ServiceId {
        self.try_create_service(spec).unwrap()
    }

    pub(crate) fn try_create_service(&mut self, spec: ServiceSpec) -> Result<ServiceId> {
        let (id, writes) = edit::create_service(&self.store, spec, self.now, &mut self.ids)?;
        self.apply_writes(writes).unwrap();
        Ok(id)
    }

    pub(crate) fn update_service(&mut self, id: &ServiceId, change: impl FnOnce(&mut ServiceSpec)) {
        let present = self.store.service(id.as_str()).unwrap().clone();
        let mut spec = present.spec.clone();
        change(&mut spec);
        let writes = edit::update_service(&self.store, id, present.meta.version, spec, false, self.now).unwrap();
        self.apply_writes(writes).unwrap();
    }

    pub(crate) fn remove_service(&mut self, id: &ServiceId) {
        let writes = edit::remove_service(&self.store, id, self.now).unwrap();
        self.apply_writes(writes).unwrap();
    }

    /// Attaches `count` standalone containers on a node to a network.
    pub(crate) fn request_attachments(&mut self, node: &str, network: &str, count: usize) {
        let request = |number| {
            let name = format!("{node}-{number}");
            (
                name.as_str().into(),
                AttachmentRequest { network: network.into(), names: vec![name], ..Default::default() },
            )
        };
        let requests = (0..count).map(request).collect();
        let (attached, writes) = crate::edit::replace_node_attachments(&self.store, &node.into(), &requests).unwrap();
        assert!(attached.refused.is_empty(), "{attached:?}");
        self.apply_writes(writes).unwrap();
    }

    pub(crate) fn plan_once(&mut self) -> ReconcilePlan {
        let plan = run_planners(&self.store, &BTreeSet::new(), self.now, &mut self.ids);
        if !plan.writes.is_empty() {
            self.commands += 1;
            let writes = plan.writes.clone();
            let command = Command {
                id: self.commands.to_string(),
                at: self.now,
                writes,
                independent: true,
                unknown: Default::default(),
            };
            let applied = self.store.apply(self.store.applied_index() + 1, &command).unwrap();
            assert_eq!(applied.dropped, [], "a plan's writes must be acceptable");
        }
        plan
    }

    /// Plans until nothing is left to do; returns the last, empty plan.
    pub(crate) fn plan_until_idle(&mut self) -> ReconcilePlan {
        for _ in 0..5 {
            let plan = self.plan_once();
            if plan.writes.is_empty() {
                return plan;
            }
        }
        panic!("planning does not reach a fixed point");
    }

    pub(crate) fn advance_clock(&mut self, seconds: u64) {
        self.now = self.now.saturating_add(Duration::from_secs(seconds));
    }

    pub(crate) fn report_task_state(&mut self, task: &Task, state: TaskState) {
        let container = TaskContainerStatus {
            awaits_ports: false,
            container_id: format!("c-{}", task.id).as_str().into(),
            hostname: format!("host-{}", task.slot),
            pid: 1,
            ipv6: true,
            exit_code: 0,
            unknown: Default::default(),
        };
        let status = TaskStatus { state, timestamp: self.now, container: Some(container), ..TaskStatus::default() };
        let writes = edit::record_task_statuses(&self.store, &task.node_id, &[(task.id.0.clone(), status)]).unwrap();
        self.apply_writes(writes).unwrap();
    }

    /// Runs the nodes and the planners until both are idle.
    pub(crate) fn run_until_idle(&mut self) {
        for _ in 0..100 {
            self.plan_until_idle();
            let steps = self.next_task_states();
            if steps.is_empty() {
                return;
            }
            for (task, state) in steps {
                self.report_task_state(&task, state);
            }
        }
        panic!("nodes and leader never rest");
    }

    /// Lists the next state of each task on a ready node, if nothing fails.
    pub(crate) fn next_task_states(&self) -> Vec<(Arc<Task>, TaskState)> {
        let ready = self.store.nodes().filter(|node| node.status.state == NodeState::Ready);
        let assigned =
            ready.flat_map(|node| node_assignments::derive_assignments(&self.store, &node.id).tasks.into_values());
        assigned.filter_map(|task| next_task_state(&task).map(|state| (task, state))).collect()
    }

    /// Returns a service's running tasks that are not meant to stop.
    pub(crate) fn running_tasks(&self, service: &ServiceId) -> Vec<Arc<Task>> {
        let tasks = self.store.tasks_of_service(service.as_str());
        let mut tasks: Vec<_> =
            tasks.filter(|t| t.status.state == TaskState::Running && t.is_active()).cloned().collect();
        tasks.sort_by_key(|task| (task.slot, task.node_id.clone()));
        tasks
    }

    pub(crate) fn service_tasks(&self, service: &ServiceId) -> Vec<Arc<Task>> {
        let mut tasks: Vec<_> = self.store.tasks_of_service(service.as_str()).cloned().collect();
        tasks.sort_by_key(|task| (task.slot, task.created_index, task.id.clone()));
        tasks
    }
}

fn next_task_state(task: &Task) -> Option<TaskState> {
    let state = task.status.state;
    if state.is_terminal() {
        return None;
    }
    if task.desired_state > TaskState::Complete {
        return Some(TaskState::Shutdown);
    }
    if state < TaskState::Ready {
        return Some(TaskState::Ready);
    }
    (task.desired_state >= TaskState::Running && state < TaskState::Running).then_some(TaskState::Running)
}

fn test_node(id: &str, role: Role) -> Node {
    let mut node = Node { id: id.into(), role, ..Node::default() };
    node.spec.role = role;
    node
}

pub(crate) fn replicated_spec(name: &str, replicas: u64) -> ServiceSpec {
    let mut spec =
        ServiceSpec { name: name.into(), mode: ServiceMode::Replicated { replicas }, ..ServiceSpec::default() };
    spec.task.container.image = "busybox".into();
    spec
}
