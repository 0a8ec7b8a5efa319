//! The agent, which runs the tasks that a manager assigns to this node and reports their status.
//!
//! Owns the node's session, its assignments, one loop per task, and the database of task records. Spawns the session
//! loop, the task supervisor, the network reconciler, the certificate renewal loop and the task loops.
//! [`Agent::shutdown`] stops them all but leaves containers running. The agent never decides what should run and never
//! reads the replicated store.

mod backoff;
mod bind_mount_disks;
mod bind_mount_uses;
mod certificate_renewal;
mod closed_ports;
mod container_spec;
mod engine_executor;
mod executor;
mod failure_reasons;
mod host_shutdown;
mod image_sharing;
mod join;
mod last_known_swarm_state;
mod lease_supervisor;
mod leave;
mod manager_addresses;
mod manager_announcements;
mod manager_dialer;
mod network_attachments;
mod network_inspect;
mod network_reconciler;
mod node_assignments;
mod peer_problem_reports;
mod project_paths;
mod proxy_supervisor;
mod pull_backoff;
mod reverse_tunnel;
mod secret_config_cache;
mod secret_config_files;
mod seen_generation;
mod session;
mod standby_host;
mod start_limit;
mod status_queue;
mod stopping_tasks;
mod task_db;
mod task_images;
mod task_loop;
mod task_readiness;
mod task_state_machine;
mod task_supervisor;
mod task_variables;
mod template;
#[cfg(test)]
mod testing;

pub use bind_mount_uses::BindMountUses;
pub use closed_ports::PortProblem;
pub use container_spec::{TASK_ID_LABEL, TASK_LABEL};
pub use engine_executor::EngineExecutor;
pub use executor::{ContainerWaitOutcome, Executor};
pub use host_shutdown::HostShutdownHandle;
pub use join::join_swarm;
pub use last_known_swarm_state::LastKnownSwarmState;
pub use lease_supervisor::LeaseCommand;
pub use leave::announce_leaving;
pub use manager_addresses::local_manager_address;
pub use network_attachments::{NetworkAttachmentGuard, NetworkAttachments};
pub use proxy_supervisor::ProxyCommand;
pub use reverse_tunnel::TunnelApiServer;
pub use standby_host::StandbyHost;
pub use task_state_machine::StartedContainer;
pub use template::NodeTemplateFields;

use futures_util::future::BoxFuture;
use manager_addresses::ManagerAddresses;
use manager_dialer::ManagerDialer;
use network_reconciler::{NetworkReconciler, SILENCE_MAX};
use reverse_tunnel::TunnelOpener;
use secret_config_cache::SecretConfigFetcher;
use seen_generation::SeenGeneration;
use session::{ApplyAssignmentsRequest, SessionLoop};
use skep_identity::{CertStore, Identity};
use skep_model::node::NodeDescription;
use skep_model::{Error, Result};
use status_queue::StatusQueue;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use task_db::TaskDb;
use task_loop::TaskLoopSharedResources;
use task_supervisor::TaskSupervisor;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Capacity of the channel that passes assignments from the session to the task supervisor. One is enough, because the
/// session waits until each message is applied.
const WORKER_QUEUE: usize = 1;
/// Timeout for sending the final status reports when the agent stops.
const LAST_REPORTS_MAX: Duration = Duration::from_secs(1);

/// Settings and handles that an agent starts with.
pub struct AgentConfig {
    /// Directory for the agent's task database.
    pub state_dir: PathBuf,
    pub identity: Identity,
    /// Store for renewed certificates.
    pub certificates: CertStore,
    /// Initial manager addresses (`host:port`), used along with those last recorded. The first is tried first.
    pub managers: Vec<String>,
    /// Address on which a worker node listens while it is disconnected from the managers, so that a manager whose
    /// address has changed can announce the new one.
    pub listen_addr: Option<SocketAddr>,
    /// The node's description, sent to the managers whenever it changes.
    pub description: watch::Receiver<NodeDescription>,
    /// Host address to which other nodes send overlay network traffic for this node.
    pub data_path_address: String,
    /// Runs the session with the leader and its connection. The leader marks a node as down whose heartbeats are late,
    /// so this runtime must have a high priority and run no container work.
    pub session_runtime: Handle,
    pub executor: Arc<dyn Executor>,
    /// The lease process, to which the leader's renewals are relayed.
    pub lease: Option<LeaseCommand>,
    /// Serves managers' API requests for task containers.
    pub task_api: Arc<dyn TunnelApiServer>,
}

/// A running agent.
pub struct Agent {
    stop: CancellationToken,
    loops: TaskTracker,
    worker: JoinHandle<TaskSupervisor>,
    reporter: Arc<StatusQueue>,
    network: Arc<NetworkReconciler>,
    executor: Arc<dyn Executor>,
    db: TaskDb,
    view: watch::Receiver<LastKnownSwarmState>,
    attachments: NetworkAttachments,
    host_shutdown: HostShutdownHandle,
}

impl Agent {
    /// Resumes the node's recorded tasks and starts connecting to a manager. Returns without waiting for the
    /// connection.
    ///
    /// # Errors
    /// The task database cannot be opened.
    pub fn start(config: AgentConfig) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            let dial: Arc<dyn ManagerDialer> = Arc::new(config.identity.clone());
            let agent = Self::start_with_dialer(&config, dial).await?;
            let identity = config.identity;
            let store = config.certificates;
            agent.loops.spawn(certificate_renewal::run_renewal_loop(
                identity,
                store,
                agent.view.clone(),
                agent.stop.clone(),
            ));
            Ok(agent)
        })
    }

    async fn start_with_dialer(config: &AgentConfig, dial: Arc<dyn ManagerDialer>) -> Result<Self> {
        let directory = config.state_dir.clone();
        let opened = tokio::task::spawn_blocking(move || TaskDb::open(&directory)).await;
        let db = opened.map_err(|e| Error::internal(e.to_string()))??;
        let reporter = Arc::new(StatusQueue::default());
        let network = Arc::new(NetworkReconciler::new());
        let contents = SecretConfigFetcher::default();
        let host_shutdown = HostShutdownHandle::default();
        let shared = Arc::new(TaskLoopSharedResources {
            stopping: Default::default(),
            executor: config.executor.clone(),
            db: db.clone(),
            reporter: reporter.clone(),
            network: network.clone(),
            dependencies: std::sync::RwLock::default(),
            contents: contents.clone(),
            has_assignments: watch::Sender::new(false),
            troubles: Default::default(),
            host_shutdown: host_shutdown.clone(),
        });
        let worker = TaskSupervisor::resume_recorded_tasks(shared)?;
        let (sender, receiver) = mpsc::channel(WORKER_QUEUE);
        let (view_sender, view) = watch::channel(LastKnownSwarmState::default());
        let stop = CancellationToken::new();
        let loops = TaskTracker::new();
        let tunnels = TunnelOpener::new(
            dial.clone(),
            config.task_api.clone(),
            config.executor.clone(),
            config.lease.clone(),
            loops.clone(),
            stop.clone(),
        );
        let attachments = NetworkAttachments::new(config.executor.clone(), network.clone());
        let (heard, notices) = mpsc::channel(1);
        if let Some(address) = config.listen_addr {
            let listening =
                manager_announcements::listen_while_disconnected(config.identity.clone(), address, view.clone(), heard);
            loops.spawn(stop.clone().run_until_cancelled_owned(listening));
        }
        let generation = SeenGeneration::load(&db)?;
        loops.spawn(generation.keep_saved(db.clone(), stop.clone()));
        let sessions = SessionLoop {
            generation,
            was_refused: false,
            notices,
            dial,
            listen_addr: config.listen_addr,
            first: config.managers.first().cloned(),
            managers: ManagerAddresses::new(config.managers.iter().cloned().chain(db.load_manager_addresses()?)),
            description: config.description.clone(),
            data_path_address: config.data_path_address.clone(),
            worker: sender,
            reporter: reporter.clone(),
            network: network.clone(),
            db: db.clone(),
            executor: config.executor.clone(),
            view: view_sender,
            tunnels: Arc::new(tunnels),
            attachments: attachments.clone(),
            contents,
        };
        let reconciler = network.clone();
        let executor = config.executor.clone();
        let reconciler_stop = stop.clone();
        loops.spawn(async move { reconciler.run(executor, reconciler_stop).await });
        let reconciler = network.clone();
        let executor = config.executor.clone();
        let sessions_view = view.clone();
        loops.spawn(stop.clone().run_until_cancelled_owned(async move {
            reconciler.report_manager_outages_to_dns(executor.as_ref(), sessions_view, SILENCE_MAX).await;
        }));
        let executor = config.executor.clone();
        let executor_view = view.clone();
        loops.spawn(
            stop.clone().run_until_cancelled_owned(async move { executor.run_background_work(executor_view).await }),
        );
        loops.spawn_on(sessions.run(stop.clone()), &config.session_runtime);
        let worker = tokio::spawn(run_task_supervisor(worker, receiver, stop.clone()));
        let executor = config.executor.clone();
        Ok(Self { stop, loops, worker, reporter, network, executor, db, view, attachments, host_shutdown })
    }

    /// Returns the agent's current view of the swarm.
    pub fn last_known_swarm_state(&self) -> LastKnownSwarmState {
        self.view.borrow().clone()
    }

    /// Subscribes to the agent's view of the swarm.
    pub fn watch_swarm_view(&self) -> watch::Receiver<LastKnownSwarmState> {
        self.view.clone()
    }

    /// Returns the handle for attaching standalone containers to swarm networks.
    pub fn attachments(&self) -> NetworkAttachments {
        self.attachments.clone()
    }

    /// Returns the handle that stops this node's tasks when the host goes down.
    pub fn host_shutdown_handle(&self) -> HostShutdownHandle {
        self.host_shutdown.clone()
    }

    /// Resends the swarm's network state to netd after netd has restarted.
    pub fn resync_network(&self) {
        self.network.resend_state_to_netd();
    }

    /// Stops the agent. Containers keep running and are adopted at the next start.
    pub async fn shutdown(self) {
        if let Some(mut worker) = self.stop_background_loops().await {
            worker.stop_task_loops().await;
        }
    }

    /// Stops the agent and removes all task containers, the swarm's networks and the task database.
    ///
    /// # Errors
    /// Something could not be removed. Everything else is still removed.
    pub async fn leave_swarm(self) -> Result<()> {
        let executor = self.executor.clone();
        let network_db = self.db.clone();
        let removed = match self.stop_background_loops().await {
            Some(mut worker) => worker.remove_all_tasks().await,
            None => Err(Error::internal("the agent's worker did not stop")),
        };
        let cleared = executor.clear_network_state().await;
        network_db.clear().await?;
        removed.and(cleared)
    }

    async fn stop_background_loops(self) -> Option<TaskSupervisor> {
        if self.view.borrow().connected && !self.reporter.is_empty() {
            // The session is still up, so give recently queued reports a chance to be sent.
            let _ = tokio::time::timeout(LAST_REPORTS_MAX, self.reporter.wait_until_empty()).await;
        }
        self.stop.cancel();
        self.loops.close();
        self.loops.wait().await;
        self.worker.await.ok()
    }
}

/// Passes each assignments message to the task supervisor until `stop` is cancelled, and then returns the supervisor.
async fn run_task_supervisor(
    mut worker: TaskSupervisor,
    mut messages: mpsc::Receiver<ApplyAssignmentsRequest>,
    stop: CancellationToken,
) -> TaskSupervisor {
    loop {
        tokio::select! {
            () = stop.cancelled() => return worker,
            message = messages.recv() => match message {
                Some(apply) => {
                    let taken = worker.apply_assignments(&apply.message).await;
                    // The session may have ended meanwhile; the assignments are applied regardless.
                    let _ = apply.result.send(taken);
                }
                None => stop.cancelled().await,
            },
        }
    }
}
