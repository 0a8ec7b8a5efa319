//! The agent, which runs the tasks that a manager assigns to this node and reports their status.
//!
//! Owns the node's session, the assigned set with its generation, one loop per task, and the database of task records.
//! Spawns the session loop, the worker, the network reconciler, the certificate renewal loop and the task loops.
//! [`Agent::shutdown`] stops them all but leaves containers running. The agent never decides what should run and never
//! reads the replicated store.

mod assigned_set;
mod attachments;
mod backoff;
mod certificate_renewal;
mod content_cache;
mod dial;
mod executor;
mod files;
mod host_shutdown;
mod images;
mod join;
mod local_db;
mod manager_addresses;
mod manager_announcements;
mod network;
mod network_info;
mod proxy;
mod readiness;
mod session;
mod sharing;
mod spec;
mod status_queue;
mod step;
mod stopping_tasks;
mod swarm_view;
mod task_loop;
mod template;
#[cfg(test)]
mod testing;
mod tunnel;
mod worker;

pub use attachments::{Attachment, Attachments};
pub use executor::{EngineExecutor, Executor, WatchEvent, WatchUntil};
pub use host_shutdown::HostShutdown;
pub use join::join;
pub use proxy::ProxyCommand;
pub use spec::{TASK_ID_LABEL, TASK_LABEL};
pub use step::Started;
pub use swarm_view::SwarmView;
pub use template::NodeFacts;
pub use tunnel::TaskApi;

use content_cache::Contents;
use dial::Dial;
use futures_util::future::BoxFuture;
use local_db::LocalDb;
use manager_addresses::ManagerAddresses;
use network::{NetworkReconciler, SILENCE_MAX};
use session::{ApplyAssignments, SessionLoop};
use skep_identity::{CertStore, Identity};
use skep_model::node::NodeDescription;
use skep_model::{Error, Result};
use status_queue::Reporter;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use task_loop::TaskLoopContext;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tunnel::Tunnels;
use worker::Worker;

/// Capacity of the channel that passes assignments from the session to the worker. One is enough, because the session
/// waits until each message is applied.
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
    /// Address on which a worker listens while it is disconnected from the managers, so that a manager can announce its
    /// new address.
    pub listen_addr: Option<SocketAddr>,
    /// The node's description, sent to the managers whenever it changes.
    pub description: watch::Receiver<NodeDescription>,
    /// Host address to which other nodes send overlay network traffic for this node.
    pub data_path_address: String,
    pub executor: Arc<dyn Executor>,
    /// Serves managers' API requests for task containers.
    pub task_api: Arc<dyn TaskApi>,
}

/// A running agent.
pub struct Agent {
    stop: CancellationToken,
    loops: TaskTracker,
    worker: JoinHandle<Worker>,
    reporter: Arc<Reporter>,
    network: Arc<NetworkReconciler>,
    executor: Arc<dyn Executor>,
    db: LocalDb,
    view: watch::Receiver<SwarmView>,
    attachments: Attachments,
    host_shutdown: HostShutdown,
}

impl Agent {
    /// Resumes the node's recorded tasks and starts connecting to a manager. Returns without waiting for the
    /// connection.
    ///
    /// # Errors
    /// The task database cannot be opened.
    pub fn start(config: AgentConfig) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            let dial: Arc<dyn Dial> = Arc::new(config.identity.clone());
            let agent = Self::start_with(&config, dial).await?;
            let identity = config.identity;
            let store = config.certificates;
            agent.loops.spawn(certificate_renewal::run(identity, store, agent.view.clone(), agent.stop.clone()));
            Ok(agent)
        })
    }

    async fn start_with(config: &AgentConfig, dial: Arc<dyn Dial>) -> Result<Self> {
        let directory = config.state_dir.clone();
        let opened = tokio::task::spawn_blocking(move || LocalDb::open(&directory)).await;
        let db = opened.map_err(|e| Error::internal(e.to_string()))??;
        let reporter = Arc::new(Reporter::default());
        let network = Arc::new(NetworkReconciler::new());
        let contents = Contents::default();
        let host_shutdown = HostShutdown::default();
        let shared = Arc::new(TaskLoopContext {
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
        let worker = Worker::open(shared)?;
        let (sender, receiver) = mpsc::channel(WORKER_QUEUE);
        let (view_sender, view) = watch::channel(SwarmView::default());
        let stop = CancellationToken::new();
        let loops = TaskTracker::new();
        let tunnels =
            Tunnels::new(dial.clone(), config.task_api.clone(), config.executor.clone(), loops.clone(), stop.clone());
        let attachments = Attachments::new(config.executor.clone(), network.clone());
        let (heard, notices) = mpsc::channel(1);
        if let Some(address) = config.listen_addr {
            let listening = manager_announcements::run(config.identity.clone(), address, view.clone(), heard);
            loops.spawn(stop.clone().run_until_cancelled_owned(listening));
        }
        let sessions = SessionLoop {
            notices,
            dial,
            first: config.managers.first().cloned(),
            managers: ManagerAddresses::new(config.managers.iter().cloned().chain(db.managers()?)),
            description: config.description.clone(),
            data_path_address: config.data_path_address.clone(),
            worker: sender,
            reporter: reporter.clone(),
            network: network.clone(),
            db: db.clone(),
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
            reconciler.watch_manager_outage(executor.as_ref(), sessions_view, SILENCE_MAX).await;
        }));
        let executor = config.executor.clone();
        let executor_view = view.clone();
        loops.spawn(stop.clone().run_until_cancelled_owned(async move { executor.run(executor_view).await }));
        loops.spawn(sessions.run(stop.clone()));
        let worker = tokio::spawn(run_worker(worker, receiver, stop.clone()));
        let executor = config.executor.clone();
        Ok(Self { stop, loops, worker, reporter, network, executor, db, view, attachments, host_shutdown })
    }

    /// Returns the agent's current view of the swarm.
    pub fn view(&self) -> SwarmView {
        self.view.borrow().clone()
    }

    /// Subscribes to the agent's view of the swarm.
    pub fn watch(&self) -> watch::Receiver<SwarmView> {
        self.view.clone()
    }

    /// Returns the handle for attaching standalone containers to swarm networks.
    pub fn attachments(&self) -> Attachments {
        self.attachments.clone()
    }

    /// Returns the handle that stops this node's tasks when the host goes down.
    pub fn host_shutdown(&self) -> HostShutdown {
        self.host_shutdown.clone()
    }

    /// Resends the swarm's network state to netd after netd has restarted.
    pub fn resync_network(&self) {
        self.network.resync();
    }

    /// Stops the agent. Containers keep running and are adopted at the next start.
    pub async fn shutdown(self) {
        if let Some(mut worker) = self.end().await {
            worker.stop_task_loops().await;
        }
    }

    /// Stops the agent and removes all task containers, the swarm's networks and the task database.
    ///
    /// # Errors
    /// Something could not be removed. Everything else is still removed.
    pub async fn leave(self) -> Result<()> {
        let executor = self.executor.clone();
        let network_db = self.db.clone();
        let removed = match self.end().await {
            Some(mut worker) => worker.remove_all().await,
            None => Err(Error::internal("the agent's worker did not stop")),
        };
        let cleared = executor.clear_network().await;
        network_db.clear().await?;
        removed.and(cleared)
    }

    async fn end(self) -> Option<Worker> {
        if self.view.borrow().connected && !self.reporter.is_empty() {
            // The session is still up, so give recently queued reports a chance to be sent.
            let _ = tokio::time::timeout(LAST_REPORTS_MAX, self.reporter.wait_empty()).await;
        }
        self.stop.cancel();
        self.loops.close();
        self.loops.wait().await;
        self.worker.await.ok()
    }
}

/// Runs the worker's loop, and returns the worker when stopped.
async fn run_worker(
    mut worker: Worker,
    mut messages: mpsc::Receiver<ApplyAssignments>,
    stop: CancellationToken,
) -> Worker {
    loop {
        tokio::select! {
            () = stop.cancelled() => return worker,
            message = messages.recv() => match message {
                Some(apply) => {
                    let taken = worker.apply(&apply.message).await;
                    // The session may have ended meanwhile; the assignments are applied regardless.
                    let _ = apply.result.send(taken);
                }
                None => stop.cancelled().await,
            },
        }
    }
}
