//! The dispatcher, which is the managers' side of the agent protocol. It handles sessions and heartbeats, sends
//! assignments and receives task statuses. Only the leader serves it.

mod agent_change_notifier;
mod assignment_stream;
mod cloned_nodes;
mod heartbeat;
mod image_and_volume_service;
mod image_inventory;
mod node_tunnels;
mod secret_config_stream;
mod session_registry;
mod session_stream;
mod store_history;
mod succession;
mod task_status_batching;

use crate::admission_control::RejectionLog;
use crate::config::host_without_port;
use crate::grpc_status::error_to_grpc_status;
use crate::incoming_grpc_peer::IncomingGrpcPeer;
use crate::node_name::node_name_by_id;
use crate::raft::{RaftNode, commit_as_leader};
use agent_change_notifier::AgentChangeNotifier;
use cloned_nodes::{Machine, NodeMachines};
use session_registry::{AgentSession, SessionRegistry};
use skep_cluster::edit::{mark_node_ready, record_peer_problems, replace_node_attachments};
use skep_cluster::volumes::disk_restore::{generation, index_of_generation};
use skep_model::id::NodeId;
use skep_model::node::{NodeDescription, NodeState};
use skep_model::task::TaskStatus;
use skep_model::{Error, Result as ModelResult};
use skep_proto::codec::{decode, decode_dropping_unknown_fields, encode};
use skep_proto::dispatcher::{
    AssignmentsMessage, AssignmentsRequest, AttachContainersRequest, AttachContainersResponse, AwaitNetworkRequest,
    AwaitNetworkResponse, ContentRequest, HeartbeatRequest, HeartbeatResponse, LeaveRequest, LeaveResponse,
    ReportNetworkRequest, ReportNetworkResponse, ReportPeerProblemsRequest, ReportPeerProblemsResponse, SessionMessage,
    SessionRequest, TunnelPiece, TunnelRequest, TunnelRequestsRequest, UpdateTaskStatusRequest,
    UpdateTaskStatusResponse,
};
use skep_proto::{LEADER_IPV6_METADATA, LEADER_METADATA};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use store_history::{StoreHistory, check_generation};
use succession::AbsentWorkerWaits;
use task_status_batching::TaskStatusReport;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Request, Response, Status, Streaming};
use tracing::Instrument;

pub(crate) use image_and_volume_service::ImageAndVolumeService;
pub(crate) use node_tunnels::NodeTunnels;

/// Maximum number of messages queued on one gRPC stream to an agent. While the queue is full, further changes are
/// merged into a single later message.
const STREAM_QUEUE_MAX: usize = 2;
/// Maximum number of statuses in one request.
const UPDATES_PER_REQUEST_MAX: usize = 1000;
/// How long the leader keeps an `AwaitNetwork` call open, with which an agent waits for all nodes to apply a network
/// state. After a timeout, the agent can call again.
const NETWORK_WAIT_MAX: Duration = Duration::from_secs(3);
/// Maximum number of agents' task status reports that wait to be committed to Raft.
const REPORTS_QUEUE_MAX: usize = 256;

/// The `Dispatcher` gRPC service. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Dispatcher {
    inner: Arc<DispatcherInner>,
}

struct DispatcherInner {
    replicator: RaftNode,
    sessions: SessionRegistry,
    machines: NodeMachines,
    history: StoreHistory,
    /// Tells this manager from a copy of it.
    instance: u64,
    /// Why this manager must stop, once a successor has said so.
    dismissal: watch::Sender<Option<Error>>,
    absent_workers: AbsentWorkerWaits,
    tunnels: NodeTunnels,
    routes: AgentChangeNotifier,
    reports: mpsc::Sender<TaskStatusReport>,
    streams: TaskTracker,
    stop: CancellationToken,
    /// This manager's address, sent to agents while the store lists no managers.
    own_address: String,
    refusals: Arc<RejectionLog>,
}

/// The dispatcher's background work, which tracks heartbeats, commits task statuses and notifies agents of changes. The
/// manager must run it with [`Self::run`].
pub(crate) struct DispatcherLoop {
    inner: Arc<DispatcherInner>,
    reports: mpsc::Receiver<TaskStatusReport>,
}

/// Creates the dispatcher service and its background loop.
pub(crate) fn new_dispatcher(
    replicator: RaftNode,
    tunnels: NodeTunnels,
    own_address: String,
    refusals: Arc<RejectionLog>,
    stop: CancellationToken,
) -> (Dispatcher, DispatcherLoop) {
    let (sender, reports) = mpsc::channel(REPORTS_QUEUE_MAX);
    let inner = Arc::new(DispatcherInner {
        replicator,
        sessions: SessionRegistry::default(),
        machines: NodeMachines::default(),
        history: StoreHistory::default(),
        instance: rand::random(),
        dismissal: watch::Sender::new(None),
        absent_workers: AbsentWorkerWaits::default(),
        tunnels,
        routes: AgentChangeNotifier::default(),
        reports: sender,
        streams: TaskTracker::new(),
        stop,
        own_address,
        refusals,
    });
    (Dispatcher { inner: inner.clone() }, DispatcherLoop { inner, reports })
}

impl DispatcherLoop {
    /// Runs until the manager stops. An error is fatal to the manager.
    pub(crate) async fn run(self) -> Result<(), Error> {
        let inner = &self.inner;
        let work = async {
            tokio::try_join!(
                heartbeat::run_heartbeat_monitor(&inner.replicator, &inner.sessions, &inner.stop)
                    .instrument(tracing::debug_span!("heartbeats")),
                task_status_batching::run_status_commit_loop(&inner.replicator, self.reports, &inner.stop)
                    .instrument(tracing::debug_span!("task_statuses")),
                agent_change_notifier::run_agent_change_notifier(inner.replicator.store(), &inner.routes),
            )
        };
        tokio::select! {
            ended = work => ended.map(drop)?,
            // Cancel the loops at any point, since a write may wait forever for a quorum.
            () = inner.stop.cancelled() => {}
        }
        inner.sessions.clear();
        inner.streams.close();
        inner.streams.wait().await;
        Ok(())
    }
}

impl DispatcherInner {
    async fn mark_node_ready(
        &self,
        node: &NodeId,
        description: &NodeDescription,
        caller: &IncomingGrpcPeer,
        data_path: &str,
    ) -> ModelResult<()> {
        let address = effective_node_address(caller.address.ip(), &self.own_address);
        // If the node gives no data path address, use the address it connects from.
        let data_path = if data_path.is_empty() { &address } else { data_path };
        commit_as_leader(&self.replicator, |store, _, _| {
            Ok(((), mark_node_ready(store, node, description.clone(), &address, data_path)?))
        })
        .await
    }

    /// Returns the session with this id, if it belongs to the calling node.
    fn find_caller_session(&self, node: &NodeId, caller: &IncomingGrpcPeer, id: &str) -> Result<AgentSession, Status> {
        self.sessions.get(node, id).inspect_err(|_| {
            if self.sessions.belongs_to_other_node(node, id) {
                self.refusals
                    .log_rejection(caller.address.ip(), format_args!("node {node} names the session of another node"));
            }
        })
    }

    /// Handles the end of a session's stream, after the agent or its connection went away.
    async fn handle_session_closed(&self, node: &NodeId, session: &AgentSession) {
        let was_present = self.sessions.mark_stream_closed(node, session);
        if was_present && !self.stop.is_cancelled() && self.replicator.is_leader() {
            let nodes = std::slice::from_ref(node);
            heartbeat::set_state_of_sessionless_nodes(
                &self.replicator,
                &self.sessions,
                nodes,
                NodeState::Disconnected,
                "",
            )
            .await;
        }
    }

    /// Waits a limited time until every node that is not down has applied the network state as of `index`. Returns
    /// false on timeout.
    async fn wait_for_network_applied(&self, index: u64) -> bool {
        let mut reports = self.routes.watch_network_state_progress();
        let until = Instant::now() + NETWORK_WAIT_MAX;
        loop {
            reports.borrow_and_update();
            if self.is_network_state_applied_everywhere(&self.replicator.store().snapshot(), index) {
                return true;
            }
            match tokio::time::timeout_at(until, reports.changed()).await {
                Ok(Ok(())) => {}
                // The sender lives as long as `self`, so this is the timeout.
                Ok(Err(_)) | Err(_) => return false,
            }
        }
    }

    fn is_network_state_applied_everywhere(&self, store: &skep_cluster::Store, index: u64) -> bool {
        let alive = store.nodes().filter(|node| node.status.state != NodeState::Down);
        self.routes.is_network_state_applied_everywhere(alive.map(|node| &node.id), index)
    }

    /// Fails unless this manager is the leader. The error carries the leader's address, if known.
    fn require_leadership(&self) -> Result<(), Status> {
        if self.stop.is_cancelled() {
            return Err(shutting_down_status());
        }
        if self.replicator.is_leader() {
            return Ok(());
        }
        let mut status = Status::unavailable("this manager is not the leader");
        let leader = self.replicator.leader().and_then(|leader| leader.address.parse().ok());
        if let Some(address) = leader {
            status.metadata_mut().insert(LEADER_METADATA, address);
        }
        Err(status)
    }

    /// A `caller` that has come over IPv6 may be unable to follow a redirect to IPv4.
    fn with_leader_ipv6(&self, mut redirect: Status, caller: IpAddr) -> Status {
        if caller.to_canonical().is_ipv6()
            && let Some(leader) = self.replicator.leader()
            && let Some(leader) = self.replicator.store().snapshot().node(leader.node_id.as_str())
            && let Some(address) = session_stream::unadvertised_ipv6_address(leader)
            && let Ok(value) = address.to_string().parse()
        {
            redirect.metadata_mut().insert(LEADER_IPV6_METADATA, value);
        }
        redirect
    }
}

fn shutting_down_status() -> Status {
    Status::unavailable("this manager is stopping")
}

#[tonic::async_trait]
impl skep_proto::dispatcher::dispatcher_server::Dispatcher for Dispatcher {
    type SessionStream = ReceiverStream<Result<SessionMessage, Status>>;
    type AssignmentsStream = ReceiverStream<Result<AssignmentsMessage, Status>>;
    type ContentsStream = secret_config_stream::SecretOrConfigChunkStream;
    type TunnelRequestsStream = ReceiverStream<Result<TunnelRequest, Status>>;
    type OpenTunnelStream = ReceiverStream<Result<TunnelPiece, Status>>;
    type ReachNodeStream = ReceiverStream<Result<TunnelPiece, Status>>;

    async fn session(&self, request: Request<SessionRequest>) -> Result<Response<Self::SessionStream>, Status> {
        let inner = &self.inner;
        let (node, caller) = authenticated_caller(&request)?;
        inner.require_leadership().map_err(|redirect| inner.with_leader_ipv6(redirect, caller.address.ip()))?;
        let request = request.into_inner();
        let description: NodeDescription = decode_dropping_unknown_fields(&request.description)?;
        let period = heartbeat::configured_heartbeat_period(&inner.replicator);
        check_generation(inner, &node, &description.hostname, request.generation)
            .await
            .map_err(error_to_grpc_status)?;
        let Some(stored) = inner.replicator.store().snapshot().node(node.as_str()).cloned() else {
            return Err(Status::permission_denied(
                "the node is not a member of this cluster: run skep swarm leave --force on it, and join again",
            ));
        };
        let machine = Machine::new(effective_node_address(caller.address.ip(), &inner.own_address), &description);
        let open = || inner.sessions.open_or_resume(&node, &request.session_id, period, Instant::now());
        let opened =
            cloned_nodes::open_session_unless_cloned(inner, &stored, (machine, request.was_refused), period, open)?;
        let (sender, receiver) = mpsc::channel(STREAM_QUEUE_MAX);
        let (done, ready) = oneshot::channel();
        let inner = self.inner.clone();
        // Spawned so that the session is still closed if the agent cancels this call while its node is being marked
        // ready.
        let span = tracing::debug_span!("agent_session", %node, address = %caller.address);
        let serve_session = async move {
            let marked = tokio::select! {
                marked = inner.mark_node_ready(&node, &description, &caller, &request.data_path_address) => marked,
                () = inner.stop.cancelled() => return,
            };
            if let Err(error) = &marked {
                tracing::debug!(%error, "cannot mark the node as ready");
            }
            let is_ready = marked.is_ok();
            if done.send(marked).is_ok() && is_ready {
                tracing::debug!("session opened");
                session_stream::serve_session_stream(&inner, &node, &opened, sender).await;
            }
            let reason = if !is_ready {
                "the node could not be marked as ready"
            } else if inner.stop.is_cancelled() {
                "the manager is stopping"
            } else if opened.ended.is_cancelled() {
                "the manager ended the session"
            } else {
                "the agent disconnected"
            };
            tracing::debug!(reason, "session closed");
            inner.handle_session_closed(&node, &opened).await;
        };
        self.inner.streams.spawn(serve_session.instrument(span));
        ready.await.map_err(|_| shutting_down_status())?.map_err(error_to_grpc_status)?;
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn heartbeat(&self, request: Request<HeartbeatRequest>) -> Result<Response<HeartbeatResponse>, Status> {
        let inner = &self.inner;
        inner.require_leadership()?;
        let (node, caller) = authenticated_caller(&request)?;
        let period = heartbeat::configured_heartbeat_period(&inner.replicator);
        let session = inner.find_caller_session(&node, &caller, &request.into_inner().session_id)?;
        inner.sessions.record_heartbeat(&node, &session.id, period, Instant::now())?;
        heartbeat::mark_connected_nodes_ready(&inner.replicator, &inner.sessions, std::slice::from_ref(&node)).await;
        cloned_nodes::update_warning(inner, &node).await;
        let period_ms = u64::try_from(period.as_millis()).unwrap_or(u64::MAX);
        Ok(Response::new(HeartbeatResponse { period_ms, generation: generation(&inner.replicator.store().snapshot()) }))
    }

    async fn leave(&self, request: Request<LeaveRequest>) -> Result<Response<LeaveResponse>, Status> {
        let inner = self.inner.clone();
        inner.require_leadership()?;
        let (node, caller) = authenticated_caller(&request)?;
        if cloned_nodes::has_session_elsewhere(
            &inner,
            &node,
            &effective_node_address(caller.address.ip(), &inner.own_address),
        ) {
            return Err(Status::already_exists("the node runs on another machine"));
        }
        // Spawned so that the node does not lose its heartbeat deadline if the agent cancels this call.
        let marked = self.inner.streams.spawn(async move {
            inner.sessions.remove(&node);
            heartbeat::mark_nodes_down(&inner.replicator, &inner.sessions, vec![node], heartbeat::LEFT_MESSAGE).await;
        });
        marked.await.map_err(|_| shutting_down_status())?;
        Ok(Response::new(LeaveResponse {}))
    }

    async fn update_task_status(
        &self,
        request: Request<UpdateTaskStatusRequest>,
    ) -> Result<Response<UpdateTaskStatusResponse>, Status> {
        self.inner.require_leadership()?;
        let (node, caller) = authenticated_caller(&request)?;
        let request = request.into_inner();
        self.inner.find_caller_session(&node, &caller, &request.session_id)?;
        if request.updates.len() > UPDATES_PER_REQUEST_MAX {
            return Err(Status::invalid_argument(format!("more than {UPDATES_PER_REQUEST_MAX} statuses in one call")));
        }
        let mut updates: Vec<(String, TaskStatus)> = Vec::with_capacity(request.updates.len());
        for update in request.updates {
            updates.push((update.task_id, decode_dropping_unknown_fields(&update.status)?));
        }
        for (task, status) in &updates {
            tracing::debug!(%node, task, state = status.state.as_str(), "task status received");
        }
        let (done, committed) = oneshot::channel();
        self.inner.reports.send(TaskStatusReport { node, updates, done }).await.map_err(|_| shutting_down_status())?;
        committed.await.map_err(|_| shutting_down_status())?.map_err(error_to_grpc_status)?;
        Ok(Response::new(UpdateTaskStatusResponse {}))
    }

    async fn assignments(
        &self,
        request: Request<AssignmentsRequest>,
    ) -> Result<Response<Self::AssignmentsStream>, Status> {
        self.inner.require_leadership()?;
        let (node, caller) = authenticated_caller(&request)?;
        let request = request.into_inner();
        let session = self.inner.find_caller_session(&node, &caller, &request.session_id)?;
        let (sender, receiver) = mpsc::channel(STREAM_QUEUE_MAX);
        let inner = self.inner.clone();
        let span = tracing::debug_span!("assignments", %node);
        let stream =
            async move { assignment_stream::serve_assignment_stream(&inner, &node, &session, &request, sender).await };
        self.inner.streams.spawn(stream.instrument(span));
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn contents(
        &self,
        request: Request<Streaming<ContentRequest>>,
    ) -> Result<Response<secret_config_stream::SecretOrConfigChunkStream>, Status> {
        self.inner.require_leadership()?;
        secret_config_stream::stream_chunks(self.inner.clone(), request).map(Response::new)
    }

    async fn tunnel_requests(
        &self,
        request: Request<TunnelRequestsRequest>,
    ) -> Result<Response<Self::TunnelRequestsStream>, Status> {
        self.inner.require_leadership()?;
        let (node, caller) = authenticated_caller(&request)?;
        let session = self.inner.find_caller_session(&node, &caller, &request.into_inner().session_id)?;
        let (sender, receiver) = mpsc::channel(node_tunnels::REQUESTS_QUEUED_MAX);
        self.inner.tunnels.register_agent(&node, sender.clone());
        let inner = self.inner.clone();
        self.inner.streams.spawn(async move {
            tokio::select! {
                () = sender.closed() => {}
                () = session_stream::wait_for_session_end(&inner, &session) => {}
            }
            inner.tunnels.unregister_agent(&node, &sender);
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn open_tunnel(
        &self,
        request: Request<Streaming<TunnelPiece>>,
    ) -> Result<Response<Self::OpenTunnelStream>, Status> {
        let (node, _) = authenticated_caller(&request)?;
        self.inner.tunnels.accept_opened_tunnel(&node, request.into_inner()).await.map(Response::new)
    }

    async fn reach_node(
        &self,
        request: Request<Streaming<TunnelPiece>>,
    ) -> Result<Response<Self::ReachNodeStream>, Status> {
        self.inner.require_leadership()?;
        self.inner.tunnels.relay_for_follower(request.into_inner()).await.map(Response::new)
    }

    async fn report_network(
        &self,
        request: Request<ReportNetworkRequest>,
    ) -> Result<Response<ReportNetworkResponse>, Status> {
        self.inner.require_leadership()?;
        let (node, caller) = authenticated_caller(&request)?;
        let request = request.into_inner();
        let session = self.inner.find_caller_session(&node, &caller, &request.session_id)?;
        let store = self.inner.replicator.store().snapshot();
        if request.generation <= generation(&store) {
            let index = index_of_generation(&store, request.generation);
            self.inner.routes.record_network_state_applied(&node, &session, index);
        }
        if store.node(node.as_str()).is_some_and(|node| node.feature_level() < Some(store_history::LEVEL)) {
            // An agent before 0.5 reports its generation only here. It cancels this call when it refuses its assignments.
            let inner = self.inner.clone();
            let checked = self.inner.streams.spawn(self.inner.stop.clone().run_until_cancelled_owned(async move {
                check_generation(&inner, &node, &node_name_by_id(&store, &node), request.generation).await
            }));
            checked.await.ok().flatten().ok_or_else(shutting_down_status)?.map_err(error_to_grpc_status)?;
        }
        Ok(Response::new(ReportNetworkResponse {}))
    }

    async fn report_peer_problems(
        &self,
        request: Request<ReportPeerProblemsRequest>,
    ) -> Result<Response<ReportPeerProblemsResponse>, Status> {
        self.inner.require_leadership()?;
        let (node, caller) = authenticated_caller(&request)?;
        let request = request.into_inner();
        self.inner.find_caller_session(&node, &caller, &request.session_id)?;
        let problems: Vec<_> = decode(&request.problems)?;
        let recorded = commit_as_leader(&self.inner.replicator, |store, _, _| {
            Ok(((), record_peer_problems(store, &node, &problems)?))
        });
        recorded.await.map_err(error_to_grpc_status)?;
        Ok(Response::new(ReportPeerProblemsResponse {}))
    }

    async fn await_network(
        &self,
        request: Request<AwaitNetworkRequest>,
    ) -> Result<Response<AwaitNetworkResponse>, Status> {
        self.inner.require_leadership()?;
        let (node, caller) = authenticated_caller(&request)?;
        let request = request.into_inner();
        let session = self.inner.find_caller_session(&node, &caller, &request.session_id)?;
        let index = index_of_generation(&self.inner.replicator.store().snapshot(), request.generation);
        let reached = tokio::select! {
            reached = self.inner.wait_for_network_applied(index) => reached,
            () = session_stream::wait_for_session_end(&self.inner, &session) => return Err(Status::unavailable("the session has ended")),
        };
        Ok(Response::new(AwaitNetworkResponse { reached }))
    }

    async fn attach_containers(
        &self,
        request: Request<AttachContainersRequest>,
    ) -> Result<Response<AttachContainersResponse>, Status> {
        let inner = &self.inner;
        inner.require_leadership()?;
        let (node, caller) = authenticated_caller(&request)?;
        let request = request.into_inner();
        inner.find_caller_session(&node, &caller, &request.session_id)?;
        let requested = decode(&request.requests)?;
        let attached =
            commit_as_leader(&inner.replicator, |store, _, _| replace_node_attachments(store, &node, &requested));
        let attached = encode(&attached.await.map_err(error_to_grpc_status)?);
        Ok(Response::new(AttachContainersResponse { attached }))
    }
}

/// Returns the address to record for a node whose connection comes from `seen`. For this manager's own agent, which
/// connects over loopback, that is the host in `own_address`. An IPv4-mapped IPv6 address is converted to plain IPv4.
fn effective_node_address(seen: IpAddr, own_address: &str) -> String {
    match seen.to_canonical() {
        seen if seen.is_loopback() => host_without_port(own_address),
        seen => seen.to_string(),
    }
}

/// Identifies the node that sent a request by its TLS client certificate.
fn authenticated_caller<T>(request: &Request<T>) -> Result<(NodeId, IncomingGrpcPeer), Status> {
    let caller = request.extensions().get::<IncomingGrpcPeer>().cloned();
    let caller = caller.ok_or_else(|| Status::internal("the caller is not known"))?;
    match &caller.peer {
        Some(peer) => Ok((peer.node_id.clone(), caller)),
        None => Err(Status::unauthenticated("this call needs a node certificate")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::SwarmInitOptions;
    use crate::manager::Manager;
    use crate::partition_tests::{admitted, config, eventually};
    use skep_identity::PeerIdentity;
    use skep_model::node::Role;
    use skep_proto::dispatcher::dispatcher_server::Dispatcher as _;

    /// Runs on one thread: a second one could make the node ready before the call first waits.
    #[tokio::test]
    async fn an_agent_that_leaves_while_its_session_opens_is_away() {
        let dir = tempfile::tempdir().unwrap();
        let manager = Manager::bootstrap_swarm(config(dir.path()), SwarmInitOptions::default()).await.unwrap();
        let identity = admitted(&manager, "hasty").await;
        let replicator = manager.replicator().clone();
        let stop = CancellationToken::new();
        let tunnels = NodeTunnels::new(replicator.clone(), identity, stop.clone());
        let (dispatcher, _loop) = new_dispatcher(replicator.clone(), tunnels, String::new(), Arc::default(), stop);
        let description = skep_proto::codec::encode(&NodeDescription::default());
        let mut request = Request::new(SessionRequest { description, ..SessionRequest::default() });
        let peer = PeerIdentity { node_id: "hasty".into(), role: Role::Worker, cluster_id: "c".into() };
        request.extensions_mut().insert(IncomingGrpcPeer { peer: Some(peer), address: "192.0.2.7:1".parse().unwrap() });

        check_generation(&dispatcher.inner, &"hasty".into(), "", 0).await.unwrap();

        // Cancel the call at its first wait, which is for Raft to commit that the node is ready.
        let mut call = dispatcher.session(request);
        assert!(futures_util::poll!(&mut call).is_pending());
        drop(call);
        let state = || replicator.store().snapshot().node("hasty").unwrap().status.state;
        eventually("the node that left is away", || state() == NodeState::Disconnected).await;
        manager.shutdown().await;
    }

    #[test]
    fn a_node_has_the_address_that_others_know_it_by() {
        let check = |seen: &str, expect: &str| {
            assert_eq!(effective_node_address(seen.parse().unwrap(), "[fd00::1]:2377"), expect, "{seen}");
        };
        check("192.0.2.7", "192.0.2.7");
        check("::ffff:192.0.2.7", "192.0.2.7");
        check("fd00::7", "fd00::7");
        for own in ["127.0.0.1", "::1", "::ffff:127.0.0.1"] {
            check(own, "fd00::1");
        }
    }
}
