//! Coordinates stopping this node's tasks when the host shuts down. Each task is first removed from the load balancers
//! and then stopped.

use skep_model::address_records::TTL_S;
use skep_model::task::Task;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// How long a host shutdown waits for the load balancers to drain this node's tasks. The limit is needed because no
/// manager responds when the whole swarm goes down at once.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The time that the leader gets to remove the node's addresses from DNS.
const DNS_UPDATE_TIME: Duration = Duration::from_secs(5);

/// Handle for draining and stopping this node's tasks when the host shuts down. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct HostShutdownHandle {
    requested: CancellationToken,
    draining: TaskTracker,
    stopping: TaskTracker,
    has_standby: Arc<AtomicBool>,
    is_listed_in_dns: Arc<AtomicBool>,
}

/// One token for each phase of a host shutdown: draining and stopping. Each swarm task's control loop holds both
/// tokens, and drops one to signal that it has finished that phase.
pub(crate) struct ShutdownPhaseTokens {
    pub(crate) draining: TaskTrackerToken,
    pub(crate) stopping: TaskTrackerToken,
}

impl HostShutdownHandle {
    /// Begins the shutdown, and returns when no balancer sends new connections to this node's tasks, or after
    /// a timeout.
    pub async fn drain_tasks(&self) {
        self.requested.cancel();
        self.draining.close();
        self.stopping.close();
        if tokio::time::timeout(DRAIN_TIMEOUT, self.draining.wait()).await.is_err() {
            tracing::warn!("timed out draining this node's tasks from the load balancers; continuing the shutdown");
        }
    }

    /// Returns when all tasks have stopped, after [`HostShutdownHandle::drain_tasks`].
    pub async fn wait_until_tasks_stopped(&self) {
        self.stopping.wait().await;
    }

    /// Whether a task that the shutdown has stopped belongs to a service with a standby.
    pub fn has_stopped_task_with_standby(&self) -> bool {
        self.has_standby.load(Ordering::SeqCst)
    }

    /// Returns for how long after the start of a shutdown clients may still find this node in DNS.
    pub fn time_in_dns(&self) -> Option<Duration> {
        self.is_listed_in_dns.load(Ordering::SeqCst).then(|| DNS_UPDATE_TIME + Duration::from_secs(TTL_S.into()))
    }

    pub(crate) fn set_listed_in_dns(&self, is_listed: bool) {
        self.is_listed_in_dns.store(is_listed, Ordering::SeqCst);
    }

    pub(crate) fn record_stopped_task(&self, task: &Task) {
        self.has_standby.fetch_or(
            task.service_labels.get(skep_settings::STANDBY).is_some_and(|count| count == "1"),
            Ordering::SeqCst,
        );
    }

    pub(crate) fn register_task_loop(&self) -> ShutdownPhaseTokens {
        ShutdownPhaseTokens { draining: self.draining.token(), stopping: self.stopping.token() }
    }

    pub(crate) fn shutdown_requested_token(&self) -> CancellationToken {
        self.requested.clone()
    }
}
