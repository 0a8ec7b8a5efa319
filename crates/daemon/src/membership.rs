//! This node's swarm membership: creating, joining and leaving a swarm, and resuming the node's roles after a restart.
//! Implements the API's `swarm` calls.

mod address_change;
mod announce_leader_address;
mod greet_workers;
mod init;
mod join;
mod leave_raft;
pub(crate) mod preconditions;
mod unlock;

use crate::host_info;
use crate::manager_supervisor::{
    LocalManagerStatus, ManagerStartParams, ManagerSupervisor, run_manager_background_jobs,
};
use crate::mirror_adapter::MirrorAdapter;
use crate::netd_adapter::NetdAdapter;
use crate::swarm_settings::{CERTIFICATES, SwarmDirectory, SwarmSettings, unreadable_file_error};
use ipnet::IpNet;
use leave_raft::{leave_raft, wait_for_demotion};
use preconditions::check_may_leave;
use skep_agent::{
    Agent, AgentConfig, BindMountUses, EngineExecutor, Executor, HostShutdownHandle, LastKnownSwarmState, LeaseCommand,
    NetworkAttachments, NodeTemplateFields, ProxyCommand, StandbyHost,
};
use skep_api::backend::SystemInfo;
use skep_engine::Engine;
use skep_engine::network::GATEWAY_NETWORK;
use skep_identity::{CertStore, DataKeyStore, Identity, IdentityError};
use skep_manager::{ControlApi, Manager, ManagerConfig};
use skep_model::id::NodeId;
use skep_model::node::Role;
use skep_model::{Error, ErrorKind, Result};
use skep_netd::client::NetdClient;
use skep_netd::link::keys::LinkKeys;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

/// Delay between attempts to start this node's agent and manager from its saved swarm settings. Retrying helps because
/// the cause of a failure, such as a full disk, may be temporary.
const RESUME_INTERVAL: Duration = Duration::from_secs(30);
/// If the host shuts down while this node's swarm agent and manager are still starting, the daemon waits this long for
/// them. Notifying the swarm of the shutdown afterwards has its own timeout, `ANNOUNCE_TIMEOUT`.
const RESUME_WAIT_MAX: Duration = Duration::from_secs(20);
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long after the daemon's start a request about the swarm may be held. Boot scripts wait only for the socket.
const REQUEST_HOLD_MAX: Duration = Duration::from_secs(10);

/// The name of the agent's state directory.
const WORKER_DIR: &str = "worker";

/// The components and settings that this node's agent and manager depend on.
pub(crate) struct AgentAndManagerDependencies {
    pub(crate) engine: Engine,
    pub(crate) netd: NetdClient,
    pub(crate) system: watch::Receiver<SystemInfo>,
    pub(crate) store: SwarmDirectory,
    /// The address or interface to advertise if the user names none.
    pub(crate) default_advertise_addr: String,
    pub(crate) proxy: ProxyCommand,
    pub(crate) lease: LeaseCommand,
    /// Lies outside `store`, which is emptied when the node leaves its swarm.
    pub(crate) bind_mount_uses_file: PathBuf,
    pub(crate) job_settings: crate::leader_jobs::JobSettings,
    /// The manager's dedicated runtime, so that no other work in the daemon delays it.
    pub(crate) manager_runtime: Handle,
    /// See [`AgentConfig::session_runtime`].
    pub(crate) session_runtime: Handle,
    /// The tokio runtime on which the swarm agent is started. Otherwise an agent started by an API request would run on
    /// the API's high-priority threads, and the HTTPS proxy that the agent spawns would inherit that priority.
    pub(crate) agent_runtime: Handle,
}

/// Handle to this node's swarm roles (agent and manager). Cheap to clone.
#[derive(Clone)]
pub(crate) struct SwarmMembership {
    pub(crate) shared: Arc<MembershipController>,
}

pub(crate) struct MembershipController {
    pub(crate) deps: AgentAndManagerDependencies,
    /// Holds the key that encrypts this manager's files, and the swarm's unlock key once the user provides it.
    pub(crate) vault: DataKeyStore,
    /// Held while the node joins, changes its address or leaves.
    pub(crate) changing: Mutex<()>,
    state: watch::Sender<MembershipState>,
    /// Unset if the node was in no swarm when the daemon started.
    holds_requests_until: OnceLock<Instant>,
}

#[derive(Clone)]
pub(crate) enum MembershipState {
    Outside,
    /// The node is starting its swarm agent and manager, or is joining or leaving a swarm.
    Pending,
    Participant(Arc<JoinedNode>),
    /// The node is a manager whose encrypted state is locked until the user provides the swarm's unlock key.
    Locked(Arc<SwarmSettings>),
    /// Restarting the agent and manager from the saved settings failed with this error, and will be retried.
    Broken(String),
}

/// The state of this node while it belongs to a swarm. Holds the running agent and, if the node has the manager role,
/// the running manager.
pub(crate) struct JoinedNode {
    pub(crate) settings: SwarmSettings,
    pub(crate) node_id: NodeId,
    pub(crate) view: watch::Receiver<LastKnownSwarmState>,
    pub(crate) manager: watch::Receiver<LocalManagerStatus>,
    pub(crate) attachments: NetworkAttachments,
    /// The running agent and manager. Set to `None` when they are stopped.
    parts: Mutex<Option<RunningAgentAndManager>>,
}

impl JoinedNode {
    /// Returns the handle to this node's manager, or `None` if no manager is running.
    pub(crate) fn manager_handle(&self) -> Option<ControlApi> {
        self.manager.borrow().control.clone()
    }

    pub(crate) fn is_manager(&self) -> bool {
        self.manager.borrow().wanted
    }
}

struct RunningAgentAndManager {
    identity: Identity,
    agent: Agent,
    supervisor: ManagerSupervisor,
}

impl RunningAgentAndManager {
    /// Stops the agent and the manager. Containers and settings are kept.
    async fn shutdown(self) {
        self.agent.shutdown().await;
        self.supervisor.shutdown().await;
    }
}

impl SwarmMembership {
    pub(crate) fn new(deps: AgentAndManagerDependencies) -> Self {
        let vault = ManagerConfig::data_key_store_for_dir(deps.store.directory());
        let shared = MembershipController {
            deps,
            vault,
            changing: Mutex::new(()),
            state: watch::Sender::new(MembershipState::Outside),
            holds_requests_until: OnceLock::new(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Restarts the agent and manager from the saved settings. This runs in the background, so that the API can already
    /// serve requests.
    pub(crate) fn resume_in_background(&self) {
        // Unreadable settings are reported by the background task and do not block the rest of the daemon.
        if !matches!(self.shared.deps.store.load_settings(), Ok(None)) {
            self.shared.set_state(MembershipState::Pending);
            self.shared.holds_requests_until.get_or_init(|| Instant::now() + REQUEST_HOLD_MAX);
        }
        tokio::spawn(self.shared.clone().resume_with_retry());
        tokio::spawn(self.shared.clone().watch_host_addresses());
    }

    /// Stops the agent and the manager. Containers and settings are kept.
    pub(crate) async fn shutdown(&self) {
        let _changing = self.shared.changing.lock().await;
        if let MembershipState::Participant(participant) = self.shared.state()
            && let Some(parts) = participant.parts.lock().await.take()
        {
            parts.shutdown().await;
        }
    }

    /// Prepares this swarm node for a host shutdown. Waits, with a timeout, until a manager has recorded that the node
    /// is shutting down, after which the node gets no new tasks. Returns a handle for stopping the node's tasks, or
    /// `None` if no agent is running.
    pub(crate) async fn announce_host_shutdown(&self) -> Option<HostShutdownHandle> {
        let mut state = self.shared.state.subscribe();
        // A daemon that has just started may still be starting its agent.
        let settled = state.wait_for(|state| !matches!(state, MembershipState::Pending));
        let state = tokio::time::timeout(RESUME_WAIT_MAX, settled).await.ok()?.ok()?.clone();
        let MembershipState::Participant(participant) = state else { return None };
        let mut view = participant.view.clone();
        let known = view.wait_for(|view| view.node.as_ref().is_some_and(|node| node.description.shutting_down));
        if tokio::time::timeout(ANNOUNCE_TIMEOUT, known).await.is_err() {
            tracing::info!("no manager has confirmed that this node is shutting down");
        }
        participant.parts.lock().await.as_ref().map(|parts| parts.agent.host_shutdown_handle())
    }

    /// Makes the agent, if it is running, send the swarm's network state to the network daemon (netd) again.
    pub(crate) async fn resync_network(&self) {
        let MembershipState::Participant(participant) = self.shared.state() else { return };
        if let Some(parts) = participant.parts.lock().await.as_ref() {
            parts.agent.resync_network();
        }
    }

    pub(crate) fn is_in_swarm(&self) -> bool {
        !matches!(self.shared.state(), MembershipState::Outside)
    }

    pub(crate) fn manager_runtime(&self) -> Handle {
        self.shared.deps.manager_runtime.clone()
    }

    /// Runs a membership change to completion even if the requesting client disconnects.
    pub(crate) async fn run_uncancellable<T, F>(&self, change: impl FnOnce(Arc<MembershipController>) -> F) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        run_on_runtime(&self.shared.deps.agent_runtime, change(self.shared.clone())).await
    }
}

/// Runs `work` to completion on `runtime`, even if the caller is cancelled.
async fn run_on_runtime<T: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    runtime.spawn(work).await.map_err(|e| Error::internal(format!("the role change panicked: {e}")))?
}

impl MembershipController {
    pub(crate) fn state(&self) -> MembershipState {
        self.state.borrow().clone()
    }

    /// Waits until the agent and the manager have started or failed, but only within [`REQUEST_HOLD_MAX`].
    pub(crate) async fn wait_until_resumed(&self) {
        let Some(deadline) = self.holds_requests_until.get().filter(|until| Instant::now() < **until) else { return };
        let resumed = async {
            let mut state = self.state.subscribe();
            let state = state.wait_for(|state| !matches!(state, MembershipState::Pending)).await?.clone();
            let MembershipState::Participant(participant) = state else { return Ok(()) };
            let mut manager = participant.manager.clone();
            let is_settled =
                |status: &LocalManagerStatus| !status.wanted || status.control.is_some() || !status.error.is_empty();
            manager.wait_for(is_settled).await.map(drop)
        };
        if !matches!(tokio::time::timeout_at(*deadline, resumed).await, Ok(Ok(()))) {
            tracing::debug!("a request goes on before this node has resumed its role in the swarm");
        }
    }

    fn set_state(&self, state: MembershipState) {
        self.state.send_replace(state);
    }

    /// Restarts the agent and manager from the saved settings, and retries whenever that fails.
    async fn resume_with_retry(self: Arc<Self>) {
        let mut state = self.state.subscribe();
        loop {
            let changing = self.changing.lock().await;
            if matches!(self.state(), MembershipState::Pending | MembershipState::Broken(_)) {
                self.resume_from_saved_settings().await;
            }
            drop(changing);
            if state.wait_for(|state| matches!(state, MembershipState::Broken(_))).await.is_err() {
                return;
            }
            tokio::time::sleep(RESUME_INTERVAL).await;
        }
    }

    async fn resume_from_saved_settings(&self) {
        let resumed = async {
            match self.deps.store.load_settings()? {
                None => Ok(MembershipState::Outside),
                Some(settings) if settings.leaving => {
                    self.clean_up_after_leaving().await.map(|()| MembershipState::Outside)
                }
                Some(settings) => self.resume_agent_and_manager(settings).await,
            }
        };
        self.set_state(resumed.await.unwrap_or_else(|error: Error| {
            tracing::error!(%error, retry_in = ?RESUME_INTERVAL, "cannot resume this node's swarm membership");
            MembershipState::Broken(error.message)
        }));
    }

    /// Restarts the agent, and also the manager if this node was one before the daemon stopped.
    async fn resume_agent_and_manager(&self, settings: SwarmSettings) -> Result<MembershipState> {
        let locked = |settings| {
            tracing::info!("this manager is locked: it waits for the unlock key");
            Ok(MembershipState::Locked(Arc::new(settings)))
        };
        let stored = match self.certificate_store().load() {
            Err(IdentityError::Locked) => return locked(settings),
            stored => stored.map_err(|error| unreadable_file_error(&self.certificates_directory(), &error))?,
        };
        let Some(parts) = stored else {
            // The agent's directory is only created after the node has an identity.
            if self.deps.store.directory().join(WORKER_DIR).exists() {
                return Err(unreadable_file_error(
                    &self.certificates_directory(),
                    &"this node's certificate is missing",
                ));
            }
            // `swarm init` or `swarm join` was interrupted before the node had an identity.
            self.deps.store.clear()?;
            return Ok(MembershipState::Outside);
        };
        let identity =
            Identity::new(&parts).map_err(|error| unreadable_file_error(&self.certificates_directory(), &error))?;
        // A worker may still have locked files from its time as a manager.
        if identity.role() == Role::Manager && self.vault.needs_unlocking()? {
            return locked(settings);
        }
        let settings = self.refresh_detected_addresses(settings).await?;
        self.start_agent_and_manager(settings, identity, None).await.map(MembershipState::Participant)
    }

    /// Updates this node's membership state with the result of `swarm init` or `swarm join`. After a failure, the swarm
    /// state on disk is deleted.
    fn record_init_or_join_result(&self, outcome: &Result<Arc<JoinedNode>>) -> Result<()> {
        match outcome {
            Ok(participant) => self.set_state(MembershipState::Participant(participant.clone())),
            Err(_) => {
                self.set_state(MembershipState::Outside);
                self.deps.store.clear()?;
            }
        }
        Ok(())
    }

    pub(crate) async fn leave_swarm(&self, force: bool) -> Result<()> {
        if let (false, MembershipState::Participant(participant)) = (force, self.state()) {
            wait_for_demotion(&participant).await;
        }
        let state = self.state();
        let settings = self.deps.store.load_settings();
        // With `--force`, unreadable settings are discarded along with everything else.
        let settings = if force { settings.unwrap_or_default() } else { settings? };
        // Ignore the settings of a swarm that the node has already begun to leave.
        let present = settings.as_ref().filter(|settings| !settings.leaving);
        check_may_leave(
            &state,
            present.is_some_and(|present| Manager::has_resumable_raft_state(&self.manager_config(present))),
            force,
        )?;
        let participant = if let MembershipState::Participant(participant) = state { Some(participant) } else { None };
        if let Some(participant) = participant.as_ref().filter(|participant| participant.is_manager()) {
            leave_raft(participant).await;
        }
        if let Some(settings) = settings {
            self.deps.store.save_settings(&SwarmSettings { leaving: true, ..settings })?;
        }
        self.set_state(MembershipState::Pending);
        let parts = match &participant {
            Some(participant) => participant.parts.lock().await.take(),
            None => None,
        };
        if let Some(parts) = parts {
            let leader = participant.as_ref().map(|participant| participant.view.borrow().leader.clone());
            match parts.agent.leave_swarm().await {
                Ok(()) => skep_agent::announce_leaving(&parts.identity, &leader.unwrap_or_default()).await,
                Err(error) => tracing::warn!(%error, "cannot remove all of the swarm's state; retrying once"),
            }
            parts.supervisor.shutdown().await;
        }
        let left = self.clean_up_after_leaving().await;
        self.set_state(match &left {
            Ok(()) => MembershipState::Outside,
            Err(error) => MembershipState::Broken(error.message.clone()),
        });
        left
    }

    /// Removes the swarm's tasks, networks and files from this node. Idempotent.
    async fn clean_up_after_leaving(&self) -> Result<()> {
        let executor = self.build_task_executor(NodeId::default());
        for task in executor.tasks_with_containers().await? {
            executor.remove(&task).await?;
        }
        for service in self.deps.engine.services_with_logs()? {
            self.deps.engine.forget_log_history(service).await?;
        }
        skep_history::usage::UsageFiles::new(self.deps.engine.data_root()).clear()?;
        skep_history::timeline::TimelineFiles::new(self.deps.engine.data_root()).clear()?;
        self.deps.lease.clear().await?;
        self.deps.engine.drop_mirror_snapshots().await?;
        executor.clear_network_state().await?;
        match self.deps.engine.network_remove(GATEWAY_NETWORK).await {
            // A standalone container may still be using the gateway network.
            Err(error) if !matches!(error.kind, ErrorKind::NotFound | ErrorKind::Forbidden) => return Err(error),
            _ => {}
        }
        self.deps.store.clear()
    }

    /// Starts the agent, and also the manager if the node's certificate has the manager role. If the caller has already
    /// started the manager, it passes it as `manager`.
    async fn start_agent_and_manager(
        &self,
        settings: SwarmSettings,
        identity: Identity,
        manager: Option<Manager>,
    ) -> Result<Arc<JoinedNode>> {
        let config = self.manager_config(&settings);
        // The local manager, if there is one, knows how to reach the others.
        let is_manager = manager.is_some() || Manager::has_resumable_raft_state(&config);
        let own = is_manager.then(|| skep_agent::local_manager_address(settings.bind_address()).to_string());
        let managers = own.into_iter().chain(settings.managers.clone()).collect();
        if let Err(error) = self.deps.engine.ensure_gateway_network().await {
            // Tasks that need the network try to create it again.
            tracing::warn!(%error, "cannot create the gateway network");
        }
        let link_keys = LinkKeys::open(self.deps.store.directory(), &self.deps.netd).await;
        let system = self.deps.system.clone();
        let description = host_info::watch_node_description(
            system,
            self.deps.engine.clone(),
            link_keys.watch_public_key(),
            self.deps.proxy.clone(),
        )
        .await;
        let (executor, standbys) = self.build_task_executor(identity.node_id()).with_swarm_membership(
            identity.clone(),
            settings.bind_address().ip(),
            description.clone(),
            self.deps.lease.clone(),
            BindMountUses::load(self.deps.bind_mount_uses_file.clone()),
        );
        let started = Agent::start(AgentConfig {
            state_dir: self.deps.store.directory().join(WORKER_DIR),
            identity: identity.clone(),
            certificates: self.certificate_store(),
            managers,
            listen_addr: Some(settings.bind_address()),
            description,
            data_path_address: settings.data_path_addr.clone(),
            lease: Some(self.deps.lease.clone()),
            session_runtime: self.deps.session_runtime.clone(),
            executor: Arc::new(executor.with_link_keys(link_keys)),
            task_api: Arc::new(TunneledApiRequestHandler(self.build_restricted_node_api(standbys))),
        })
        .await;
        let agent = match started {
            Ok(agent) => agent,
            Err(error) => {
                if let Some(manager) = manager {
                    manager.shutdown().await;
                }
                return Err(error);
            }
        };
        let node_id = identity.node_id();
        let params = ManagerStartParams {
            config,
            identity: identity.clone(),
            view: agent.watch_swarm_view(),
            managers: settings.managers.clone(),
            moved_from: settings.moved_from.clone(),
        };
        let supervisor = ManagerSupervisor::start(params, manager, &self.deps.manager_runtime);
        tokio::spawn(run_manager_background_jobs(
            self.deps.engine.clone(),
            identity.clone(),
            self.deps.job_settings.clone(),
            supervisor.watch_state(),
        ));
        tokio::spawn(greet_workers::greet_workers(supervisor.watch_state()));
        tokio::spawn(announce_leader_address::send_address_to_disconnected_workers(
            settings.clone(),
            identity.clone(),
            supervisor.watch_state(),
        ));
        Ok(Arc::new(JoinedNode {
            node_id,
            view: agent.watch_swarm_view(),
            attachments: agent.attachments(),
            manager: supervisor.watch_state(),
            parts: Mutex::new(Some(RunningAgentAndManager { identity, agent, supervisor })),
            settings,
        }))
    }

    /// Builds the restricted HTTP API through which managers access this node, for example to exec into its task
    /// containers.
    fn build_restricted_node_api(&self, standbys: StandbyHost) -> skep_api::RestrictedNodeApi {
        skep_api::RestrictedNodeApi::new(
            self.deps.engine.clone(),
            Arc::new(NetdAdapter(self.deps.netd.clone(), self.deps.proxy.clone())),
            Arc::new(MirrorAdapter(standbys)),
        )
    }

    fn build_task_executor(&self, node_id: NodeId) -> EngineExecutor {
        let node = NodeTemplateFields {
            id: node_id,
            hostname: self.deps.system.borrow().hostname.clone(),
            platform: host_info::platform(),
        };
        EngineExecutor::new(self.deps.engine.clone(), self.deps.netd.clone(), node, self.deps.proxy.clone())
    }

    fn certificate_store(&self) -> CertStore {
        CertStore::with_key_encryption(self.certificates_directory(), self.vault.clone())
    }

    fn certificates_directory(&self) -> PathBuf {
        self.deps.store.directory().join(CERTIFICATES)
    }

    fn manager_config(&self, settings: &SwarmSettings) -> ManagerConfig {
        ManagerConfig {
            state_dir: self.deps.store.directory().to_owned(),
            listen_addr: crate::advertise_address::with_both_families(settings.bind_address()),
            advertise_addr: settings.advertise_addr.clone(),
            vault: self.vault.clone(),
        }
    }

    /// Returns the subnets of this host's local container networks. Other nodes cannot reach this node at an address in
    /// them.
    fn local_network_subnets(&self) -> Vec<IpNet> {
        let networks = self.deps.engine.network_list();
        networks.iter().flat_map(|network| network.spec.ipam.iter().filter_map(|ipam| ipam.subnet)).collect()
    }
}

/// Serves the HTTP requests that managers tunnel to this node to access its task containers, using the ordinary Engine
/// API handlers.
struct TunneledApiRequestHandler(skep_api::RestrictedNodeApi);

#[async_trait::async_trait]
impl skep_agent::TunnelApiServer for TunneledApiRequestHandler {
    async fn serve(&self, connection: tokio::io::DuplexStream) {
        self.0.serve_connection(connection).await;
    }
}
