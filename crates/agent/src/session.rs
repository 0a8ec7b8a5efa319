//! Maintains one session with a manager at a time, reconnecting indefinitely. Tasks keep running without a session.
//!
//! The session has its own runtime. It only passes messages on, and leaves the work on them to the agent's runtime.

use crate::backoff::JitteredBackoff;
use crate::executor::Executor;
use crate::last_known_swarm_state::LastKnownSwarmState;
use crate::manager_addresses::{ManagerAddresses, local_manager_address, resolve_ip};
use crate::manager_dialer::ManagerDialer;
use crate::network_attachments::NetworkAttachments;
use crate::network_reconciler::NetworkReconciler;
use crate::node_assignments::AssignmentError;
use crate::peer_problem_reports::report_peer_problems;
use crate::reverse_tunnel::TunnelOpener;
use crate::secret_config_cache::{FetchError, SecretConfigFetcher};
use crate::seen_generation::SeenGeneration;
use crate::status_queue::StatusQueue;
use crate::task_db::TaskDb;
use skep_identity::root_cause_message;
use skep_model::node::{GrantedAttachments, Node, NodeDescription, Role};
use skep_model::{Error, ErrorKind};
use skep_proto::dispatcher::assignments_message::Kind;
use skep_proto::dispatcher::dispatcher_client::DispatcherClient;
use skep_proto::dispatcher::{
    AssignmentsMessage, AssignmentsRequest, AttachContainersRequest, AwaitNetworkRequest, HeartbeatRequest,
    ReportNetworkRequest, SessionMessage, SessionRequest, TunnelRequestsRequest,
};
use skep_proto::{LEADER_IPV6_METADATA, LEADER_METADATA, codec};
use skep_recurring::KeyedLogLimiter;
use std::collections::BTreeMap;
use std::error::Error as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tracing::Instrument;

/// Timeout for a single call to a manager.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const HEARTBEAT_PERIOD_DEFAULT: Duration = Duration::from_secs(5);
/// Range of the time between two heartbeats, as a fraction of the heartbeat period that the manager requires. It is
/// below 1 so that heartbeats do not arrive late.
const HEARTBEAT_SHARE: (f64, f64) = (0.8, 0.95);
/// Maximum number of consecutive leader redirects before backing off.
const REDIRECTS_MAX: usize = 4;
/// Pause between attempts while the leader waits for this node's session at another address to fall silent.
const UNDECIDED_DELAY: Duration = Duration::from_secs(1);
/// Maximum message size, which must fit a node's complete assignments with secrets and network state.
const MESSAGE_BYTES_MAX: usize = 128 * 1024 * 1024;

/// An assignments message for the task supervisor, with a channel for the result of applying it.
pub(crate) struct ApplyAssignmentsRequest {
    pub(crate) message: AssignmentsMessage,
    pub(crate) result: oneshot::Sender<Result<(), AssignmentError>>,
}

/// Why a session ended.
#[derive(Debug, thiserror::Error)]
enum SessionEndReason {
    #[error("no manager is known")]
    NoManager,
    #[error("{0}")]
    Connect(Error),
    #[error("no response within {CALL_TIMEOUT:?}")]
    Deadline,
    #[error("{}: {}", grpc_code_name(.0), status_error_message(.0))]
    Call(#[from] Status),
    #[error("the manager closed the session")]
    Closed,
    #[error(transparent)]
    AssignmentError(#[from] AssignmentError),
    #[error("cannot fetch a secret or config: {0}")]
    Content(#[from] FetchError),
    #[error("malformed session message: {0}")]
    Malformed(#[from] codec::DecodeError),
    #[error("the worker is gone")]
    TaskSupervisorGone,
    #[error("the heartbeats have stopped: {0}")]
    Heartbeats(#[from] tokio::task::JoinError),
    #[error("this node's description or certificate has changed")]
    Renewed,
}

impl SessionEndReason {
    fn has_code(&self, code: Code) -> bool {
        matches!(self, Self::Call(status) if status.code() == code)
    }

    /// Returns the leader's address if the session ended with a redirect.
    fn leader_redirect_address(&self) -> Option<String> {
        self.address_in_metadata(LEADER_METADATA)
    }

    fn address_in_metadata(&self, key: &str) -> Option<String> {
        let Self::Call(status) = self else { return None };
        status.metadata().get(key).and_then(|address| address.to_str().ok()).map(str::to_owned)
    }
}

fn grpc_code_name(status: &Status) -> String {
    format!("{:?}", status.code())
}

/// Returns the innermost cause of a status, which says why a connection broke, such as an expired certificate.
fn status_error_message(status: &Status) -> String {
    status.source().map_or_else(|| status.message().to_owned(), root_cause_message)
}

/// The state of the loop that keeps this node in a session with a manager.
pub(crate) struct SessionLoop {
    pub(crate) dial: Arc<dyn ManagerDialer>,
    /// Address of the manager to connect to first.
    pub(crate) first: Option<String>,
    pub(crate) managers: ManagerAddresses,
    /// Where this node's own manager listens, whenever it has one.
    pub(crate) listen_addr: Option<SocketAddr>,
    /// Receives the new addresses that managers announce after they have moved.
    pub(crate) notices: mpsc::Receiver<String>,
    pub(crate) description: watch::Receiver<NodeDescription>,
    pub(crate) data_path_address: String,
    pub(crate) worker: mpsc::Sender<ApplyAssignmentsRequest>,
    pub(crate) reporter: Arc<StatusQueue>,
    pub(crate) network: Arc<NetworkReconciler>,
    pub(crate) executor: Arc<dyn Executor>,
    pub(crate) db: TaskDb,
    pub(crate) view: watch::Sender<LastKnownSwarmState>,
    pub(crate) tunnels: Arc<TunnelOpener>,
    pub(crate) attachments: NetworkAttachments,
    pub(crate) contents: SecretConfigFetcher,
    pub(crate) generation: SeenGeneration,
    /// Whether a leader has refused this machine as a clone since its last session.
    pub(crate) was_refused: bool,
}

impl SessionLoop {
    /// Runs one session after another until `stop` is cancelled.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let mut backoff = JitteredBackoff::default();
        let troubles = KeyedLogLimiter::default();
        let mut leader = self.first.take();
        let mut redirects = 0;
        loop {
            let Some(address) = leader.take().or_else(|| self.managers.pick_next(&mut rand::rng())) else {
                self.handle_session_end(&SessionEndReason::NoManager);
                return;
            };
            let span = tracing::debug_span!("session", manager = address);
            tracing::debug!(parent: &span, "connecting");
            let ended = tokio::select! {
                ended = self.run_session(&address, &mut backoff).instrument(span.clone()) => ended,
                () = stop.cancelled() => return,
            };
            tracing::debug!(parent: &span, reason = %ended, redirect = ended.leader_redirect_address(), "session ended");
            if matches!(ended, SessionEndReason::Renewed) {
                leader = Some(address);
                continue;
            }
            // Also after a redirect: this node may reach the leader only at another address, which must get its turn.
            self.managers.record_connection_result(&address, false);
            if let Some(other) = ended.address_in_metadata(LEADER_IPV6_METADATA) {
                self.managers.add(&other);
            }
            leader = ended.leader_redirect_address().filter(|leader| *leader != address && redirects < REDIRECTS_MAX);
            if leader.is_some() {
                redirects += 1;
                continue;
            }
            redirects = 0;
            if ended.has_code(Code::AlreadyExists) && !std::mem::replace(&mut self.was_refused, true) {
                tracing::error!(reason = %ended, "the swarm refuses this machine");
            }
            if troubles.record_failure(&address, &ended, Instant::now()).is_some() {
                tracing::info!(manager = address, reason = %ended, "there is no session with a manager");
            }
            self.handle_session_end(&ended);
            let is_manager = self.view.borrow().node.as_ref().is_some_and(|node| node.role == Role::Manager);
            let delay = match is_manager {
                _ if ended.has_code(Code::Aborted) => {
                    leader = Some(address);
                    UNDECIDED_DELAY
                }
                true => backoff.next_delay_with_quick_retries(&mut rand::rng()),
                false => backoff.next_delay(&mut rand::rng()),
            };
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                Some(address) = self.notices.recv() => {
                    if self.managers.add(&address) {
                        tracing::info!(address, "a manager has moved");
                    }
                    leader = Some(address);
                }
                () = stop.cancelled() => return,
            }
        }
    }

    fn handle_session_end(&self, ended: &SessionEndReason) {
        self.view.send_modify(|view| {
            view.connected = false;
            view.error = ended.to_string();
        });
    }

    /// Runs one session, and returns why it ended.
    async fn run_session(&mut self, address: &str, backoff: &mut JitteredBackoff) -> SessionEndReason {
        let local =
            self.listen_addr.filter(|_| self.is_own_nat(address)).map(|it| local_manager_address(it).to_string());
        match self.try_run_session(local.as_deref().unwrap_or(address), backoff).await {
            Ok(never) => match never {},
            Err(ended) => ended,
        }
    }

    /// Whether this node's manager advertises `address` without having it. Many NATs do not lead a machine back to itself.
    fn is_own_nat(&self, address: &str) -> bool {
        self.view.borrow().node.as_ref().is_some_and(|node| {
            node.manager_status.as_ref().is_some_and(|status| status.address == address)
                && address.parse().is_ok_and(|it: SocketAddr| {
                    !it.ip().is_loopback() && !node.description.addresses.contains(&it.ip())
                })
        })
    }

    async fn try_run_session(
        &mut self,
        address: &str,
        backoff: &mut JitteredBackoff,
    ) -> Result<std::convert::Infallible, SessionEndReason> {
        let mut identity = self.dial.watch_tls_info();
        let channel = with_call_timeout(self.dial.dial(address)).await?.map_err(SessionEndReason::Connect)?;
        let mut client = DispatcherClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let mut described = self.description.clone();
        let mut description = described.borrow_and_update().clone();
        self.dial.add_tls_info_to_description(&mut description);
        let request = SessionRequest {
            description: codec::encode(&description),
            session_id: String::new(),
            data_path_address: self.data_path_address.clone(),
            generation: self.generation.get(),
            was_refused: Some(self.was_refused),
        };
        let mut messages = with_call_timeout(client.session(request)).await??.into_inner();
        let first = with_call_timeout(messages.message()).await??.ok_or(SessionEndReason::Closed)?;
        let session_id = first.session_id.clone();
        self.was_refused = false;
        let generation = self.generation.clone();
        let period = Duration::from_millis(first.heartbeat_period_ms);
        let period = if period.is_zero() { HEARTBEAT_PERIOD_DEFAULT } else { period };
        // A task of their own, because this one decodes large messages and waits for the disk.
        let heartbeats =
            send_heartbeats(client.clone(), session_id.clone(), period, self.contents.clone(), generation.clone());
        let heartbeats = AbortOnDropHandle::new(tokio::spawn(heartbeats.in_current_span()));
        self.view.send_modify(|view| (view.leader, view.sessions) = (address.to_owned(), view.sessions + 1));
        self.managers.record_connection_result(address, true);
        self.apply_session_message(first).await?;
        tracing::info!(manager = address, "session with the manager is up");

        let worker = self.worker.clone();
        let reporter = self.reporter.clone();
        let opener = self.tunnels.clone();
        let network = self.network.clone();
        let attachments = self.attachments.clone();
        let contents = self.contents.clone();
        let has_attachments =
            self.view.borrow().node.as_ref().is_some_and(|node| !node.container_attachments.is_empty());
        let executor = self.executor.clone();
        let has_problems = self.view.borrow().node.as_ref().is_some_and(|node| !node.tunnel_problems.is_empty());
        // Boxed because the combined future is large.
        let mut work = Box::pin(async {
            tokio::select! {
                ended = heartbeats => ended?,
                ended = receive_assignments(client.clone(), &session_id, address, worker, backoff, &generation) => ended,
                fetched = contents.run_fetch_loop(client.clone(), &session_id) => fetched.map_err(SessionEndReason::from),
                ended = send_status_reports(client.clone(), &session_id, &reporter, &contents) => ended,
                ended = serve_tunnel_requests(client.clone(), &session_id, address, &opener) => ended,
                ended = report_applied_network_state(client.clone(), &session_id, &network, &contents) => ended,
                ended = confirm_peers_applied_network_state(client.clone(), &session_id, &network, &contents) => ended,
                never = report_peer_problems(client.clone(), &session_id, &*executor, has_problems) => Ok(never),
                ended = sync_network_attachments(client.clone(), &session_id, (&attachments, has_attachments), &contents) => ended,
            }
        });
        loop {
            tokio::select! {
                ended = &mut work => return ended,
                message = messages.message() => self.apply_session_message(message?.ok_or(SessionEndReason::Closed)?).await?,
                () = wait_for_watch_change(identity.as_mut()) => return Err(SessionEndReason::Renewed),
                () = wait_for_watch_change(Some(&mut described)) => return Err(SessionEndReason::Renewed),
            }
        }
    }

    /// Applies a session message about this node and the managers.
    async fn apply_session_message(&mut self, message: SessionMessage) -> Result<(), SessionEndReason> {
        let node: Option<Node> = if message.node.is_empty() { None } else { Some(codec::decode(&message.node)?) };
        let before = self.managers.addresses();
        self.managers.replace_all(&message.managers, &self.view.borrow().leader);
        let addresses = self.managers.addresses();
        if addresses != before
            && let Err(error) = self.db.put_manager_addresses(&addresses).await
        {
            tracing::warn!(%error, "cannot record the managers' addresses");
        }
        self.view.send_modify(|view| {
            view.connected = true;
            view.error.clear();
            if node.is_some() {
                view.node = node;
            }
            if !message.root_ca_pem.is_empty() {
                view.trust_root_pem = message.root_ca_pem;
            }
            view.managers = message.managers.iter().map(|m| (m.node_id.as_str().into(), m.address.clone())).collect();
        });
        Ok(())
    }
}

/// Waits until the value in the watch channel `last_sent` changes, which means that the copy sent to the manager at the
/// start of the session is outdated. Never returns if `last_sent` is `None` or its sender is gone.
async fn wait_for_watch_change<T>(last_sent: Option<&mut watch::Receiver<T>>) {
    let changed = match last_sent {
        Some(last_sent) => last_sent.changed().await.is_ok(),
        None => false,
    };
    if !changed {
        std::future::pending::<()>().await;
    }
}

async fn with_call_timeout<T>(call: impl Future<Output = T>) -> Result<T, SessionEndReason> {
    tokio::time::timeout(CALL_TIMEOUT, call).await.map_err(|_| SessionEndReason::Deadline)
}

/// Awaits a call with a timeout that is extended while secret or config chunks are arriving.
async fn await_with_idle_timeout<T>(
    contents: &SecretConfigFetcher,
    call: impl Future<Output = T>,
) -> Result<T, SessionEndReason> {
    contents.with_idle_timeout(CALL_TIMEOUT, call).await.ok_or(SessionEndReason::Deadline)
}

async fn send_heartbeats(
    mut client: DispatcherClient<Channel>,
    session_id: String,
    mut period: Duration,
    contents: SecretConfigFetcher,
    generation: SeenGeneration,
) -> Result<std::convert::Infallible, SessionEndReason> {
    loop {
        let share = rand::random_range(HEARTBEAT_SHARE.0..HEARTBEAT_SHARE.1);
        tokio::time::sleep(period.mul_f64(share)).await;
        let request = HeartbeatRequest { session_id: session_id.clone() };
        let response = await_with_idle_timeout(&contents, client.heartbeat(request)).await??.into_inner();
        generation.advance_to(response.generation);
        if response.period_ms > 0 {
            period = Duration::from_millis(response.period_ms);
        }
    }
}

/// Receives assignments from the manager and passes them on to be applied. The reconnect back-off is reset only once
/// assignments have been applied, so that a session that fails earlier is not retried immediately.
async fn receive_assignments(
    mut client: DispatcherClient<Channel>,
    session_id: &str,
    leader_address: &str,
    worker: mpsc::Sender<ApplyAssignmentsRequest>,
    backoff: &mut JitteredBackoff,
    generation: &SeenGeneration,
) -> Result<std::convert::Infallible, SessionEndReason> {
    let leader_ip = resolve_ip(leader_address).await.map(|ip| ip.to_string()).unwrap_or_default();
    let request = AssignmentsRequest { session_id: session_id.to_owned(), asks_for_contents: true, leader_ip };
    let mut stream = with_call_timeout(client.assignments(request)).await??.into_inner();
    loop {
        let message = stream.message().await?.ok_or(SessionEndReason::Closed)?;
        tracing::debug!(
            kind = message.kind().as_str_name(),
            generation = message.results_in,
            changes = message.changes.len(),
            "assignments received"
        );
        let kind = message.kind();
        let results_in = message.results_in;
        let (result, applied) = oneshot::channel();
        worker
            .send(ApplyAssignmentsRequest { message, result })
            .await
            .map_err(|_| SessionEndReason::TaskSupervisorGone)?;
        applied.await.map_err(|_| SessionEndReason::TaskSupervisorGone)??;
        match kind {
            Kind::Complete => generation.reset_to(results_in),
            Kind::Incremental => generation.advance_to(results_in),
        }
        backoff.reset();
    }
}

async fn send_status_reports(
    mut client: DispatcherClient<Channel>,
    session_id: &str,
    reporter: &StatusQueue,
    contents: &SecretConfigFetcher,
) -> Result<std::convert::Infallible, SessionEndReason> {
    loop {
        let batch = reporter.next_batch().await;
        let request = batch.to_request(session_id);
        let tasks = request.updates.len();
        match await_with_idle_timeout(contents, client.update_task_status(request)).await? {
            Ok(_) => {
                tracing::debug!(tasks, "task statuses reported");
                reporter.acknowledge(&batch);
            }
            Err(status) if is_permanent_rejection(&status) => {
                tracing::warn!(%status, "the manager rejected a status report");
                reporter.acknowledge(&batch);
            }
            Err(status) => return Err(status.into()),
        }
    }
}

/// Opens the tunnels that the manager asks for.
async fn serve_tunnel_requests(
    mut client: DispatcherClient<Channel>,
    session_id: &str,
    address: &str,
    opener: &TunnelOpener,
) -> Result<std::convert::Infallible, SessionEndReason> {
    let request = TunnelRequestsRequest { session_id: session_id.to_owned() };
    let mut requests = match with_call_timeout(client.tunnel_requests(request)).await? {
        Ok(response) => response.into_inner(),
        // An older manager, which never requests tunnels.
        Err(status) if status.code() == Code::Unimplemented => std::future::pending().await,
        Err(status) => return Err(status.into()),
    };
    loop {
        opener.open(address, requests.message().await?.ok_or(SessionEndReason::Closed)?);
    }
}

/// Whenever this node has applied a new network state to the kernel, reports that state's generation (sequence number)
/// to the manager. The current generation is reported first, because a new leader has not seen earlier reports.
async fn report_applied_network_state(
    mut client: DispatcherClient<Channel>,
    session_id: &str,
    network: &NetworkReconciler,
    contents: &SecretConfigFetcher,
) -> Result<std::convert::Infallible, SessionEndReason> {
    let mut last_sent = None;
    loop {
        let generation = network.wait_for_applied_generation(last_sent).await;
        let request = ReportNetworkRequest { session_id: session_id.to_owned(), generation };
        await_with_idle_timeout(contents, client.report_network(request)).await??;
        tracing::debug!(generation, "network generation reported as applied");
        last_sent = Some(generation);
    }
}

/// Asks the manager whether all other nodes have applied a given generation (sequence number) of the network state. A
/// stopping task waits for this confirmation, because until then other nodes can still send it new connections.
async fn confirm_peers_applied_network_state(
    mut client: DispatcherClient<Channel>,
    session_id: &str,
    network: &NetworkReconciler,
    contents: &SecretConfigFetcher,
) -> Result<std::convert::Infallible, SessionEndReason> {
    loop {
        let generation = network.wait_for_unconfirmed_generation().await;
        let request = AwaitNetworkRequest { session_id: session_id.to_owned(), generation };
        if await_with_idle_timeout(contents, client.await_network(request)).await??.into_inner().reached {
            tracing::debug!(generation, "all nodes have applied the network generation");
            network.mark_generation_applied_by_all(generation);
        }
    }
}

/// Sends the attachment requests of standalone containers to the manager whenever they change. Sends nothing if the
/// node has no attachments and needs none.
async fn sync_network_attachments(
    mut client: DispatcherClient<Channel>,
    session_id: &str,
    (attachments, any): (&NetworkAttachments, bool),
    contents: &SecretConfigFetcher,
) -> Result<std::convert::Infallible, SessionEndReason> {
    let mut changes = attachments.subscribe_to_changes();
    let mut last_sent = if any { None } else { Some(BTreeMap::new()) };
    loop {
        let requested = attachments.requested_attachments();
        let mut ask_again = false;
        if last_sent.as_ref() != Some(&requested) {
            let request =
                AttachContainersRequest { session_id: session_id.to_owned(), requests: codec::encode(&requested) };
            let response = match await_with_idle_timeout(contents, client.attach_containers(request)).await? {
                Ok(response) => response.into_inner(),
                // A manager of an older version.
                Err(status) if status.code() == Code::Unimplemented => std::future::pending().await,
                Err(status) => return Err(status.into()),
            };
            let attached: GrantedAttachments = codec::decode(&response.attached)?;
            ask_again = attached.refused.values().any(|error| error.kind == ErrorKind::Unavailable);
            attachments.record_granted_attachments(attached);
            last_sent = (!ask_again).then_some(requested);
        }
        changes.wait_for_change(ask_again).await;
    }
}

/// Whether a gRPC error means that the manager will never accept a batch of task statuses. Retrying such a batch would
/// only block later statuses.
fn is_permanent_rejection(status: &Status) -> bool {
    matches!(status.code(), Code::PermissionDenied | Code::InvalidArgument)
}

#[cfg(test)]
#[path = "session_tests.rs"]
mod tests;
