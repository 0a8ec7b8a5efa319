//! The interface through which the agent acts on this node's containers and network.

use crate::closed_ports::PortProblem;
use crate::last_known_swarm_state::LastKnownSwarmState;
use crate::start_limit::StartTurn;
use crate::task_state_machine::StartedContainer;
use crate::template::NodeTemplateFields;
use async_trait::async_trait;
use skep_engine::events::Event;
use skep_image::ContentAllowedForPeer;
use skep_model::Result;
use skep_model::container::{HealthProbe, InjectedFile};
use skep_model::https_routing::ProxyRoutingTable;
use skep_model::id::{AttachmentId, NodeId, TaskId};
use skep_model::network_state::ClusterNetState;
use skep_model::network_state::peer_health::PeerProblem;
use skep_model::node::AttachmentRequest;
use skep_model::task::{Task, TaskContainerStatus};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::io::DuplexStream;
use tokio::sync::{broadcast, watch};
use tokio_util::sync::CancellationToken;

/// What happened to a task's container that made [`Executor::watch`] return.
#[derive(Debug, Clone, PartialEq)]
pub enum ContainerWaitOutcome {
    Healthy,
    /// Holds the last health check.
    Unhealthy(Option<HealthProbe>),
    /// The task has a different problem with its ports than its status shows, or none any more.
    PortProblemChanged(Option<PortProblem>),
    /// The task must fail because it does not listen on its ports. Holds the reason.
    NotListening(String),
    /// The task was frozen for lack of a lease (`true`), or runs again.
    Frozen(bool),
    Exited {
        container: TaskContainerStatus,
        cause: String,
    },
}

/// Performs the actions chosen by the task state machine on a task's container. Every method must be idempotent,
/// because a call can be repeated after a daemon restart. Transient errors are returned as `Unavailable`.
#[async_trait]
pub trait Executor: Send + Sync + 'static {
    /// Pulls the image and creates the container. Cancelling aborts a pull.
    async fn prepare(&self, task: &Task, files: Vec<InjectedFile>, cancel: &CancellationToken) -> Result<()>;

    /// Waits until the node has the capacity to start one more task. Cancel-safe.
    async fn wait_for_start_turn(&self, _task: &Task) -> StartTurn {
        StartTurn::default()
    }

    /// Starts the container unless it was started before.
    async fn start(&self, task: &Task, files: Vec<InjectedFile>) -> Result<StartedContainer>;

    /// Waits until a starting task is ready, the problem with its ports changes, or its container becomes unhealthy or
    /// exits. Cancel-safe.
    async fn watch(&self, task: &Task) -> Result<ContainerWaitOutcome>;

    /// Waits until a surplus replica has no routed request in progress. Returns at once if its whole service stops.
    /// Cancel-safe.
    async fn finish_requests(&self, task: &Task);

    /// Stops the container with the task's grace period. Returns `None` if there is no container.
    async fn stop(&self, task: &Task) -> Result<Option<TaskContainerStatus>>;

    /// Removes the container with its anonymous volumes, running or not.
    async fn remove(&self, task: &TaskId) -> Result<()>;

    /// Returns the ids of the tasks that have a container on this node.
    async fn tasks_with_containers(&self) -> Result<BTreeSet<TaskId>>;

    /// Applies this node's swarm network state, and returns once the kernel matches it.
    async fn apply_network_state(&self, state: &ClusterNetState) -> Result<()>;

    /// Removes all swarm network state from this node.
    async fn clear_network_state(&self) -> Result<()>;

    /// Records whether the managers have been unreachable for a while. If they have, this node's DNS servers may not
    /// know the names of new services and containers.
    async fn set_managers_unreachable(&self, _managers_are_silent: bool) -> Result<()> {
        Ok(())
    }

    /// Returns the problems that this node's probes have found with its tunnels to other nodes.
    async fn peer_problems(&self) -> Result<Vec<PeerProblem>> {
        Ok(Vec::new())
    }

    /// Sets the routing table for the node's HTTPS proxy.
    fn set_proxy_table(&self, _table: &Arc<ProxyRoutingTable>) {}

    /// Sends an image to the node at the other end of a tunnel. The leader has already authorised the transfer.
    async fn send_image(&self, _granted: ContentAllowedForPeer<'_>, _receiver: NodeId, _tunnel: DuplexStream) {}

    /// Runs the executor's background work until the future is dropped.
    async fn run_background_work(&self, _view: watch::Receiver<LastKnownSwarmState>) {}

    /// Returns one request for each connection that a standalone (non-task) container on this node has to a swarm
    /// network.
    fn standalone_attachments(&self) -> BTreeMap<AttachmentId, AttachmentRequest> {
        BTreeMap::new()
    }

    /// Waits until the network state applied on this node has a DNS entry for a standalone container's attachment.
    async fn wait_for_attachment_dns_entry(&self, _attachment: &AttachmentId) {}

    /// Subscribes to container events; `None` if the executor has none.
    fn container_events(&self) -> Option<broadcast::Receiver<Event>> {
        None
    }

    /// Returns the facts about this node that templates can use.
    fn node_template_fields(&self) -> NodeTemplateFields {
        NodeTemplateFields::default()
    }
}
