//! Probes the other nodes through the tunnels, so that this node can stop using a dead one without waiting for a leader.
//!
//! One thread wakes ten times a second, reads the responses that have arrived and sends the frames that are due. It
//! changes nothing in the kernel itself, but passes its results to the worker.

mod deadline_queue;
mod path_state;
mod scheduler;
mod targets;
mod tunnel_sockets;

use crate::desired_kernel_state::UnderlayLink;
use crate::desired_state::DesiredState;
use crate::reconciler_messages::ReconcilerEvent;
use path_state::TICKS_PER_SECOND;
use scheduler::ProbeScheduler;
use skep_model::id::ContainerId;
use skep_model::network_state::peer_health::{PeerHealth, PeerProblemKind};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};
use tokio::sync::mpsc::Sender;
use tokio::sync::mpsc::error::SendError;
use tunnel_sockets::TunnelSockets;

const TICK: Duration = Duration::from_millis(1000 / TICKS_PER_SECOND);
/// Number of iterations of the probing loop between two reads of the desired network state. Reading it is expensive in
/// a large swarm.
const TICKS_PER_REFRESH: u32 = 5;

/// The state that netd's main worker thread shares with the thread that probes other nodes.
#[derive(Default)]
pub struct ProberHandle {
    shared: Mutex<SharedProberState>,
    desired_state_changed: Condvar,
}

#[derive(Default)]
struct SharedProberState {
    targets_are_current: bool,
    underlay: Option<UnderlayLink>,
    health: PeerHealth,
}

impl ProberHandle {
    /// Makes the probing thread read the desired state again. `underlay` is the host link that carries the tunnels, if
    /// known; its MTU limits the size of the probes.
    pub fn invalidate_probe_targets(&self, underlay: Option<UnderlayLink>) {
        let mut shared = self.lock();
        shared.targets_are_current = false;
        shared.underlay = underlay;
        self.desired_state_changed.notify_one();
    }

    pub fn peer_health(&self) -> PeerHealth {
        self.lock().health.clone()
    }

    fn wait_for_change(&self) {
        let woken = self.desired_state_changed.wait_while(self.lock(), |shared| shared.targets_are_current);
        drop(woken.unwrap_or_else(PoisonError::into_inner));
    }

    fn lock(&self) -> MutexGuard<'_, SharedProberState> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The state of the thread that probes other nodes through the overlay tunnels to detect unreachable ones.
pub struct PeerProber {
    handle: Arc<ProberHandle>,
    desired: Arc<RwLock<DesiredState>>,
    overlay_directory: PathBuf,
    scheduler: ProbeScheduler,
    sockets: TunnelSockets,
    /// The path and inode of the network namespace of each task's container.
    task_namespaces: BTreeMap<ContainerId, (PathBuf, u64)>,
}

impl PeerProber {
    pub fn new(handle: Arc<ProberHandle>, desired: Arc<RwLock<DesiredState>>, overlay_directory: PathBuf) -> Self {
        let saved = desired.read().unwrap_or_else(PoisonError::into_inner).health.probes.clone();
        let scheduler = ProbeScheduler::new(saved, rand::random());
        Self {
            handle,
            desired,
            overlay_directory,
            scheduler,
            sockets: TunnelSockets::default(),
            task_namespaces: BTreeMap::new(),
        }
    }

    /// Probes the other nodes and sends the results to netd's `worker` thread, until that thread exits.
    pub fn run(mut self, worker: &Sender<ReconcilerEvent>) {
        while self.run_probe_cycle(worker).is_ok() {
            if !self.scheduler.has_peers() && self.task_namespaces.is_empty() {
                self.handle.wait_for_change();
            }
        }
    }

    fn run_probe_cycle(&mut self, worker: &Sender<ReconcilerEvent>) -> Result<(), SendError<ReconcilerEvent>> {
        self.refresh_targets();
        self.sockets.open_missing_sockets();
        self.publish_health();
        let exited = self.take_exited_containers();
        if !exited.is_empty() {
            worker.blocking_send(ReconcilerEvent::ContainersExited(exited))?;
        }
        for _ in 0..TICKS_PER_REFRESH {
            let started = Instant::now();
            for (network, source, frame) in self.sockets.receive_pending_frames() {
                self.scheduler.receive(&network, source, frame, &mut self.sockets);
            }
            self.scheduler.tick(&mut self.sockets);
            if let Some(results) = self.scheduler.take_probe_results_if_changed() {
                worker.blocking_send(ReconcilerEvent::ProbeResults(Box::new(results)))?;
            }
            if !self.scheduler.has_peers() {
                std::thread::sleep(TICK * TICKS_PER_REFRESH);
                break;
            }
            // Even after a slow tick the responses need time to arrive.
            std::thread::sleep(TICK.saturating_sub(started.elapsed()).max(TICK / 2));
        }
        Ok(())
    }

    fn refresh_targets(&mut self) {
        let mut shared = self.handle.lock();
        if std::mem::replace(&mut shared.targets_are_current, true) {
            return;
        }
        let underlay = shared.underlay;
        drop(shared);
        let desired = self.desired.read().unwrap_or_else(PoisonError::into_inner);
        let targets = targets::probe_targets(&desired, underlay, self.scheduler.peers_by_mac());
        let ended = desired.health.ended_local_tasks.clone();
        self.task_namespaces.clear();
        for endpoint in desired.local.endpoints.iter().filter(|endpoint| endpoint.service.is_some()) {
            if let Some(inode) = desired.namespaces.get(&endpoint.netns) {
                self.task_namespaces.insert(endpoint.container.clone(), (endpoint.netns.clone(), *inode));
            }
        }
        drop(desired);
        self.sockets.set_networks(&targets, &self.overlay_directory);
        self.scheduler.set_targets(targets);
        self.scheduler.set_ended_local_tasks(&ended);
    }

    /// Finds the swarm tasks' containers whose network namespace has disappeared, which means that they have exited.
    /// The skep daemon reports such exits too, but only while it is running.
    fn take_exited_containers(&mut self) -> BTreeSet<ContainerId> {
        let gone = self.task_namespaces.iter().filter(|(_, (path, inode))| is_namespace_gone(path, *inode));
        let exited: BTreeSet<ContainerId> = gone.map(|(container, _)| container.clone()).collect();
        self.task_namespaces.retain(|container, _| !exited.contains(container));
        exited
    }

    fn publish_health(&self) {
        let health = self.scheduler.peer_health();
        let before = std::mem::replace(&mut self.handle.lock().health, health.clone());
        // The worker logs the problems that affect the load balancers.
        for problem in health.problems.iter().filter(|problem| problem.kind == PeerProblemKind::Mtu) {
            if !before.problems.iter().any(|known| known.peer == problem.peer && known.kind == problem.kind) {
                tracing::warn!(peer = %problem.peer, mtu = problem.mtu, "full-size packets do not reach another node; check the MTU");
            }
        }
    }
}

fn is_namespace_gone(path: &Path, inode: u64) -> bool {
    match std::fs::metadata(path) {
        Ok(metadata) => metadata.ino() != inode,
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}
