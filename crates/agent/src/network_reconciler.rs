//! Reconciles the node's network with the swarm's desired state, and lets tasks wait for the networks they need.

use crate::executor::Executor;
use crate::last_known_swarm_state::LastKnownSwarmState;
use crate::task_readiness::drain_timeout;
use skep_model::id::NetworkId;
use skep_model::network_state::ClusterNetState;
use skep_model::service::PublishMode;
use skep_model::task::Task;
use skep_model::{Error, Result};
use skep_recurring::{Backoff, LogLimiter};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(8));
/// How long a task waits for its overlay networks to be set up on this node. After that, the attempt fails with a
/// transient error and is retried.
const NETWORKS_WAIT_MAX: Duration = Duration::from_secs(30);
/// How long this node can be without a manager session before it assumes that it has missed new DNS names of services
/// and containers. An ordinary leader change takes less time.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(3);

/// The network state that was last applied to the kernel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct AppliedNetworkState {
    generation: Option<u64>,
    /// The networks that tasks can use. A network is left out as soon as a desired state lacks it: its removal may be
    /// under way when the next task needs it again.
    networks: BTreeSet<String>,
}

/// Handle to the network reconciler, which applies the network state from the managers to this node. The work is done
/// by [`Self::run`].
#[derive(Debug)]
pub(crate) struct NetworkReconciler {
    wanted: watch::Sender<Option<Arc<ClusterNetState>>>,
    applied: watch::Sender<AppliedNetworkState>,
    /// The generation (sequence number) of the newest assignments that this node has received.
    assigned: watch::Sender<u64>,
    /// The highest generation (sequence number) of the network state that any stopping task is waiting for. Once all
    /// nodes have applied that generation, their load balancers send no new connections to the stopping tasks.
    awaited: watch::Sender<u64>,
    /// The generation (sequence number) of the network state that all nodes have applied, according to a manager.
    everywhere: watch::Sender<u64>,
    resync: Notify,
}

impl NetworkReconciler {
    pub(crate) fn new() -> Self {
        Self {
            wanted: watch::Sender::new(None),
            applied: watch::Sender::default(),
            assigned: watch::Sender::default(),
            awaited: watch::Sender::default(),
            everywhere: watch::Sender::default(),
            resync: Notify::new(),
        }
    }

    /// Records the generation (sequence number) of the assignments that this node has just applied. A stopping task
    /// waits until the other nodes have applied that generation too, so that they no longer send it connections.
    pub(crate) fn record_assigned_generation(&self, generation: u64) {
        self.assigned.send_replace(generation);
    }

    /// Waits until the network state applied to the kernel has a generation other than the one last `reported` to the
    /// manager, and returns that generation.
    pub(crate) async fn wait_for_applied_generation(&self, reported: Option<u64>) -> u64 {
        let mut applied = self.applied.subscribe();
        let next = applied.wait_for(|applied| applied.generation.is_some() && applied.generation != reported).await;
        match next.map(|applied| applied.generation) {
            Ok(Some(generation)) => generation,
            // The sender lives as long as `self`.
            Ok(None) | Err(_) => std::future::pending().await,
        }
    }

    /// Waits until a stopping task needs confirmation that all nodes have applied a network state generation, and
    /// returns that generation.
    pub(crate) async fn wait_for_unconfirmed_generation(&self) -> u64 {
        let mut awaited = self.awaited.subscribe();
        let next = awaited.wait_for(|awaited| *awaited > *self.everywhere.borrow()).await;
        match next.map(|awaited| *awaited) {
            Ok(generation) => generation,
            Err(_) => std::future::pending().await,
        }
    }

    /// Records that all nodes have applied the network state with the sequence number `generation`.
    pub(crate) fn mark_generation_applied_by_all(&self, generation: u64) {
        self.everywhere.send_if_modified(|known| {
            let newer = generation > *known;
            *known = generation.max(*known);
            newer
        });
    }

    /// Waits until no node's load balancer sends new connections to a stopping task. The wait is limited, since nodes
    /// and managers may be unreachable.
    pub(crate) async fn wait_until_task_drained(&self, task: &Task) {
        self.wait_until_drained_or_timeout(task, drain_timeout(task)).await;
    }

    async fn wait_until_drained_or_timeout(&self, task: &Task, max: Duration) {
        if !is_load_balanced(task) {
            return;
        }
        let generation = *self.assigned.borrow();
        self.awaited.send_if_modified(|awaited| {
            let later = generation > *awaited;
            *awaited = generation.max(*awaited);
            later
        });
        let mut everywhere = self.everywhere.subscribe();
        let known = everywhere.wait_for(|known| *known >= generation);
        if tokio::time::timeout(max, known).await.is_err() {
            tracing::warn!(task = %task.id, "stopping a task although some nodes' load balancers still route to it");
        }
    }

    /// Replaces the desired network state.
    pub(crate) fn set_desired_state(&self, state: ClusterNetState) {
        self.wanted.send_if_modified(|wanted| {
            let changed = wanted.as_deref() != Some(&state);
            if changed {
                *wanted = Some(Arc::new(state));
            }
            changed
        });
        self.applied.send_modify(|applied| self.forget_unwanted_networks(applied));
    }

    fn forget_unwanted_networks(&self, applied: &mut AppliedNetworkState) {
        let wanted = self.wanted.borrow();
        let networks = wanted.iter().flat_map(|state| &state.networks);
        let ids: BTreeSet<&str> = networks.map(|network| network.id.as_str()).collect();
        applied.networks.retain(|id| ids.contains(id.as_str()));
    }

    /// Resends the network state after netd has restarted.
    pub(crate) fn resend_state_to_netd(&self) {
        self.resync.notify_one();
    }

    /// Tells this node's DNS servers whenever the node has been disconnected from the managers for longer than `max`,
    /// because the servers might then not know the names of new services. Returns when the session loop stops.
    pub(crate) async fn report_manager_outages_to_dns(
        &self,
        executor: &dyn Executor,
        mut view: watch::Receiver<LastKnownSwarmState>,
        max: Duration,
    ) {
        let note = async |are_silent| {
            if let Err(error) = executor.set_managers_unreachable(are_silent).await {
                tracing::warn!(%error, are_silent, "cannot notify the DNS servers of the manager outage");
            }
        };
        loop {
            let mut assigned = self.assigned.subscribe();
            if tokio::time::timeout(max, view.wait_for(|view| view.connected)).await.is_err() {
                note(true).await;
                if view.wait_for(|view| view.connected).await.is_err() {
                    return;
                }
            }
            // A session starts with a complete set of assignments. If none arrives, the known state is as good as
            // before.
            let _ = tokio::time::timeout(max, assigned.changed()).await;
            note(false).await;
            if view.wait_for(|view| !view.connected).await.is_err() {
                return;
            }
        }
    }

    /// Waits until all overlay networks of the task are set up on this node.
    pub(crate) async fn wait_for_task_networks(&self, task: &Task) -> Result<()> {
        self.wait_for_task_networks_timeout(task, NETWORKS_WAIT_MAX).await
    }

    /// Waits until the overlay network `id` is set up on this node.
    pub(crate) async fn wait_for_network(&self, id: &NetworkId) -> Result<()> {
        self.wait_for_networks_timeout(&[id], NETWORKS_WAIT_MAX).await
    }

    async fn wait_for_task_networks_timeout(&self, task: &Task, max: Duration) -> Result<()> {
        let attached = task.attachments.iter().filter(|attachment| !attachment.addresses.is_empty());
        self.wait_for_networks_timeout(&attached.map(|attachment| &attachment.network).collect::<Vec<_>>(), max).await
    }

    async fn wait_for_networks_timeout(&self, ids: &[&NetworkId], max: Duration) -> Result<()> {
        let missing = |applied: &AppliedNetworkState| {
            ids.iter().find(|id| !applied.networks.contains(id.as_str())).map(ToString::to_string)
        };
        let mut applied = self.applied.subscribe();
        let waited = tokio::time::timeout(max, applied.wait_for(|applied| missing(applied).is_none()));
        if waited.await.is_ok_and(|outcome| outcome.is_ok()) {
            return Ok(());
        }
        let missing = missing(&self.applied.borrow()).unwrap_or_default();
        Err(Error::unavailable(format!("network {missing} has not reached this node yet")))
    }

    /// Applies each new desired state until `stop` is cancelled.
    pub(crate) async fn run(&self, executor: Arc<dyn Executor>, stop: CancellationToken) {
        let mut wanted = self.wanted.subscribe();
        let mut backoff = RETRY_BACKOFF;
        let troubles = LogLimiter::default();
        loop {
            let state = wanted.borrow_and_update().clone();
            let failed = match state {
                Some(state) => !self.apply_desired_state(executor.as_ref(), &state, &troubles).await,
                None => false,
            };
            let pause = if failed {
                backoff.next_delay()
            } else {
                backoff.reset();
                Duration::MAX
            };
            tokio::select! {
                () = stop.cancelled() => return,
                changed = wanted.changed() => if changed.is_err() { return },
                () = self.resync.notified() => {}
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    async fn apply_desired_state(
        &self,
        executor: &dyn Executor,
        state: &ClusterNetState,
        troubles: &LogLimiter,
    ) -> bool {
        match executor.apply_network_state(state).await {
            Ok(()) => {
                let networks = state.networks.iter().map(|network| network.id.0.clone()).collect();
                self.applied.send_modify(|applied| {
                    *applied = AppliedNetworkState { generation: Some(state.generation), networks };
                    self.forget_unwanted_networks(applied);
                });
                if troubles.record_success() {
                    tracing::info!(generation = state.generation, "the swarm's network state is applied again");
                }
                true
            }
            Err(error) => {
                if troubles.record_failure(&error, std::time::Instant::now()).is_some() {
                    tracing::warn!(generation = state.generation, %error, "cannot apply the swarm's network state");
                }
                false
            }
        }
    }
}

/// Whether a load balancer on any node may forward connections to the task.
pub(crate) fn is_load_balanced(task: &Task) -> bool {
    let published = task.endpoint.ports.iter().any(|port| port.publish_mode == PublishMode::Ingress);
    published || task.attachments.iter().any(|attachment| !attachment.addresses.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeExecutor, overlay_network};
    use skep_model::task::TaskNetworkAttachment;

    fn state(generation: u64, ids: &[&str]) -> ClusterNetState {
        ClusterNetState {
            generation,
            networks: ids.iter().map(|id| overlay_network(id)).collect(),
            ..ClusterNetState::default()
        }
    }

    fn task(network: &str) -> Task {
        let addresses = vec!["10.0.1.2/24".parse().unwrap()];
        Task {
            attachments: vec![TaskNetworkAttachment {
                network: network.into(),
                addresses,
                ..TaskNetworkAttachment::default()
            }],
            ..Task::default()
        }
    }

    #[tokio::test]
    async fn tasks_wait_for_their_networks_and_failures_are_retried() {
        let executor = Arc::new(FakeExecutor::default());
        executor.fail_next_network_updates(2);
        let reconciler = Arc::new(NetworkReconciler::new());
        let stop = CancellationToken::new();
        let running = tokio::spawn({
            let reconciler = reconciler.clone();
            let executor = executor.clone();
            let stop = stop.clone();
            async move { reconciler.run(executor, stop).await }
        });
        reconciler.set_desired_state(state(1, &["n1"]));
        reconciler.wait_for_task_networks(&task("n1")).await.unwrap();
        let late = reconciler.wait_for_task_networks_timeout(&task("n2"), Duration::from_millis(10)).await.unwrap_err();
        assert_eq!(late.message, "network n2 has not reached this node yet");
        reconciler.set_desired_state(state(2, &["n1", "n2"]));
        assert_eq!(reconciler.wait_for_applied_generation(Some(1)).await, 2);
        assert_eq!(executor.applied_network_generations(), [1, 2]);
        reconciler.set_desired_state(state(2, &["n1", "n2"]));
        reconciler.resend_state_to_netd();
        reconciler.set_desired_state(state(3, &["n1"]));
        while reconciler.wait_for_applied_generation(Some(2)).await != 3 {}
        let reported = executor.applied_network_generations();
        assert!(reported == [1, 2, 3] || reported == [1, 2, 2, 3] || reported == [1, 2, 3, 3], "{reported:?}");
        stop.cancel();
        running.await.unwrap();
    }

    #[tokio::test]
    async fn a_task_waits_for_a_network_whose_removal_may_have_begun() {
        let executor = FakeExecutor::default();
        let reconciler = NetworkReconciler::new();
        let apply = async |state| reconciler.apply_desired_state(&executor, &state, &LogLimiter::default()).await;
        let is_ready = async || reconciler.wait_for_task_networks_timeout(&task("n1"), Duration::ZERO).await.is_ok();
        reconciler.set_desired_state(state(1, &["n1"]));
        assert!(apply(state(1, &["n1"])).await && is_ready().await);

        // The network's only task ends, and its replacement is assigned before the removal has been applied.
        reconciler.set_desired_state(state(2, &[]));
        reconciler.set_desired_state(state(3, &["n1"]));
        assert!(!is_ready().await);
        assert!(apply(state(3, &["n1"])).await && is_ready().await);

        // The same, while an older state is still being applied.
        reconciler.set_desired_state(state(4, &[]));
        assert!(apply(state(3, &["n1"])).await);
        reconciler.set_desired_state(state(5, &["n1"]));
        assert!(!is_ready().await);
    }

    #[tokio::test]
    async fn name_servers_know_when_managers_are_silent_until_the_next_assignments() {
        let executor = FakeExecutor::default();
        let reconciler = NetworkReconciler::new();
        let session = watch::Sender::new(LastKnownSwarmState::default());
        let connect =
            |connected| drop(session.send_replace(LastKnownSwarmState { connected, ..LastKnownSwarmState::default() }));
        let test = async {
            let mut reported = executor.silences.subscribe();
            reported.wait_for(|reported| *reported == [true]).await.unwrap();
            connect(true);
            reconciler.record_assigned_generation(1);
            reported.wait_for(|reported| *reported == [true, false]).await.unwrap();
            connect(false);
            reported.wait_for(|reported| *reported == [true, false, true]).await.unwrap();
        };
        tokio::select! {
            () = test => {}
            () = reconciler.report_manager_outages_to_dns(&executor, session.subscribe(), Duration::from_millis(20)) => panic!("it ended"),
            () = tokio::time::sleep(Duration::from_secs(10)) => panic!("{:?}", executor.silences.borrow()),
        }
    }

    #[tokio::test]
    async fn a_task_in_balancers_waits_for_all_nodes_and_not_for_ever() {
        let reconciler = NetworkReconciler::new();
        reconciler.record_assigned_generation(7);
        reconciler.wait_until_task_drained(&Task::default()).await;
        assert_eq!(*reconciler.awaited.borrow(), 0, "nobody balances to a task without networks and ports");
        let task = task("n1");
        let drained = async {
            reconciler.wait_until_task_drained(&task).await;
            *reconciler.everywhere.borrow()
        };
        let manager = async {
            assert_eq!(reconciler.wait_for_unconfirmed_generation().await, 7);
            reconciler.mark_generation_applied_by_all(6);
            assert_eq!(reconciler.wait_for_unconfirmed_generation().await, 7, "an older generation confirms nothing");
            reconciler.mark_generation_applied_by_all(8);
        };
        assert_eq!(tokio::join!(drained, manager).0, 8);
        reconciler.wait_until_task_drained(&task).await;
        reconciler.record_assigned_generation(9);
        reconciler.wait_until_drained_or_timeout(&task, Duration::from_millis(5)).await;
        assert_eq!(*reconciler.everywhere.borrow(), 8, "given up");
    }
}
