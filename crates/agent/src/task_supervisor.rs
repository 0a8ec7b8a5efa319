//! Keeps the set of tasks assigned to this node, and runs one loop per task. Starts loops for new assignments and
//! removes tasks that are no longer assigned.

use crate::node_assignments::{AssignmentError, NodeAssignments};
use crate::stopping_tasks::StoppingTask;
use crate::task_loop::{DesiredTask, TaskLoop, TaskLoopSharedResources};
use crate::task_state_machine::task_status_to_report;
use skep_model::id::TaskId;
use skep_model::task::{Task, TaskState, TaskStatus};
use skep_model::volume_mounts::SlotVolumeMounts;
use skep_model::{Error, Result};
use skep_proto::dispatcher::AssignmentsMessage;
use skep_proto::dispatcher::assignments_message::Kind;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// How long the task loops get to finish their current action at shutdown.
const LOOP_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// Handle to the loop of one task on this node.
struct TaskLoopHandle {
    wanted: watch::Sender<DesiredTask>,
    status: watch::Receiver<TaskStatus>,
    handle: JoinHandle<()>,
    /// The volumes that the task writes to; see [`SlotVolumeMounts::writable_volume_names`].
    written: BTreeSet<String>,
}

/// Runs one loop per assigned task. Dropping it aborts the loops and leaves the containers as they are.
pub(crate) struct TaskSupervisor {
    shared: Arc<TaskLoopSharedResources>,
    assigned: NodeAssignments,
    running: BTreeMap<TaskId, TaskLoopHandle>,
}

impl TaskSupervisor {
    /// Resumes the tasks recorded on this node. Their containers are watched and their statuses queued, with or without
    /// a manager.
    pub(crate) fn resume_recorded_tasks(shared: Arc<TaskLoopSharedResources>) -> Result<Self> {
        let mut worker = Self { shared, assigned: NodeAssignments::default(), running: BTreeMap::new() };
        for task in worker.shared.db.load_tasks()? {
            let wanted = DesiredTask::from_task(&task);
            worker.spawn_task_loop(task, wanted);
        }
        Ok(worker)
    }

    /// Applies an assignments message from the leader.
    ///
    /// # Errors
    /// The message does not fit the assignments that this node has. The agent then opens a new session, in which the
    /// leader sends all assignments again.
    pub(crate) async fn apply_assignments(&mut self, message: &AssignmentsMessage) -> Result<(), AssignmentError> {
        let first = !self.assigned.has_received_all_assignments();
        self.assigned.apply_message(message)?;
        // Networks and files first, since the tasks wait for them.
        if let Some(network) = &self.assigned.network {
            self.shared.network.set_desired_state(network.clone());
        }
        self.shared.executor.set_proxy_table(&self.assigned.proxy);
        self.shared.host_shutdown.set_listed_in_dns(self.assigned.proxy.is_listed_in_dns);
        self.shared.network.record_assigned_generation(self.assigned.generation());
        self.shared.contents.set_required_secrets_and_configs(&self.assigned.named);
        let dependencies = self.assigned.dependencies.clone();
        *self.shared.dependencies.write().unwrap_or_else(PoisonError::into_inner) = dependencies;
        self.reconcile_task_loops();
        if message.kind == Kind::Complete as i32 {
            self.resend_lost_statuses();
        }
        // Do this before any task starts, because unknown containers may write to its volumes.
        if first {
            self.remove_unknown_containers().await;
        }
        self.shared.has_assignments.send_replace(true);
        Ok(())
    }

    /// Removes all tasks of this node when it leaves the swarm.
    pub(crate) async fn remove_all_tasks(&mut self) -> Result<()> {
        self.stop_task_loops().await;
        let mut failures = Vec::new();
        for id in self.shared.executor.tasks_with_containers().await? {
            if let Err(error) = self.shared.executor.remove(&id).await {
                failures.push(format!("task {id}: {error}"));
            }
        }
        if failures.is_empty() { Ok(()) } else { Err(Error::internal(failures.join("; "))) }
    }

    /// Stops the task loops and leaves the containers as they are. Actions in progress get a limited time to finish.
    pub(crate) async fn stop_task_loops(&mut self) {
        let until = tokio::time::Instant::now() + LOOP_SHUTDOWN_TIMEOUT;
        let loops = std::mem::take(&mut self.running).into_values();
        // Dropping a loop's sender makes it exit at its next wait.
        let mut handles: Vec<JoinHandle<()>> = loops.map(|running| running.handle).collect();
        for handle in &mut handles {
            if tokio::time::timeout_at(until, &mut *handle).await.is_err() {
                handle.abort();
                // The only possible error is the cancellation itself.
                let _ = handle.await;
            }
        }
    }

    /// Spawns and updates task loops to match the assigned set.
    fn reconcile_task_loops(&mut self) {
        let shared = self.shared.clone();
        let mut stopping = shared.stopping.lock();
        stopping.clear();
        self.running.retain(|_, running| !running.handle.is_finished());
        let new: Vec<Arc<Task>> =
            self.assigned.tasks.values().filter(|task| !self.running.contains_key(&task.id)).cloned().collect();
        for task in new {
            let wanted = DesiredTask::from_task(&task);
            self.spawn_task_loop(Task::clone(&task), wanted);
        }
        for (id, running) in &self.running {
            let wanted = self
                .assigned
                .tasks
                .get(id.as_str())
                .map_or_else(DesiredTask::unassigned, |task| DesiredTask::from_task(task));
            if wanted.desired > TaskState::Complete && !running.written.is_empty() {
                stopping.push(StoppingTask { written: running.written.clone(), status: running.status.clone() });
            }
            running.wanted.send_if_modified(|now| {
                let changed = *now != wanted;
                *now = wanted;
                changed
            });
        }
    }

    fn spawn_task_loop(&mut self, task: Task, wanted: DesiredTask) {
        let id = task.id.clone();
        let written = SlotVolumeMounts::for_task(&task).writable_volume_names();
        let (wanted, wanted_receiver) = watch::channel(wanted);
        let (status_sender, status) = watch::channel(task.status.clone());
        let task_loop = TaskLoop::new(self.shared.clone(), task, wanted_receiver, status_sender);
        let handle = tokio::spawn(task_loop.run());
        self.running.insert(id, TaskLoopHandle { wanted, status, handle, written });
    }

    /// Resends the task statuses that the manager has not received, because they were lost when a session ended.
    fn resend_lost_statuses(&self) {
        for (id, running) in &self.running {
            let status = task_status_to_report(&running.status.borrow());
            let known = self.assigned.tasks.get(id.as_str()).map(|task| task.status.state);
            if known.is_some_and(|known| status.state > known && known <= TaskState::Running) {
                self.shared.reporter.push(id, &status);
            }
        }
    }

    /// Removes the containers of unknown tasks, left over from a previous swarm or from tasks removed while this node
    /// was offline.
    async fn remove_unknown_containers(&self) {
        let tasks = match self.shared.executor.tasks_with_containers().await {
            Ok(tasks) => tasks,
            Err(error) => {
                tracing::warn!(%error, "cannot list the containers of tasks");
                return;
            }
        };
        for id in tasks.iter().filter(|id| !self.running.contains_key(*id)) {
            tracing::info!(task = %id, "removing the container of an unknown task");
            if let Err(error) = self.shared.executor.remove(id).await {
                tracing::warn!(task = %id, %error, "cannot remove the container of an unknown task");
            }
        }
    }
}

impl Drop for TaskSupervisor {
    fn drop(&mut self) {
        for running in self.running.values() {
            running.handle.abort();
        }
    }
}

#[cfg(test)]
#[path = "task_supervisor_tests.rs"]
mod tests;
