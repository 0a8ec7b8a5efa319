//! Tasks: one attempt to run one slot of a service on one node.

use crate::cluster::ObjectMeta;
use crate::container::{Mount, MountKind};
use crate::https_routing::ROUTES_LABEL;
use crate::id::{ContainerId, NetworkId, NodeId, ServiceId, TaskId};
use crate::service::{PortConfig, PublishMode, ServiceEndpoint, TaskSpec};
use crate::stored::{Stored, UnknownFields};
use crate::time::Timestamp;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The service label that says, among other things, whether replicas share their volumes.
const VOLUMES_LABEL: &str = "skep.volumes";

/// The state of a task, which only ever advances. The numbers, including their gaps, are the same as in Docker Swarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum TaskState {
    /// Created by an orchestrator; waiting for addresses and ports.
    #[default]
    New = 0,
    /// Waiting to be scheduled on a node.
    Pending = 64,
    /// Assigned to a node.
    Assigned = 192,
    /// Received by the node's agent.
    Accepted = 256,
    /// The image, networks and container are being prepared.
    Preparing = 320,
    /// The task's container is prepared and can be started immediately.
    Ready = 384,
    Starting = 448,
    /// Running, and healthy if it has a health check.
    Running = 512,
    /// Exited with code 0.
    Complete = 576,
    /// Stopped on request.
    Shutdown = 640,
    /// Exited on its own with a non-zero code, or became unhealthy.
    Failed = 704,
    /// The task failed before it could be started, for example because its image is missing.
    Rejected = 768,
    /// Used only as a desired state: stop the task and delete it.
    Remove = 800,
    /// The task's node has been down for too long or was removed.
    Orphaned = 832,
}

impl TaskState {
    /// Whether the task has finished for good and has no process.
    pub fn is_terminal(self) -> bool {
        self > Self::Running
    }

    /// Lower-case word as the API prints it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Pending => "pending",
            Self::Assigned => "assigned",
            Self::Accepted => "accepted",
            Self::Preparing => "preparing",
            Self::Ready => "ready",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Complete => "complete",
            Self::Shutdown => "shutdown",
            Self::Failed => "failed",
            Self::Rejected => "rejected",
            Self::Remove => "remove",
            Self::Orphaned => "orphaned",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct TaskStatus {
    pub state: TaskState,
    pub timestamp: Timestamp,
    /// Description of the current step, such as `started` or `preparing`.
    pub message: String,
    /// Why the task is waiting or has stopped; empty if there is no problem.
    pub err: String,
    pub container: Option<TaskContainerStatus>,
    /// Host-mode ports that are actually bound.
    pub ports: Vec<PortConfig>,
    /// Whether the node is about to stop the task, so that it must get no new connections.
    pub draining: bool,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct TaskContainerStatus {
    pub container_id: ContainerId,
    /// Host name by which other containers on its networks can resolve this container.
    pub hostname: String,
    pub pid: u32,
    /// Whether published ports can be forwarded to the container over IPv6.
    pub ipv6: bool,
    pub exit_code: i32,
    /// Set if the container has no health check and was not listening on its ports right after starting. The task stays
    /// STARTING until it listens, but its DNS names already resolve.
    #[stored(sparse)]
    pub awaits_ports: bool,
    pub unknown: UnknownFields,
}

/// Label on a task's container that holds the service id.
pub const SERVICE_ID_LABEL: &str = "com.docker.swarm.service.id";
pub const SERVICE_NAME_LABEL: &str = "com.docker.swarm.service.name";
/// Label on a task's container that holds [`Task::container_name`].
pub const TASK_NAME_LABEL: &str = "com.docker.swarm.task.name";
/// Label on a job task's container that holds the run number. Such containers are never pruned.
pub const JOB_RUN_LABEL: &str = "skep.job-run";
/// Container label of a task that `stack run` created. Its container starts only once a client has attached to it, and
/// its standard input ends with that client's.
pub const ONE_OFF_LABEL: &str = "skep.one-off";

/// The start of a task's error while clients are sent to a port on which it does not listen.
pub const NOT_LISTENING: &str = "nothing listens on ";
/// The start of a running task's message while it has published ports and no listener at all. This is not an error,
/// because such a task may only forward packets.
pub const STARTED_WITHOUT_LISTENER: &str = "started, but ";
/// The error of a task that does not run because the lease of its volumes has expired.
pub const FROZEN: &str = "frozen, because neither the leader nor its standby's node renews its lease on 7947/tcp";
/// Docker's error text for an unhealthy container.
pub const UNHEALTHY: &str = "dockerexec: unhealthy container";
/// Precedes the health check's output at the end of a task's error.
pub const HEALTH_OUTPUT_SEPARATOR: &str = " and printed: ";
/// Number of recent failures of one replica from which it is called a crash loop.
pub const CRASH_LOOP_FAILURES: usize = 3;

/// A task's connection to one network, with the addresses that the managers allocated for it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct TaskNetworkAttachment {
    pub network: NetworkId,
    /// Allocated addresses. Empty for node-local networks (`host`, `bridge`).
    pub addresses: Vec<IpNet>,
    pub aliases: Vec<String>,
    /// The network's name, which is the only way for a node to find a node-local network.
    pub network_name: String,
    pub unknown: UnknownFields,
}

/// The share of a node's generic resource, such as GPUs, that is assigned to a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Stored)]
#[serde(rename_all = "snake_case")]
pub enum AssignedGenericResource {
    Count(i64),
    Named(BTreeSet<String>),
}

/// Where and when a task failed or was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct TaskFailure {
    pub node: NodeId,
    pub at: Timestamp,
    /// The exit code of the task's process, or `None` if it never started.
    #[stored(sparse)]
    pub exit_code: Option<i32>,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, PartialEq, Default, Stored)]
pub struct Task {
    pub id: TaskId,
    pub meta: ObjectMeta,
    pub service_id: ServiceId,
    pub service_name: String,
    /// The service's labels. Like `spec`, shared between tasks with equal values, since there may be a million tasks.
    pub service_labels: Arc<BTreeMap<String, String>>,
    pub spec: Arc<TaskSpec>,
    /// The `spec_version` that the service had when this task was created from it.
    pub spec_version: u64,
    /// The task's replica number, which Docker Swarm calls its slot. It starts at 1 for replicated services, and is 0
    /// for global ones.
    pub slot: u64,
    /// For a job's task, the sequence number of the job run that it belongs to.
    pub job_iteration: Option<u64>,
    /// The node that runs the task. Empty until the task is scheduled, except for a global service, whose tasks get it
    /// at creation. Never changes once set.
    pub node_id: NodeId,
    pub status: TaskStatus,
    pub desired_state: TaskState,
    pub attachments: Vec<TaskNetworkAttachment>,
    /// Generic resources that the scheduler reserved on the node, by kind.
    pub resources: BTreeMap<String, AssignedGenericResource>,
    pub endpoint: ServiceEndpoint,
    /// The task stays in the READY state until this time, which is the end of its restart delay.
    pub start_not_before: Timestamp,
    /// The task that this task replaces. This task does not start until that one has stopped.
    pub replaces: Option<TaskId>,
    /// An older task of the same replica, which keeps running until this task is running and is then stopped. Used to
    /// move a replica to another node without downtime.
    pub beside: Option<TaskId>,
    /// The creation time of each volume that the scheduler chose for the task, by volume name. It lets the node tell
    /// that volume from another of the same name. The time is unset for a new volume, or if the node reports no
    /// creation times.
    #[stored(sparse)]
    pub volumes: BTreeMap<String, Timestamp>,
    /// Whether this task is allowed to start while a stopping task still writes to one of its volumes.
    #[stored(sparse)]
    pub shares_volumes: bool,
    /// Whether the task has no network and must stay off the default bridge, on which containers reach each other.
    #[stored(sparse)]
    pub is_isolated: bool,
    /// The recent failures of this replica's earlier tasks, oldest first. They are copied here because those tasks may
    /// be pruned from the task history.
    #[stored(sparse)]
    pub earlier_failures: Vec<TaskFailure>,
    /// Whether the task fails if it does not listen on the ports that clients are sent to. Set by an update that
    /// replaces a serving task, so that a wrong port triggers the update's failure action. Also set for an autoscaled
    /// service, whose tasks start under load and must get no request before they listen.
    #[stored(sparse)]
    pub must_listen: bool,
    /// For a fork's task, the TCP ports that it would publish in its source. A fork publishes none, but its task must
    /// still listen on one of them. Empty unless the source's task listens, or the fork is a rehearsal.
    #[stored(sparse)]
    pub source_ports: BTreeSet<u16>,
    /// Set when the node of a started task goes down; see [`Self::is_stranded`].
    #[stored(sparse)]
    pub stranded: bool,
    /// Raft index at which the task was created. It orders a replica's tasks without relying on the leaders' clocks.
    /// Set by the store.
    pub created_index: u64,
    /// When the store first saw the task RUNNING, by the leader's clock. Set by the store.
    pub running_at: Timestamp,
    /// When the store first saw the task in a terminal state. Set by the store.
    pub ended_at: Timestamp,
    pub unknown: UnknownFields,
}

impl TaskStatus {
    /// Whether published ports can be forwarded to the task's container over IPv6.
    pub fn has_ipv6(&self) -> bool {
        self.container.as_ref().is_some_and(|container| container.ipv6)
    }

    /// Whether the task has started, but clients are sent to a port on which it does not listen.
    pub fn is_not_listening(&self) -> bool {
        !self.state.is_terminal() && self.err.starts_with(NOT_LISTENING)
    }

    /// Whether the task has started, but waits for a renewal of its lease.
    pub fn is_frozen(&self) -> bool {
        !self.state.is_terminal() && self.err == FROZEN
    }

    /// Returns the error without the health check's output, which belongs to the user's program and not in a daemon's
    /// log.
    pub fn error_for_log(&self) -> &str {
        self.err.split_once(HEALTH_OUTPUT_SEPARATOR).map_or(&self.err, |(error, _output)| error)
    }
}

impl Task {
    /// Returns the replica (slot) number shown to API clients. As in Docker Swarm, the numbers of a job's tasks start
    /// at 0 instead of 1.
    pub fn api_slot_number(&self) -> u64 {
        self.slot.saturating_sub(u64::from(self.job_iteration.is_some()))
    }

    /// Returns the name of the task's replica: `SERVICE.NUMBER`, such as `web.1`, or `SERVICE.NODE_ID` if the replica
    /// number shown to clients is 0.
    pub fn slot_name(&self) -> String {
        match self.api_slot_number() {
            0 => format!("{}.{}", self.service_name, self.node_id),
            number => format!("{}.{number}", self.service_name),
        }
    }

    /// The container's name on its node: `web.1.<task id>`.
    pub fn container_name(&self) -> String {
        format!("{}.{}", self.slot_name(), self.id)
    }

    /// Explains why the managers do not let a ready task start yet.
    pub fn start_delay_reason(&self, now: Timestamp) -> Option<String> {
        if (self.status.state, self.desired_state) != (TaskState::Ready, TaskState::Ready) {
            return None;
        }
        Some(match &self.replaces {
            _ if self.start_not_before > now => self.restart_delay_reason(now),
            Some(old) => format!("is ready and waits until {old} has stopped"),
            None => "is ready and waits to be let go".into(),
        })
    }

    /// Says how the replica's earlier tasks failed, and when this one starts.
    fn restart_delay_reason(&self, now: Timestamp) -> String {
        let next_try = format!("next try in {} s", self.start_not_before.duration_since(now).as_secs() + 1);
        let (Some(first), Some(last)) = (self.earlier_failures.first(), self.earlier_failures.last()) else {
            return format!("waits for its restart delay; {next_try}");
        };
        let count = self.earlier_failures.len();
        let how_often = match count {
            1 => "once".to_owned(),
            _ => format!("{count} times in {} s", now.duration_since(first.at).as_secs()),
        };
        match last.exit_code {
            None => format!("failed to start {how_often}; {next_try}"),
            Some(code) if count >= CRASH_LOOP_FAILURES => {
                format!("crash loop: failed {how_often}, exit code {code}; {next_try}")
            }
            Some(code) => format!("failed {how_often}, exit code {code}; {next_try}"),
        }
    }

    /// Whether the task is active: it fills its slot, because it should run and is not stranded.
    pub fn is_active(&self) -> bool {
        self.should_run() && !self.stranded
    }

    /// Whether the task may stay to finish its routed requests when its service is scaled down. It must hold nothing that
    /// the next task of its slot needs.
    pub fn may_outlast_its_slot(&self) -> bool {
        let shares_data = self.service_labels.get(VOLUMES_LABEL).is_some_and(|words| words.contains("shared"));
        let is_exclusive = |mount: &Mount| {
            let is_data = matches!(mount.kind, MountKind::Volume | MountKind::Bind) && !mount.source.is_empty();
            is_data && !mount.readonly && (!shares_data || mount.source.contains("{{"))
        };
        self.service_labels.contains_key(ROUTES_LABEL)
            && !self.spec.container.mounts.iter().any(is_exclusive)
            && self.endpoint.ports.iter().all(|port| port.publish_mode != PublishMode::Host)
            && self.attachments.iter().all(|attachment| attachment.network_name != "host")
    }

    /// Whether the task has not terminated, and its node is not told to stop it.
    pub fn should_run(&self) -> bool {
        self.desired_state <= TaskState::Complete && !self.status.state.is_terminal()
    }

    /// Whether the task's node went down, and no other task has replaced it yet. Its slot counts as free, but the task
    /// keeps running and serving, since only the node's daemon may be silent.
    pub fn is_stranded(&self) -> bool {
        self.should_run() && self.stranded
    }

    /// Returns the desired state as planners and clients see it, which is SHUTDOWN for a stranded task.
    pub fn planned_state(&self) -> TaskState {
        if self.stranded { self.desired_state.max(TaskState::Shutdown) } else { self.desired_state }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_that_waits_for_its_restart_says_how_its_predecessors_failed() {
        let at = |seconds| Timestamp(1).saturating_add(std::time::Duration::from_secs(seconds));
        let reason = |exit_codes: &[Option<i32>]| {
            let failure =
                |exit_code: &Option<i32>| TaskFailure { at: at(10), exit_code: *exit_code, ..Default::default() };
            let task = Task {
                status: TaskStatus { state: TaskState::Ready, ..TaskStatus::default() },
                desired_state: TaskState::Ready,
                start_not_before: at(34),
                earlier_failures: exit_codes.iter().map(failure).collect(),
                ..Task::default()
            };
            task.start_delay_reason(at(30)).unwrap()
        };
        assert_eq!(reason(&[]), "waits for its restart delay; next try in 5 s");
        assert_eq!(reason(&[Some(2)]), "failed once, exit code 2; next try in 5 s");
        assert_eq!(reason(&[Some(1); 4]), "crash loop: failed 4 times in 20 s, exit code 1; next try in 5 s");
        assert_eq!(reason(&[None; 4]), "failed to start 4 times in 20 s; next try in 5 s");
    }

    #[test]
    fn the_health_checks_output_is_kept_out_of_logs() {
        let status = TaskStatus { err: format!("unhealthy{HEALTH_OUTPUT_SEPARATOR}text"), ..TaskStatus::default() };
        assert_eq!(status.error_for_log(), "unhealthy");
    }

    #[test]
    fn the_ladder_orders_states() {
        assert!(TaskState::New < TaskState::Running);
        assert!(TaskState::Running < TaskState::Complete);
        assert!(!TaskState::Running.is_terminal());
        assert!(TaskState::Rejected.is_terminal());
        assert_eq!(TaskState::Running as u32, 512);
    }
}
