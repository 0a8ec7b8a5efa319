//! Tunnels from managers to nodes. Nodes accept no connections, so the leader asks the node's agent to open one. Each
//! tunnel has its own connection, so that a slow reader blocks nothing else. Followers relay through the leader.

use crate::raft::{LeadershipState, RaftMember, RaftNode};
use futures_util::Stream;
use skep_identity::Identity;
use skep_model::id::NodeId;
use skep_model::node::NodeState;
use skep_model::{Error, ErrorKind, Result};
use skep_proto::dispatcher::dispatcher_client::DispatcherClient;
use skep_proto::dispatcher::{TunnelPiece, TunnelRequest};
use skep_proto::grpc_tunnel::{PIECES_QUEUED_MAX, build_tunnel_open_message, new_duplex_pipe, relay_over_grpc};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::io::DuplexStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Code, Status, Streaming};

/// Maximum number of open tunnels per node. Each followed log and each open shell uses one.
pub(crate) const TUNNELS_PER_NODE_MAX: usize = 128;
/// Maximum number of tunnel requests queued for an agent.
pub(crate) const REQUESTS_QUEUED_MAX: usize = 16;
/// Timeout for a node to open a requested tunnel. Also the timeout for the caller of a tunnel RPC to send its first
/// message, which identifies the tunnel or the node to connect to.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a Raft follower to get a tunnel to a node through the leader. It includes the time that the leader waits
/// for the node.
const FORWARD_MAX: Duration = Duration::from_secs(8);
/// How long opening a tunnel waits for the swarm to have a leader, and for a READY node to connect to that leader. It
/// is longer than an election takes on busy hosts.
const REACH_TIMEOUT: Duration = Duration::from_secs(5);
/// Retry interval when the presumed leader responds that it is not the leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

type ChunkSender = mpsc::Sender<Result<TunnelPiece, Status>>;
type TunnelRequestSender = mpsc::Sender<Result<TunnelRequest, Status>>;

/// Handle for opening tunnels from this manager to nodes. Cheap to clone.
#[derive(Clone)]
pub(crate) struct NodeTunnels {
    shared: Arc<NodeTunnelsInner>,
}

struct NodeTunnelsInner {
    replicator: RaftNode,
    identity: Identity,
    /// The tunnel request channel of each connected agent.
    listening: watch::Sender<BTreeMap<NodeId, TunnelRequestSender>>,
    state: Mutex<TunnelTable>,
    carriers: TaskTracker,
    stop: CancellationToken,
}

#[derive(Default)]
struct TunnelTable {
    /// Per-node limit on open tunnels. Kept across sessions, since tunnels outlive them.
    slots: BTreeMap<NodeId, Arc<Semaphore>>,
    /// Tunnels that were requested but not opened yet, by tunnel id.
    awaited: BTreeMap<String, PendingTunnel>,
}

struct PendingTunnel {
    node: NodeId,
    opened: oneshot::Sender<OpenedTunnel>,
}

/// A tunnel that the node has opened.
struct OpenedTunnel {
    incoming: Streaming<TunnelPiece>,
    outgoing: ChunkSender,
}

impl NodeTunnels {
    pub(crate) fn new(replicator: RaftNode, identity: Identity, stop: CancellationToken) -> Self {
        let listening = watch::Sender::default();
        let state = Mutex::default();
        let carriers = TaskTracker::new();
        let shared = NodeTunnelsInner { replicator, identity, listening, state, carriers, stop };
        Self { shared: Arc::new(shared) }
    }

    /// Opens a byte stream to the node's HTTP service. During a leader change, briefly waits for the new leader and for
    /// the node to reconnect.
    ///
    /// # Errors
    /// `Unavailable` if there is no leader, or the node is not connected or has too many open tunnels.
    pub(crate) async fn open_to_node(&self, node: &NodeId) -> Result<DuplexStream> {
        let give_up = Instant::now() + REACH_TIMEOUT;
        let mut leadership = self.shared.replicator.watch_leadership();
        loop {
            let leader = leadership.borrow_and_update().clone();
            let reached = match &leader {
                LeadershipState::Us => return self.request_tunnel_from_node(node, TunnelRequest::default()).await,
                LeadershipState::Other(leader) => self.open_via_leader(leader, node).await,
                LeadershipState::NoLeader { .. } => {
                    Err(Error::unavailable("the swarm does not have a leader at present"))
                }
            };
            if reached.is_ok() || !self.is_node_ready(node) || Instant::now() >= give_up {
                return reached;
            }
            // The manager that was asked may not know yet that it lost leadership, or may regain it without a visible
            // change here, so retry.
            let until = give_up.min(Instant::now() + RETRY_INTERVAL);
            if matches!(tokio::time::timeout_at(until, leadership.changed()).await, Ok(Err(_))) {
                return reached;
            }
        }
    }

    /// Opens a byte stream to the node's lease process. Only works on the leader.
    pub(crate) async fn open_to_lease_process(&self, node: &NodeId) -> Result<DuplexStream> {
        self.request_tunnel_from_node(node, TunnelRequest { renews_lease: true, ..TunnelRequest::default() }).await
    }

    /// Asks a node to open a tunnel for `purpose`, assigning the tunnel's id. Only works on the leader.
    pub(super) async fn request_tunnel_from_node(&self, node: &NodeId, purpose: TunnelRequest) -> Result<DuplexStream> {
        let slot = self.acquire_permit(node)?;
        let tunnel_id = hex::encode(rand::random::<[u8; 16]>());
        let (opened, response) = oneshot::channel();
        let requests = self.wait_for_agent_channel(node).await?;
        self.shared.lock_table().awaited.insert(tunnel_id.clone(), PendingTunnel { node: node.clone(), opened });
        // Also cleans up if the caller is cancelled.
        let _forget = PendingTunnelGuard { shared: &self.shared, tunnel_id: &tunnel_id };
        let request = TunnelRequest { tunnel_id: tunnel_id.clone(), ..purpose };
        requests.try_send(Ok(request)).map_err(|_| not_connected_error())?;
        match tokio::time::timeout(OPEN_TIMEOUT, response).await {
            Ok(Ok(tunnel)) => Ok(self.grpc_to_byte_stream(tunnel.incoming, tunnel.outgoing, Ok, Some(slot))),
            Ok(Err(_)) => Err(not_connected_error()),
            Err(_) => Err(Error::unavailable(format!("it did not open a stream within {OPEN_TIMEOUT:?}"))),
        }
    }

    /// Returns the request channel of the node's agent, waiting briefly if the agent is reconnecting.
    async fn wait_for_agent_channel(&self, node: &NodeId) -> Result<TunnelRequestSender> {
        let mut listening = self.shared.listening.subscribe();
        let found = async {
            loop {
                if let Some(requests) = listening.borrow_and_update().get(node) {
                    return Some(requests.clone());
                }
                if !self.is_node_ready(node) || listening.changed().await.is_err() {
                    return None;
                }
            }
        };
        tokio::time::timeout(REACH_TIMEOUT, found).await.ok().flatten().ok_or_else(not_connected_error)
    }

    fn is_node_ready(&self, node: &NodeId) -> bool {
        let store = self.shared.replicator.store().snapshot();
        store.node(node.as_str()).is_some_and(|node| node.status.state == NodeState::Ready)
    }

    fn acquire_permit(&self, node: &NodeId) -> Result<OwnedSemaphorePermit> {
        let slots = {
            let mut state = self.shared.lock_table();
            // Drop the entries of nodes without open tunnels, so that removed nodes do not leak.
            state.slots.retain(|_, slots| slots.available_permits() < TUNNELS_PER_NODE_MAX);
            let fresh = || Arc::new(Semaphore::new(TUNNELS_PER_NODE_MAX));
            state.slots.entry(node.clone()).or_insert_with(fresh).clone()
        };
        slots.try_acquire_owned().map_err(|_| {
            Error::unavailable(format!("{TUNNELS_PER_NODE_MAX} streams to it are open, which is the limit"))
        })
    }

    /// Opens a tunnel to `node` when this manager is a Raft follower. The tunnel is relayed by the leader, because
    /// agents connect only to the leader.
    async fn open_via_leader(&self, leader: &RaftMember, node: &NodeId) -> Result<DuplexStream> {
        let (outgoing, pieces) = mpsc::channel(PIECES_QUEUED_MAX);
        // Cannot fail: the queue is empty.
        let _ = outgoing.try_send(build_tunnel_open_message(node.as_str()));
        let reached = async {
            let channel = self.shared.identity.connect_to_manager(&leader.address).await?;
            let mut client = DispatcherClient::new(channel);
            client.reach_node(ReceiverStream::new(pieces)).await.map_err(|status| status_to_error(&status))
        };
        let response = tokio::time::timeout(FORWARD_MAX, reached).await;
        let response = response.map_err(|_| Error::unavailable("the leader does not respond"))??;
        Ok(self.grpc_to_byte_stream(response.into_inner(), outgoing, |piece| piece, None))
    }

    /// Runs on the leader, and relays a tunnel between a Raft follower and the node that the follower wants to reach.
    pub(crate) async fn relay_for_follower(
        &self,
        mut incoming: Streaming<TunnelPiece>,
    ) -> Result<ReceiverStream<Result<TunnelPiece, Status>>, Status> {
        let node = NodeId::from(read_tunnel_target(&mut incoming).await?.as_str());
        let towards_node = self
            .request_tunnel_from_node(&node, TunnelRequest::default())
            .await
            .map_err(crate::grpc_status::error_to_grpc_status)?;
        let (outgoing, pieces) = mpsc::channel(PIECES_QUEUED_MAX);
        self.spawn_relay(towards_node, incoming, outgoing, Ok, None);
        Ok(ReceiverStream::new(pieces))
    }

    /// Accepts a tunnel that an agent opens in response to a request.
    pub(crate) async fn accept_opened_tunnel(
        &self,
        node: &NodeId,
        mut incoming: Streaming<TunnelPiece>,
    ) -> Result<ReceiverStream<Result<TunnelPiece, Status>>, Status> {
        let tunnel_id = read_tunnel_target(&mut incoming).await?;
        let awaited = {
            let mut state = self.shared.lock_table();
            let asked = state.awaited.get(&tunnel_id).is_some_and(|awaited| awaited.node == *node);
            if asked { state.awaited.remove(&tunnel_id) } else { None }
        };
        let awaited = awaited.ok_or_else(|| Status::not_found("that tunnel was not requested from this node"))?;
        let (outgoing, pieces) = mpsc::channel(PIECES_QUEUED_MAX);
        let opened = awaited.opened.send(OpenedTunnel { incoming, outgoing });
        opened.map_err(|_| Status::cancelled("the tunnel is no longer needed"))?;
        Ok(ReceiverStream::new(pieces))
    }

    /// Registers the channel on which a node's agent receives tunnel requests, until [`NodeTunnels::unregister_agent`].
    pub(crate) fn register_agent(&self, node: &NodeId, requests: TunnelRequestSender) {
        self.shared.listening.send_modify(|listening| {
            listening.insert(node.clone(), requests);
        });
    }

    /// Unregisters an agent's request channel, unless a newer one has replaced it.
    pub(crate) fn unregister_agent(&self, node: &NodeId, requests: &TunnelRequestSender) {
        self.shared.listening.send_if_modified(|listening| {
            let is_it = listening.get(node).is_some_and(|known| known.same_channel(requests));
            is_it && listening.remove(node).is_some()
        });
    }

    fn grpc_to_byte_stream<O: Send + 'static>(
        &self,
        incoming: impl Stream<Item = Result<TunnelPiece, Status>> + Send + 'static,
        outgoing: mpsc::Sender<O>,
        wrap: fn(TunnelPiece) -> O,
        slot: Option<OwnedSemaphorePermit>,
    ) -> DuplexStream {
        let (ours, tunnels) = new_duplex_pipe();
        self.spawn_relay(tunnels, incoming, outgoing, wrap, slot);
        ours
    }

    fn spawn_relay<O: Send + 'static>(
        &self,
        io: DuplexStream,
        incoming: impl Stream<Item = Result<TunnelPiece, Status>> + Send + 'static,
        outgoing: mpsc::Sender<O>,
        wrap: fn(TunnelPiece) -> O,
        slot: Option<OwnedSemaphorePermit>,
    ) {
        let stop = self.shared.stop.clone();
        self.shared.carriers.spawn(async move {
            let _slot = slot;
            tokio::select! {
                () = stop.cancelled() => {}
                relayed_stream = relay_over_grpc(io, incoming, outgoing, wrap) => {
                    if let Err(error) = relayed_stream {
                        tracing::debug!(%error, "a tunnel was interrupted");
                    }
                }
            }
        });
    }
}

impl NodeTunnelsInner {
    fn lock_table(&self) -> MutexGuard<'_, TunnelTable> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A guard that removes a pending tunnel request from the table when dropped.
struct PendingTunnelGuard<'a> {
    shared: &'a NodeTunnelsInner,
    tunnel_id: &'a str,
}

impl Drop for PendingTunnelGuard<'_> {
    fn drop(&mut self) {
        self.shared.lock_table().awaited.remove(self.tunnel_id);
    }
}

async fn read_tunnel_target(incoming: &mut Streaming<TunnelPiece>) -> Result<String, Status> {
    let first = tokio::time::timeout(OPEN_TIMEOUT, incoming.message()).await;
    let first = first.map_err(|_| Status::deadline_exceeded("timed out waiting for the tunnel's first message"))??;
    first.map(|piece| piece.target).ok_or_else(|| Status::invalid_argument("an empty tunnel"))
}

/// Returns the error for a disconnected node. The caller adds the node's name.
fn not_connected_error() -> Error {
    Error::unavailable("it is not connected to the leader")
}

fn status_to_error(status: &Status) -> Error {
    let kind = if status.code() == Code::NotFound { ErrorKind::NotFound } else { ErrorKind::Unavailable };
    Error::new(kind, status.message())
}
