//! Keeps this node's manager as its certificate says: runs one while it is a manager's, opens
//! it again after a failure, ends it when the node is demoted. The agent beside it goes on.

use crate::address::source_address_towards;
use futures_util::FutureExt;
use skep_agent::SwarmView;
use skep_engine::Engine;
use skep_identity::Identity;
use skep_manager::{Control, Manager, ManagerConfig};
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
pub(crate) struct ManagerState {
    /// This node is a manager, whether its manager is up or not.
    pub(crate) wanted: bool,
    /// `None` while it is down.
    pub(crate) control: Option<Control>,
    /// Why it is down.
    pub(crate) error: String,
}

/// Everything needed to start the manager again.
pub(crate) struct Kept {
    pub(crate) config: ManagerConfig,
    pub(crate) identity: Identity,
    /// The agent's view of the swarm, which names the managers to join through.
    pub(crate) view: watch::Receiver<SwarmView>,
    /// Managers that were known before there was a session.
    pub(crate) managers: Vec<String>,
}

pub(crate) struct ManagerKeeper {
    state: watch::Receiver<ManagerState>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

/// Why a manager that ran does not any more.
enum Ended {
    Failed(Error),
    Demoted,
    Stop,
}

impl ManagerKeeper {
    /// Keeps `manager`, or opens or joins the one that `kept` names once it is to be one, on
    /// `runtime`.
    pub(crate) fn start(kept: Kept, manager: Option<Manager>, runtime: &Handle) -> Self {
        let stop = CancellationToken::new();
        let control = manager.as_ref().map(Manager::control);
        let wanted = kept.identity.role() == Role::Manager;
        let (sender, state) = watch::channel(ManagerState { wanted, control, error: String::new() });
        let task = runtime.spawn(keep(kept, manager, sender, stop.clone()));
        Self { state, stop, task }
    }

    pub(crate) fn state(&self) -> watch::Receiver<ManagerState> {
        self.state.clone()
    }

    /// Shuts the manager down.
    pub(crate) async fn shutdown(self) {
        self.stop.cancel();
        if let Err(error) = self.task.await {
            tracing::error!(%error, "the manager's keeper died");
        }
    }
}

async fn keep(kept: Kept, mut manager: Option<Manager>, state: watch::Sender<ManagerState>, stop: CancellationToken) {
    let mut renewed = kept.identity.changed();
    let mut backoff = RETRY_BACKOFF;
    loop {
        renewed.borrow_and_update();
        let error = if kept.identity.role() == Role::Worker {
            state.send_replace(ManagerState::default());
            match retire(&kept, manager.take()).await {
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
            let ended = run(&running, &kept, &mut renewed, &stop).await;
            let wanted = !matches!(ended, Ended::Demoted);
            state.send_replace(ManagerState { wanted, ..ManagerState::default() });
            running.shutdown().await;
            match ended {
                Ended::Stop => return,
                Ended::Demoted => continue,
                Ended::Failed(error) => error,
            }
        } else {
            let opened = AssertUnwindSafe(open(&kept, &stop)).catch_unwind().await;
            match opened.unwrap_or_else(|_| Err(Error::internal("it panicked while it was started"))) {
                Ok(opened) => {
                    let control = Some(opened.control());
                    state.send_replace(ManagerState { wanted: true, control, error: String::new() });
                    manager = Some(opened);
                    backoff.reset();
                    continue;
                }
                Err(_) if stop.is_cancelled() => return,
                Err(error) => error,
            }
        };
        let delay = backoff.next_delay();
        tracing::error!(%error, retry_in = ?delay, "the manager is down");
        state.send_replace(ManagerState { wanted: true, control: None, error: error.message });
        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            _ = renewed.changed() => {}
            () = stop.cancelled() => return,
        }
    }
}

/// Lets this machine's events tell of the swarm, too, and runs the upkeep, whenever its manager is up.
pub(crate) async fn accompany(
    engine: Engine,
    acme: skep_upkeep::AcmeSettings,
    mut state: watch::Receiver<ManagerState>,
) {
    loop {
        let control = state.borrow_and_update().control.clone();
        let told = async {
            match &control {
                Some(control) => {
                    let upkeep = Box::pin(skep_upkeep::run(engine.clone(), control.clone(), acme.clone()));
                    tokio::join!(skep_api::tell_swarm_events(&engine, control), upkeep).0
                }
                None => pending().await,
            }
        };
        tokio::select! {
            never = told => match never {},
            changed = state.changed() => if changed.is_err() { return },
        }
    }
}

/// Runs until something ends it.
async fn run(manager: &Manager, kept: &Kept, renewed: &mut watch::Receiver<u64>, stop: &CancellationToken) -> Ended {
    loop {
        tokio::select! {
            error = manager.failed() => return Ended::Failed(error),
            () = stop.cancelled() => return Ended::Stop,
            changed = renewed.changed() => {
                if changed.is_ok() && kept.identity.role() == Role::Worker {
                    tracing::info!("this node is no manager any more");
                    return Ended::Demoted;
                }
            }
        }
    }
}

/// The node is a worker: whatever Raft had here is of a former life.
async fn retire(kept: &Kept, manager: Option<Manager>) -> Result<()> {
    if let Some(manager) = manager {
        manager.shutdown().await;
    }
    Manager::forget(&kept.config)
}

/// Opens the manager that ran here before, or becomes one more of the swarm's.
async fn open(kept: &Kept, stop: &CancellationToken) -> Result<Manager> {
    let mut managers: Vec<String> = kept.view.borrow().managers.iter().map(|(_, address)| address.clone()).collect();
    managers.extend(kept.managers.iter().filter(|known| !managers.contains(known)).cloned().collect::<Vec<_>>());
    let config = ManagerConfig { advertise_addr: advertised(&kept.config, &managers).await, ..kept.config.clone() };
    if Manager::exists(&config) {
        return Manager::open(config, kept.identity.clone()).await;
    }
    Manager::join_until(stop, config, kept.identity.clone(), &managers).await
}

/// A node that joined as a worker may never have been told its address.
async fn advertised(config: &ManagerConfig, managers: &[String]) -> String {
    let known = &config.advertise_addr;
    if !known.is_empty() || !config.listen_addr.ip().is_unspecified() {
        return known.clone();
    }
    source_address_towards(managers)
        .await
        .map_or_else(String::new, |ip| SocketAddr::new(ip, config.listen_addr.port()).to_string())
}
