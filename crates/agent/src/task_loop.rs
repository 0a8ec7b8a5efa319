//! The per-task loop: asks [`crate::task_state_machine`] for the next action, performs it and records the outcome.

use crate::executor::{ContainerWaitOutcome, Executor};
use crate::failure_reasons::unhealthy_reason;
use crate::host_shutdown::{DRAIN_TIMEOUT, HostShutdownHandle, ShutdownPhaseTokens};
use crate::network_reconciler::{NetworkReconciler, is_load_balanced};
use crate::secret_config_cache::SecretConfigFetcher;
use crate::secret_config_files::TaskSecretsAndConfigs;
use crate::start_limit::StartTurn;
use crate::status_queue::StatusQueue;
use crate::stopping_tasks::StoppingTasks;
use crate::task_db::TaskDb;
use crate::task_readiness::drain_timeout;
use crate::task_state_machine::{
    ActionOutcome, TaskAction, TaskStateMachineInput, next_transition, task_status_to_report,
};
use crate::task_variables::TaskVariables;
use futures_util::FutureExt;
use skep_model::container::HealthProbe;
use skep_model::task::{Task, TaskState, TaskStatus};
use skep_model::{Error, ErrorKind, Result};
use skep_os::now;
use skep_recurring::LogLimiter;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tracing::Instrument;

/// State shared by all task loops of a node.
pub(crate) struct TaskLoopSharedResources {
    pub(crate) executor: Arc<dyn Executor>,
    pub(crate) db: TaskDb,
    pub(crate) reporter: Arc<StatusQueue>,
    pub(crate) network: Arc<NetworkReconciler>,
    pub(crate) dependencies: RwLock<TaskSecretsAndConfigs>,
    pub(crate) contents: SecretConfigFetcher,
    /// Whether assignments have been received from a manager since startup. Until then no task is prepared or started,
    /// since the managers might have replaced it on another node in the meantime.
    pub(crate) has_assignments: watch::Sender<bool>,
    /// Rate-limits the logging of task database errors. All tasks share one limiter, because with a full disk every
    /// state change of every task would log an error.
    pub(crate) troubles: LogLimiter,
    pub(crate) host_shutdown: HostShutdownHandle,
    pub(crate) stopping: StoppingTasks,
}

/// The part of a task's assignment that the managers can still change, such as its desired state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DesiredTask {
    pub(crate) desired: TaskState,
    /// Whether the managers know that the task is about to stop and must get no new connections.
    pub(crate) draining: bool,
    /// Whether the task is still assigned. If not, its container and record are removed.
    pub(crate) assigned: bool,
}

impl DesiredTask {
    pub(crate) fn from_task(task: &Task) -> Self {
        Self { desired: task.desired_state, draining: task.status.draining, assigned: true }
    }

    /// The desired state for a task that is no longer assigned.
    pub(crate) fn unassigned() -> Self {
        Self { desired: TaskState::Remove, draining: false, assigned: false }
    }
}

pub(crate) struct TaskLoop {
    shared: Arc<TaskLoopSharedResources>,
    task: Task,
    wanted: watch::Receiver<DesiredTask>,
    status: watch::Sender<TaskStatus>,
    failures: u32,
    removed: bool,
}

impl TaskLoop {
    /// Creates the loop. `task.status` comes from this node's own record if there is one, otherwise from the manager.
    pub(crate) fn new(
        shared: Arc<TaskLoopSharedResources>,
        task: Task,
        wanted: watch::Receiver<DesiredTask>,
        status: watch::Sender<TaskStatus>,
    ) -> Self {
        Self { shared, task, wanted, status, failures: 0, removed: false }
    }

    /// Manages the task's container until the task is no longer assigned to this node and has been removed, or until
    /// the task supervisor is dropped.
    pub(crate) fn run(self) -> impl Future<Output = ()> {
        // Registered before the loop is first polled, so that a shutdown cannot miss it.
        let phases = self.shared.host_shutdown.register_task_loop();
        let span = tracing::debug_span!(
            parent: None,
            "task",
            id = %self.task.id,
            service = self.task.service_name,
            slot = self.task.api_slot_number(),
        );
        self.run_state_machine(phases).instrument(span)
    }

    async fn run_state_machine(mut self, phases: ShutdownPhaseTokens) {
        let host_shutdown = self.shared.host_shutdown.shutdown_requested_token();
        let mut outcome = None;
        loop {
            let wanted = self.wanted.borrow_and_update().clone();
            let next = next_transition(&TaskStateMachineInput {
                status: &self.task.status,
                desired: wanted.desired,
                failures: self.failures,
                removed: self.removed,
                now: now(),
                outcome: outcome.clone(),
            });
            self.failures = match outcome {
                Some(ActionOutcome::Failed { .. }) => self.failures.saturating_add(1),
                Some(_) => 0,
                None => self.failures,
            };
            self.record_and_report_status(next.status).await;
            if next.action == TaskAction::Hold && self.removed && !wanted.assigned {
                return self.remove_task_record().await;
            }
            if host_shutdown.is_cancelled() {
                return Box::pin(self.stop_for_host_shutdown(phases)).await;
            }
            // Do not interrupt a stop in progress: restarting it would send the signal twice.
            let is_stop = matches!(next.action, TaskAction::Stop | TaskAction::StopUnhealthy);
            if next.action != TaskAction::Again {
                tracing::debug!(action = ?next.action, desired = wanted.desired.as_str(), "action started");
            }
            let started = Instant::now();
            let performed = tokio::select! {
                performed = self.perform_action(next.action) => performed,
                () = host_shutdown.cancelled(), if !is_stop => Some(None),
            };
            let Some(performed) = performed else { return };
            if let Some(outcome) = &performed {
                tracing::debug!(action = ?next.action, %outcome, duration = ?started.elapsed(), "action finished");
            }
            self.removed |= performed == Some(ActionOutcome::Removed);
            outcome = performed;
        }
    }

    /// Removes a running task from the load balancers and stops it, because the host is shutting down. The task is
    /// reported as SHUTDOWN whatever its exit code, so that the managers replace it as if its node were down. A task
    /// that has not started is left unchanged for the next boot.
    async fn stop_for_host_shutdown(mut self, ShutdownPhaseTokens { draining, stopping }: ShutdownPhaseTokens) {
        if matches!(self.task.status.state, TaskState::Starting | TaskState::Running) {
            let outcome = self.drain_and_stop(draining).await;
            self.shared.host_shutdown.record_stopped_task(&self.task);
            let next = next_transition(&TaskStateMachineInput {
                status: &self.task.status,
                desired: TaskState::Shutdown,
                failures: 0,
                removed: false,
                now: now(),
                outcome: Some(outcome),
            });
            self.record_and_report_status(next.status).await;
        } else {
            drop(draining);
        }
        drop(stopping);
        // The worker would start another loop for the task if this one ended.
        while self.wait_for_desired_state_change().await.is_some() {}
    }

    async fn drain_and_stop(&mut self, draining: TaskTrackerToken) -> ActionOutcome {
        let seen = self.shared.executor.watch(&self.task).now_or_never();
        if let Some(Ok(ContainerWaitOutcome::Exited { container, cause })) = seen {
            // The container had already exited, and a completed job must not run again.
            return ActionOutcome::Exited { container, cause };
        }
        self.record_and_report_status(TaskStatus { draining: true, ..self.task.status.clone() }).await;
        // After the timeout the task is stopped all the same, and `HostShutdownHandle::drain_tasks` logs that.
        let _elapsed = tokio::time::timeout(DRAIN_TIMEOUT, self.drain_from_balancers()).await;
        drop(draining);
        self.stop_container().await.map_or_else(error_to_action_outcome, ActionOutcome::Stopped)
    }

    /// Writes a task's new status to this node's task database, and then queues it for the manager.
    async fn record_and_report_status(&mut self, status: TaskStatus) {
        if status == self.task.status {
            return;
        }
        let err = status.error_for_log();
        tracing::debug!(task = %self.task.id, state = status.state.as_str(), err, "task status changed");
        if status.state != self.task.status.state {
            self.failures = 0;
        }
        self.task.status = status;
        // If this write fails, the state can be recovered from the container after a restart.
        self.log_db_write_result(self.shared.db.put_task(&self.task).await);
        self.status.send_replace(self.task.status.clone());
        self.shared.reporter.push(&self.task.id, &task_status_to_report(&self.task.status));
    }

    async fn remove_task_record(&self) {
        tracing::debug!("the task is no longer assigned, and its container is removed");
        self.log_db_write_result(self.shared.db.remove_task(&self.task.id).await);
        self.shared.reporter.discard_task_status(&self.task.id);
    }

    /// Logs when writing task records starts to fail, and when it recovers.
    fn log_db_write_result(&self, recorded: Result<()>) {
        let troubles = &self.shared.troubles;
        match recorded {
            Ok(()) if troubles.record_success() => {
                tracing::info!("the records of this node's tasks can be written again")
            }
            Ok(()) => {}
            Err(error) => {
                if let Some(left_out) = troubles.record_failure(&error, Instant::now()) {
                    let task = &self.task.id;
                    tracing::error!(%task, %error, not_logged = left_out, "cannot write the record of a task");
                }
            }
        }
    }

    /// Performs one action on the task's container. Returns `Some(None)` if the action was interrupted or has no
    /// outcome. Returns `None` if the task supervisor is gone, which ends the loop and leaves the container as it is.
    async fn perform_action(&mut self, action: TaskAction) -> Option<Option<ActionOutcome>> {
        match action {
            TaskAction::Again => Some(None),
            TaskAction::Hold => self.wait_for_desired_state_change().await.map(|()| None),
            TaskAction::HoldUntil(at) => {
                let pause = at.duration_since(now()).max(Duration::from_millis(1));
                tokio::select! {
                    changed = self.wait_for_desired_state_change() => changed.map(|()| None),
                    () = tokio::time::sleep(pause) => Some(None),
                }
            }
            TaskAction::Prepare => self.prepare_container().await,
            TaskAction::Start => self.start_container().await,
            TaskAction::AwaitHealthy | TaskAction::AwaitExit => self.watch_container().await,
            TaskAction::Stop => {
                // Remove the task from the swarm's load balancers before stopping it.
                if self.task.status.state == TaskState::Running {
                    self.shared.network.wait_until_task_drained(&self.task).await;
                    self.finish_requests_if_surplus().await;
                }
                Some(Some(self.stop_container().await.map_or_else(error_to_action_outcome, ActionOutcome::Stopped)))
            }
            TaskAction::StopUnhealthy => {
                self.drain_from_balancers().await?;
                Some(Some(
                    self.stop_container().await.map_or_else(error_to_action_outcome, ActionOutcome::StoppedUnhealthy),
                ))
            }
            TaskAction::Remove => {
                let removed = self.shared.executor.remove(&self.task.id).await;
                Some(Some(removed.map_or_else(error_to_action_outcome, |()| ActionOutcome::Removed)))
            }
        }
    }

    async fn finish_requests_if_surplus(&self) {
        let wanted = self.wanted.borrow().clone();
        if wanted.desired == TaskState::Remove && wanted.assigned && self.task.may_outlast_its_slot() {
            let host_shutdown = self.shared.host_shutdown.shutdown_requested_token();
            host_shutdown.run_until_cancelled(self.shared.executor.finish_requests(&self.task)).await;
        }
    }

    async fn wait_for_desired_state_change(&mut self) -> Option<()> {
        self.wanted.changed().await.ok()
    }

    /// Waits for the first assignments from a manager, and then returns `Some(true)`. Returns `Some(false)` if the
    /// task's desired state changes first, and `None` if the task supervisor is gone.
    async fn wait_for_first_assignments(&mut self) -> Option<bool> {
        let mut has_assignments = self.shared.has_assignments.subscribe();
        tokio::select! {
            outcome = has_assignments.wait_for(|has| *has) => outcome.ok().map(|_| true),
            changed = self.wanted.changed() => changed.ok().map(|()| false),
        }
    }

    async fn prepare_container(&mut self) -> Option<Option<ActionOutcome>> {
        if !self.wait_for_first_assignments().await? {
            return Some(None);
        }
        let cancel = CancellationToken::new();
        let shared = self.shared.clone();
        let task = self.task.clone();
        let work = prepare_task(&shared, &task, &cancel);
        tokio::pin!(work);
        let mut worker_is_gone = false;
        loop {
            tokio::select! {
                done = &mut work => {
                    let outcome = match done {
                        Err(_) if cancel.is_cancelled() => None,
                        done => Some(done.map_or_else(error_to_action_outcome, |()| ActionOutcome::Prepared)),
                    };
                    return if worker_is_gone { None } else { Some(outcome) };
                }
                changed = self.wanted.changed(), if !worker_is_gone => {
                    worker_is_gone = changed.is_err();
                    if worker_is_gone || self.wanted.borrow_and_update().desired >= TaskState::Shutdown {
                        cancel.cancel();
                    }
                }
            }
        }
    }

    /// Starts the container. The start itself is not interrupted: it is short, and a partial start is useless.
    async fn start_container(&mut self) -> Option<Option<ActionOutcome>> {
        if !self.wait_for_first_assignments().await? {
            return Some(None);
        }
        let may_start = async {
            self.shared.stopping.wait_for_volume_writers(&self.task).await;
            self.shared.network.wait_for_task_networks(&self.task).await?;
            Ok(self.shared.executor.wait_for_start_turn(&self.task).await)
        };
        let turn: Result<StartTurn> = tokio::select! {
            biased;
            changed = self.wanted.changed() => return changed.ok().map(|()| None),
            turn = may_start => turn,
        };
        let started = async {
            let turn = turn?;
            let files = build_secret_and_config_files(&self.shared, &self.task)?;
            turn.run(self.shared.executor.start(&self.task, files)).await
        };
        let named = |error| {
            error_to_action_outcome(add_hostname_to_bind_error(
                error,
                &self.shared.executor.node_template_fields().hostname,
            ))
        };
        Some(Some(started.await.map_or_else(named, ActionOutcome::Started)))
    }

    async fn watch_container(&mut self) -> Option<Option<ActionOutcome>> {
        let shared = self.shared.clone();
        let seen = tokio::select! {
            seen = shared.executor.watch(&self.task) => seen,
            changed = self.wanted.changed() => return changed.ok().map(|()| None),
        };
        Some(Some(match seen {
            Ok(ContainerWaitOutcome::Healthy) => ActionOutcome::Healthy,
            Ok(ContainerWaitOutcome::Unhealthy(check)) => ActionOutcome::Unhealthy(self.describe_check(check.as_ref())),
            Ok(ContainerWaitOutcome::PortProblemChanged(problem)) => ActionOutcome::PortProblemChanged(problem),
            Ok(ContainerWaitOutcome::NotListening(reason)) => ActionOutcome::Unhealthy(reason),
            Ok(ContainerWaitOutcome::Frozen(is_frozen)) => ActionOutcome::Frozen(is_frozen),
            Ok(ContainerWaitOutcome::Exited { container, cause }) => ActionOutcome::Exited { container, cause },
            Err(error) => error_to_action_outcome(error),
        }))
    }

    /// Describes a failed health check without the task's secrets. Its output is left out if they are not at hand, as
    /// after a restart of the daemon without a manager.
    fn describe_check(&self, check: Option<&HealthProbe>) -> String {
        let files = build_secret_and_config_files(&self.shared, &self.task).ok();
        let variables = TaskVariables::find(&self.task, &received_secrets_and_configs(&self.shared).secrets).ok();
        let contents: Option<Vec<&[u8]>> = files.as_ref().zip(variables.as_ref()).map(|(files, variables)| {
            files.iter().map(|file| file.data.as_slice()).chain(variables.values()).collect()
        });
        unhealthy_reason(check, contents.as_deref())
    }

    /// Waits until the managers have seen that the task is draining and the load balancers no longer send it new
    /// connections. The wait has a timeout, in case the managers are unreachable.
    async fn drain_from_balancers(&mut self) -> Option<()> {
        let has_routes = self.task.service_labels.contains_key(skep_model::https_routing::ROUTES_LABEL);
        if self.task.status.state < TaskState::Running || !(is_load_balanced(&self.task) || has_routes) {
            return Some(());
        }
        let known = self.wanted.wait_for(|wanted| wanted.draining || wanted.desired >= TaskState::Shutdown);
        match tokio::time::timeout(drain_timeout(&self.task), known).await {
            Ok(Ok(_)) => {}
            // The worker is gone.
            Ok(Err(_)) => return None,
            Err(_) => return Some(()),
        }
        self.shared.network.wait_until_task_drained(&self.task).await;
        Some(())
    }

    async fn stop_container(&self) -> Result<Option<skep_model::task::TaskContainerStatus>> {
        self.shared.executor.stop(&self.task).await
    }
}

async fn prepare_task(shared: &TaskLoopSharedResources, task: &Task, cancel: &CancellationToken) -> Result<()> {
    let needs = async {
        shared.contents.wait_until_fetched(task).await;
        shared.network.wait_for_task_networks(task).await
    };
    tokio::select! {
        ready = needs => ready?,
        () = cancel.cancelled() => return Err(Error::unavailable("preparing was given up")),
    }
    let files = build_secret_and_config_files(shared, task)?;
    let mut task = task.clone();
    let auth = shared.dependencies.read().unwrap_or_else(PoisonError::into_inner).pull_auth.get(&task.id).cloned();
    Arc::make_mut(&mut task.spec).container.pull_auth = auth.unwrap_or_default();
    shared.executor.prepare(&task, files, cancel).await
}

fn build_secret_and_config_files(
    shared: &TaskLoopSharedResources,
    task: &Task,
) -> Result<Vec<skep_model::container::InjectedFile>> {
    received_secrets_and_configs(shared).build_task_files(task, &shared.executor.node_template_fields())
}

fn received_secrets_and_configs(shared: &TaskLoopSharedResources) -> TaskSecretsAndConfigs {
    let mut dependencies = shared.dependencies.read().unwrap_or_else(PoisonError::into_inner).clone();
    shared.contents.add_fetched_secrets_and_configs(&mut dependencies);
    dependencies
}

/// Adds the node's name to a port bind error, since the port may be free on other nodes.
fn add_hostname_to_bind_error(error: Error, hostname: &str) -> Error {
    if error.message.contains("Bind for ") && !hostname.is_empty() {
        return Error { message: format!("node {hostname}: {}", error.message), ..error };
    }
    error
}

fn error_to_action_outcome(error: Error) -> ActionOutcome {
    ActionOutcome::Failed { passing: error.kind == ErrorKind::Unavailable, message: error.message }
}
