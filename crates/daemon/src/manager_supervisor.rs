//! Supervises this node's manager. Runs it while the node's certificate has the manager role, restarts it after a
//! failure, and stops it when the node is demoted. The node's agent keeps running throughout.

use crate::advertise_address::source_ip_towards_managers;
use crate::cloned_manager::require_no_original;
use futures_util::FutureExt;
use skep_agent::LastKnownSwarmState;
use skep_engine::Engine;
use skep_engine::sys::allocator::disable_dynamic_malloc_thresholds;
use skep_history::timeline::{TimelineFiles, record_store_events};
use skep_identity::Identity;
use skep_manager::{ControlApi, Manager, ManagerConfig};
use skep_model::node::Role;
use skep_model::{Error, Result};
use skep_recurring::Backoff;
use std::future::pending;
use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(30));

/// The state of this node's manager.
#[derive(Clone, Default)]
pub(crate) struct LocalManagerStatus {
    /// Whether this node has the manager role, even if its manager is down.
    pub(crate) wanted: bool,
    /// The handle to the running manager. `None` while the manager is down.
    pub(crate) control: Option<ControlApi>,
    /// The reason why the manager is down.
    pub(crate) error: String,
}

/// Everything needed to restart the manager.
pub(crate) struct ManagerStartParams {
    pub(crate) config: ManagerConfig,
    pub(crate) identity: Identity,
    /// What this node's agent knows about the swarm, including the existing managers through which a new manager can
    /// join Raft.
    pub(crate) view: watch::Receiver<LastKnownSwarmState>,
    /// The addresses of managers to contact until the agent has connected to the swarm and learned the current ones.
    pub(crate) managers: Vec<String>,
    /// The address that this node advertised before its last change of address.
    pub(crate) moved_from: Option<String>,
}

pub(crate) struct ManagerSupervisor {
    state: watch::Receiver<LocalManagerStatus>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

/// The reason why a running manager stopped.
enum ManagerStopReason {
    Failed(Error),
    /// The swarm has gone on without this manager.
    Dismissed(Error),
    Demoted,
    Stop,
}

impl ManagerSupervisor {
    /// Spawns the task that supervises this node's swarm manager on `runtime`. `manager` is an already running manager,
    /// if there is one. Otherwise the task starts one as soon as the node has the manager role.
    pub(crate) fn start(params: ManagerStartParams, manager: Option<Manager>, runtime: &Handle) -> Self {
        let stop = CancellationToken::new();
        let control = manager.as_ref().map(Manager::control_api);
        let wanted = params.identity.role() == Role::Manager;
        let (sender, state) = watch::channel(LocalManagerStatus { wanted, control, error: String::new() });
        let task = runtime.spawn(supervise_manager(params, manager, sender, stop.clone()));
        Self { state, stop, task }
    }

    pub(crate) fn watch_state(&self) -> watch::Receiver<LocalManagerStatus> {
        self.state.clone()
    }

    /// Shuts the manager down.
    pub(crate) async fn shutdown(self) {
        // The agent's database is closed too, and is opened again after an address change or the next join.
        disable_dynamic_malloc_thresholds();
        self.stop.cancel();
        if let Err(error) = self.task.await {
            tracing::error!(%error, "the manager's supervisor panicked");
        }
    }
}

async fn supervise_manager(
    params: ManagerStartParams,
    mut manager: Option<Manager>,
    state: watch::Sender<LocalManagerStatus>,
    stop: CancellationToken,
) {
    let mut renewed = params.identity.subscribe_to_changes();
    let mut backoff = RETRY_BACKOFF;
    loop {
        renewed.borrow_and_update();
        let error = if params.identity.role() == Role::Worker {
            state.send_replace(LocalManagerStatus::default());
            match remove_demoted_manager(&params, manager.take()).await {
                Ok(()) => {
                    tokio::select! {
                        changed = renewed.changed() => if changed.is_err() { return },
                        () = stop.cancelled() => return,
                    }
                    continue;
                }
                Err(error) => error,
            }
        } else if let Some(running) = manager.take() {
            let ended = wait_for_stop_reason(&running, &params, &mut renewed, &stop).await;
            let wanted = !matches!(ended, ManagerStopReason::Demoted);
            state.send_replace(LocalManagerStatus { wanted, ..LocalManagerStatus::default() });
            disable_dynamic_malloc_thresholds();
            running.shutdown().await;
            match ended {
                ManagerStopReason::Stop => return,
                ManagerStopReason::Demoted => continue,
                ManagerStopReason::Failed(error) => error,
                ManagerStopReason::Dismissed(error) => match stay_down(error, &params, &state, &stop).await {
                    Some(()) => continue,
                    None => return,
                },
            }
        } else if let Err(error) = require_not_cloned(&params).await {
            match stay_down(error, &params, &state, &stop).await {
                Some(()) => continue,
                None => return,
            }
        } else {
            let opened = AssertUnwindSafe(resume_or_join_as_manager(&params, &stop)).catch_unwind().await;
            match opened.unwrap_or_else(|_| Err(Error::internal("it panicked during startup"))) {
                Ok(opened) => {
                    let control = Some(opened.control_api());
                    state.send_replace(LocalManagerStatus { wanted: true, control, error: String::new() });
                    manager = Some(opened);
                    backoff.reset();
                    continue;
                }
                Err(_) if stop.is_cancelled() => return,
                Err(error) => error,
            }
        };
        // Each attempt opens and closes the Raft log.
        disable_dynamic_malloc_thresholds();
        let delay = backoff.next_delay();
        if Manager::is_raft_rejoin_error(&error) {
            tracing::info!(reason = %error, "restarting the manager");
        } else {
            tracing::error!(%error, retry_in = ?delay, "the manager is down");
        }
        state.send_replace(LocalManagerStatus { wanted: true, control: None, error: error.message });
        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            _ = renewed.changed() => {}
            () = stop.cancelled() => return,
        }
    }
}

async fn require_not_cloned(params: &ManagerStartParams) -> Result<()> {
    if !Manager::has_resumable_raft_state(&params.config) {
        return Ok(());
    }
    let addresses: Vec<String> = params.moved_from.iter().chain([&params.config.advertise_addr]).cloned().collect();
    require_no_original(&params.identity, &addresses).await
}

/// Keeps a manager down that would lead a second swarm, until the node is demoted. Returns `None` if a stop is requested
/// first. Another attempt would succeed whenever the real swarm is unreachable for a moment.
async fn stay_down(
    error: Error,
    params: &ManagerStartParams,
    state: &watch::Sender<LocalManagerStatus>,
    stop: &CancellationToken,
) -> Option<()> {
    tracing::error!(%error, "the manager stays down");
    state.send_replace(LocalManagerStatus { wanted: true, control: None, error: error.message });
    let mut renewed = params.identity.subscribe_to_changes();
    while params.identity.role() == Role::Manager {
        stop.run_until_cancelled(renewed.changed()).await?.ok()?;
    }
    Some(())
}

/// While this node's manager is up, publishes swarm events to the engine's event stream and runs the background jobs
/// for certificates, image tags, backups and volume moves.
pub(crate) async fn run_manager_background_jobs(
    engine: Engine,
    identity: Identity,
    settings: crate::leader_jobs::JobSettings,
    mut state: watch::Receiver<LocalManagerStatus>,
) {
    loop {
        let control = state.borrow_and_update().control.clone();
        let background = async {
            match &control {
                Some(control) => {
                    let upkeep = Box::pin(crate::leader_jobs::run_leader_jobs(
                        engine.clone(),
                        control.clone(),
                        identity.clone(),
                        settings.clone(),
                    ));
                    let timelines = Box::pin(record_store_events(control, TimelineFiles::new(engine.data_root())));
                    tokio::join!(skep_api::publish_swarm_events(&engine, control), upkeep, timelines).0
                }
                None => pending().await,
            }
        };
        tokio::select! {
            never = background => match never {},
            changed = state.changed() => if changed.is_err() { return },
        }
    }
}

/// Waits until the manager fails or is dismissed, the node is demoted or a stop is requested.
async fn wait_for_stop_reason(
    manager: &Manager,
    params: &ManagerStartParams,
    renewed: &mut watch::Receiver<u64>,
    stop: &CancellationToken,
) -> ManagerStopReason {
    let mut notices = Box::pin(manager.notify_former_managers(params.moved_from.as_deref()));
    loop {
        tokio::select! {
            never = &mut notices => match never {},
            error = manager.wait_for_failure() => return ManagerStopReason::Failed(error),
            error = manager.wait_until_dismissed() => return ManagerStopReason::Dismissed(error),
            () = stop.cancelled() => return ManagerStopReason::Stop,
            changed = renewed.changed() => {
                if changed.is_ok() && params.identity.role() == Role::Worker {
                    tracing::info!("this node is no longer a manager");
                    return ManagerStopReason::Demoted;
                }
            }
        }
    }
}

/// Stops the manager of a node that is now a worker and deletes its obsolete Raft state.
async fn remove_demoted_manager(params: &ManagerStartParams, manager: Option<Manager>) -> Result<()> {
    if let Some(manager) = manager {
        manager.shutdown().await;
    }
    Manager::delete_raft_state(&params.config)
}

/// Opens this node's existing manager state, or joins the swarm as a new manager.
async fn resume_or_join_as_manager(params: &ManagerStartParams, stop: &CancellationToken) -> Result<Manager> {
    let mut managers: Vec<String> = params.view.borrow().managers.iter().map(|(_, address)| address.clone()).collect();
    managers.extend(params.managers.iter().filter(|known| !managers.contains(known)).cloned().collect::<Vec<_>>());
    let config =
        ManagerConfig { advertise_addr: advertise_address(&params.config, &managers).await, ..params.config.clone() };
    if Manager::has_resumable_raft_state(&config) {
        return Manager::open_existing(config, params.identity.clone()).await;
    }
    Manager::join_raft_cancellable(stop, config, params.identity.clone(), &managers).await
}

/// Returns the address that this node's manager advertises. A node that joined as a worker may have none configured,
/// and then uses the local address from which it reaches `managers`.
async fn advertise_address(config: &ManagerConfig, managers: &[String]) -> String {
    let known = &config.advertise_addr;
    if !known.is_empty() || !config.listen_addr.ip().is_unspecified() {
        return known.clone();
    }
    source_ip_towards_managers(managers)
        .await
        .map_or_else(String::new, |ip| SocketAddr::new(ip, config.listen_addr.port()).to_string())
}
