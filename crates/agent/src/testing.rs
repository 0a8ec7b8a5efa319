//! Fakes of the host and the manager for this crate's tests.

use crate::executor::{ContainerWaitOutcome, Executor};
use crate::network_reconciler::NetworkReconciler;
use crate::status_queue::StatusQueue;
use crate::task_db::TaskDb;
use crate::task_loop::TaskLoopSharedResources;
use crate::task_state_machine::StartedContainer;
use async_trait::async_trait;
use skep_model::container::InjectedFile;
use skep_model::id::{AttachmentId, TaskId};
use skep_model::network_state::{ClusterNetState, DesiredNetwork, NetworkKind};
use skep_model::task::{Task, TaskContainerStatus, TaskState};
use skep_model::{Error, Result};
use skep_proto::codec;
use skep_proto::dispatcher::assignment_change::{Action, Item};
use skep_proto::dispatcher::assignments_message::Kind;
use skep_proto::dispatcher::{AssignmentChange, AssignmentsMessage};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

#[derive(Debug, Clone, Default)]
struct FakeContainer {
    started: bool,
    exit_code: Option<i32>,
    healthy: bool,
    unhealthy: bool,
}

#[derive(Debug, Default)]
struct FakeHostState {
    containers: BTreeMap<TaskId, FakeContainer>,
    log: Vec<String>,
    prepare_error: Option<Error>,
    pull_hangs: bool,
    has_health_check: bool,
    network_failures: u32,
    network_generations: Vec<u64>,
}

/// An executor whose containers are entries of a map.
#[derive(Debug, Default)]
pub(crate) struct FakeExecutor {
    machine: Mutex<FakeHostState>,
    changed: watch::Sender<u64>,
    /// The arguments of all `set_managers_unreachable` calls so far.
    pub(crate) silences: watch::Sender<Vec<bool>>,
    /// Whether `wait_for_attachment_dns_entry` blocks.
    pub(crate) lacks_dns_entries: watch::Sender<bool>,
}

impl FakeExecutor {
    pub(crate) fn recorded_calls(&self) -> Vec<String> {
        self.lock().log.clone()
    }

    pub(crate) fn exit_container(&self, task: &str, exit_code: i32) {
        self.lock().containers.get_mut(task).unwrap().exit_code = Some(exit_code);
        self.notify_watchers();
    }

    pub(crate) fn mark_healthy(&self, task: &str) {
        self.lock().containers.get_mut(task).unwrap().healthy = true;
        self.notify_watchers();
    }

    pub(crate) fn mark_unhealthy(&self, task: &str) {
        self.lock().containers.get_mut(task).unwrap().unhealthy = true;
        self.notify_watchers();
    }

    pub(crate) fn enable_health_check(&self) {
        self.lock().has_health_check = true;
    }

    pub(crate) fn set_prepare_error(&self, error: Option<Error>) {
        self.lock().prepare_error = error;
    }

    pub(crate) fn make_pulls_hang(&self) {
        self.lock().pull_hangs = true;
    }

    pub(crate) fn add_container(&self, task: &str) {
        self.lock().containers.insert(task.into(), FakeContainer::default());
    }

    pub(crate) fn fail_next_network_updates(&self, times: u32) {
        self.lock().network_failures = times;
    }

    pub(crate) fn applied_network_generations(&self) -> Vec<u64> {
        self.lock().network_generations.clone()
    }

    fn lock(&self) -> MutexGuard<'_, FakeHostState> {
        self.machine.lock().unwrap()
    }

    fn notify_watchers(&self) {
        self.changed.send_modify(|count| *count += 1);
    }
}

fn container_status(task: &TaskId, exit_code: i32) -> TaskContainerStatus {
    TaskContainerStatus {
        container_id: format!("container-{task}").into(),
        exit_code,
        ..TaskContainerStatus::default()
    }
}

#[async_trait]
impl Executor for FakeExecutor {
    async fn prepare(&self, task: &Task, _: Vec<InjectedFile>, cancel: &CancellationToken) -> Result<()> {
        self.lock().log.push(format!("prepare {}", task.id));
        if self.lock().pull_hangs {
            cancel.cancelled().await;
            return Err(Error::unavailable("given up"));
        }
        let mut machine = self.lock();
        if let Some(error) = machine.prepare_error.clone() {
            return Err(error);
        }
        machine.containers.entry(task.id.clone()).or_default();
        Ok(())
    }

    async fn start(&self, task: &Task, _: Vec<InjectedFile>) -> Result<StartedContainer> {
        let mut machine = self.lock();
        let checked = machine.has_health_check;
        let container = machine.containers.entry(task.id.clone()).or_default();
        let healthy = !checked || container.healthy;
        if !std::mem::replace(&mut container.started, true) {
            machine.log.push(format!("start {}", task.id));
        }
        Ok(StartedContainer { container: container_status(&task.id, 0), ports: Vec::new(), healthy })
    }

    async fn watch(&self, task: &Task) -> Result<ContainerWaitOutcome> {
        let mut changed = self.changed.subscribe();
        loop {
            {
                let machine = self.lock();
                let container =
                    machine.containers.get(&task.id).ok_or_else(|| Error::not_found("No such container"))?;
                if let Some(exit_code) = container.exit_code {
                    let container = container_status(&task.id, exit_code);
                    return Ok(ContainerWaitOutcome::Exited { container, cause: String::new() });
                }
                if container.unhealthy {
                    return Ok(ContainerWaitOutcome::Unhealthy(None));
                }
                if task.status.state < TaskState::Running && container.healthy {
                    return Ok(ContainerWaitOutcome::Healthy);
                }
            }
            changed.changed().await.unwrap();
        }
    }

    async fn finish_requests(&self, _task: &Task) {}

    async fn stop(&self, task: &Task) -> Result<Option<TaskContainerStatus>> {
        let mut machine = self.lock();
        machine.log.push(format!("stop {}", task.id));
        let container = machine.containers.get_mut(&task.id);
        Ok(container.map(|container| {
            container.exit_code = Some(143);
            container_status(&task.id, 143)
        }))
    }

    async fn remove(&self, task: &TaskId) -> Result<()> {
        let mut machine = self.lock();
        machine.log.push(format!("remove {task}"));
        machine.containers.remove(task);
        Ok(())
    }

    async fn wait_for_attachment_dns_entry(&self, _: &AttachmentId) {
        self.lacks_dns_entries.subscribe().wait_for(|lacks| !lacks).await.unwrap();
    }

    async fn tasks_with_containers(&self) -> Result<BTreeSet<TaskId>> {
        Ok(self.lock().containers.keys().cloned().collect())
    }

    async fn apply_network_state(&self, state: &ClusterNetState) -> Result<()> {
        let mut machine = self.lock();
        if machine.network_failures > 0 {
            machine.network_failures -= 1;
            return Err(Error::unavailable("netd is away"));
        }
        machine.network_generations.push(state.generation);
        Ok(())
    }

    async fn clear_network_state(&self) -> Result<()> {
        self.lock().log.push("clear network".into());
        Ok(())
    }

    async fn set_managers_unreachable(&self, managers_are_silent: bool) -> Result<()> {
        self.silences.send_modify(|silences| silences.push(managers_are_silent));
        Ok(())
    }
}

/// Builds the task loops' shared state on a fake executor. The network reconciler is not started.
pub(crate) fn fake_task_loop_resources(directory: &Path, executor: Arc<FakeExecutor>) -> Arc<TaskLoopSharedResources> {
    Arc::new(TaskLoopSharedResources {
        stopping: Default::default(),
        executor,
        db: TaskDb::open(directory).unwrap(),
        reporter: Arc::new(StatusQueue::default()),
        network: Arc::new(NetworkReconciler::new()),
        dependencies: std::sync::RwLock::default(),
        contents: Default::default(),
        has_assignments: watch::Sender::new(false),
        troubles: Default::default(),
        host_shutdown: Default::default(),
    })
}

/// A fresh task as a manager assigns it.
pub(crate) fn new_assigned_task(id: &str, desired_state: TaskState) -> Task {
    let mut task = Task { id: id.into(), service_name: "web".into(), slot: 1, desired_state, ..Task::default() };
    task.status.state = TaskState::Assigned;
    task
}

pub(crate) fn assignments_message(
    kind: Kind,
    applies_to: u64,
    results_in: u64,
    changes: Vec<AssignmentChange>,
) -> AssignmentsMessage {
    AssignmentsMessage { kind: kind as i32, applies_to, results_in, changes }
}

pub(crate) fn assignment_updating_task(task: &Task) -> AssignmentChange {
    AssignmentChange { action: Action::Update as i32, item: Some(Item::Task(codec::encode(task))) }
}

pub(crate) fn assignment_removing_task(task: &Task) -> AssignmentChange {
    AssignmentChange { action: Action::Remove as i32, item: Some(Item::Task(codec::encode(task))) }
}

/// A network of the swarm as a manager sends it.
pub(crate) fn overlay_network(id: &str) -> DesiredNetwork {
    DesiredNetwork {
        id: id.into(),
        name: id.to_owned(),
        kind: NetworkKind::Overlay { vni: 4097, vxlan_port: 4789 },
        subnets: Vec::new(),
        internal: false,
        mtu: 0,
        dns: true,
        encrypted: false,
        exits: Vec::new(),
    }
}
