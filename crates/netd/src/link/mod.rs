//! The WireGuard link between the nodes. One thread keeps the device configured, probes the paths to each peer, and
//! tells the worker which of them the tunnels take. Packets do not pass through netd.

mod controller;
mod device;
mod endpoint_search;
pub mod keys;
mod path_choice;
mod path_mtu;
mod probes;
pub mod saved_state;
mod sockets;
pub mod user_space;

use crate::desired_state::DesiredState;
use crate::link_paths::LinkPaths;
use crate::reconciler_messages::ReconcilerEvent;
use controller::Controller;
use device::Device;
use skep_model::node_link::{LinkState, LinkStatus};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::thread::Thread;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Time is counted in rounds of the thread, so that it does not take its own pause for the silence of its peers.
type Ticks = u64;
const TICK: Duration = Duration::from_millis(100);
const SECOND: Ticks = 10;
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// What the link's thread shares with the worker.
#[derive(Default)]
pub struct LinkHandle {
    status: Mutex<LinkStatus>,
    thread: OnceLock<Thread>,
}

impl LinkHandle {
    pub(crate) fn status(&self) -> LinkStatus {
        self.status.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_status(&self, status: LinkStatus) {
        *self.status.lock().unwrap_or_else(PoisonError::into_inner) = status;
    }

    /// Makes the thread look at the desired state, if it sleeps for lack of peers.
    pub(crate) fn wake(&self) {
        if let Some(thread) = self.thread.get() {
            thread.unpark();
        }
    }
}

pub struct LinkThread {
    pub(crate) handle: Arc<LinkHandle>,
    pub(crate) desired: Arc<RwLock<DesiredState>>,
    pub(crate) swarm_directory: PathBuf,
    pub(crate) process_socket: PathBuf,
}

impl LinkThread {
    pub(crate) fn run(self, worker: &mpsc::Sender<ReconcilerEvent>) {
        self.handle.thread.get_or_init(std::thread::current);
        while !worker.is_closed() {
            if let Err(error) = self.keep_link_while_wanted(worker) {
                tracing::warn!(%error, "cannot probe the link to other nodes");
                std::thread::park_timeout(RETRY_DELAY);
                continue;
            }
            self.handle.set_status(LinkStatus::default());
            saved_state::save(&self.swarm_directory, None);
            std::thread::park();
        }
    }

    fn keep_link_while_wanted(&self, worker: &mpsc::Sender<ReconcilerEvent>) -> io::Result<()> {
        let Some((mut state, paths)) = self.wanted() else { return Ok(()) };
        let device = Device::new(self.swarm_directory.clone(), self.process_socket.clone())?;
        let mut controller = Controller::new(device, state.clone(), &paths)?;
        let mut is_saved = false;
        let mut sent = None;
        while let Some((wanted, applied)) = self.wanted() {
            if wanted != state {
                state = wanted;
                controller.set_state(state.clone(), &applied);
                is_saved = false;
            }
            controller.tick();
            let paths = controller.paths();
            if paths == applied {
                sent = None;
            } else if sent.as_ref().is_none_or(|(chosen, over)| *chosen != paths || *over != applied) {
                // With a full queue, the next round tries again.
                sent = worker.try_send(ReconcilerEvent::LinkPaths(paths.clone())).ok().map(|()| (paths, applied));
            }
            if let Some(status) = controller.status_if_due() {
                self.handle.set_status(status);
            }
            controller.receive_until(Instant::now() + TICK)?;
            if !std::mem::replace(&mut is_saved, true) {
                saved_state::save(&self.swarm_directory, Some(&state));
            }
        }
        Ok(())
    }

    fn wanted(&self) -> Option<(Arc<LinkState>, LinkPaths)> {
        let desired = self.desired.read().unwrap_or_else(PoisonError::into_inner);
        Some((desired.cluster.link.clone()?, desired.active_link()?.paths.clone()))
    }
}
