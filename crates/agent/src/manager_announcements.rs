//! Listens for a manager to announce its new address while this worker is disconnected. Without this, a worker could
//! not find the swarm again after its only manager has changed address.
//!
//! The port is open only for that time. It accepts only an address, and only from a manager's certificate.

use crate::last_known_swarm_state::LastKnownSwarmState;
use skep_identity::tokio_or_simulated_tcp::TcpListener;
use skep_identity::{Identity, address_announcement};
use skep_model::node::Role;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

/// How long a worker node must be without a session before it opens a port on which managers can announce their new
/// addresses. An ordinary leader change takes less time, so the port stays closed during one.
const LISTEN_AFTER: Duration = Duration::from_secs(2);
/// Maximum number of concurrent connections; more wait in the kernel's backlog.
const CALLERS_MAX: usize = 16;

/// While this worker node has no session with a manager, listens on `address` for managers that announce a new address,
/// and sends those addresses to the channel `heard`. Runs until the agent stops.
pub(crate) async fn listen_while_disconnected(
    identity: Identity,
    address: SocketAddr,
    mut view: watch::Receiver<LastKnownSwarmState>,
    heard: mpsc::Sender<String>,
) {
    while view.wait_for(|view| !view.connected).await.is_ok() {
        let listening = async {
            tokio::time::sleep(LISTEN_AFTER).await;
            // A manager already listens on this port, and learns addresses through Raft.
            if identity.role() == Role::Worker {
                let Err(error) = accept_announcements(&identity, address, &heard).await;
                tracing::debug!(%address, %error, "cannot listen for a manager's new address");
            }
        };
        tokio::select! {
            () = listening => {}
            connected = view.wait_for(|view| view.connected) => if connected.is_err() { return },
        }
    }
}

async fn accept_announcements(
    identity: &Identity,
    address: SocketAddr,
    heard: &mpsc::Sender<String>,
) -> io::Result<Infallible> {
    let listener = TcpListener::bind(address).await?;
    let mut callers = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if callers.len() < CALLERS_MAX => {
                let identity = identity.clone();
                let (stream, _) = accepted?;
                callers.spawn(async move { address_announcement::receive_manager_address(&identity, stream).await });
            }
            Some(Ok(received)) = callers.join_next() => match received {
                // With a full queue the notice is dropped: the manager repeats it.
                Ok(manager) => drop(heard.try_send(manager.to_string())),
                Err(error) => tracing::debug!(%error, "refused a notice of a new address"),
            },
        }
    }
}
