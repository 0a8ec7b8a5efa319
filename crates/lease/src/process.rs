//! The main loop of the lease process. Everything runs on one thread.

use crate::confinement::now;
use crate::control::{Command, NodeCredentials, READY, Request, Response, socket_path};
use crate::leases::Leases;
use crate::messages::{read_message, write_message};
use crate::renewal::{self, Challenge, Grantor, Holder};
use skep_identity::Identity;
use skep_identity::node_connection::accept_from_node;
use skep_identity::tokio_or_simulated_tcp::{TcpListener, TcpStream};
use skep_model::id::NodeId;
use skep_model::lease::{HeldLease, LEASE_PORT, RENEWAL_INTERVAL, WitnessStatus};
use skep_model::node::Role;
use skep_model::{Error, Result};
use skep_recurring::LogLimiter;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// How often containers are checked against their leases.
const ENFORCEMENT_INTERVAL: Duration = Duration::from_millis(100);
/// The process exits when it has had no lease and no request for this long.
const IDLE_MAX: Duration = Duration::from_secs(5);
const CONNECTIONS_MAX: usize = 512;
/// Timeout for reading a request of the daemon.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

struct Process {
    leases: Leases,
    /// Unknown until the daemon's first request.
    credentials: Option<(NodeCredentials, Identity)>,
    /// Accepts renewals while this node holds a lease.
    listener: Option<AbortOnDropHandle<()>>,
    /// One loop for each lease that this node renews.
    renewers: BTreeMap<String, AbortOnDropHandle<()>>,
    /// The leases whose last renewal by this node succeeded.
    renewing: BTreeSet<String>,
    last_request: Instant,
}

type Shared = Rc<RefCell<Process>>;

/// Runs the lease process until it is no longer needed. `promises_file` must survive a reboot, and `run_dir` must
/// exist.
///
/// # Errors
/// The files cannot be read, or the socket cannot be created.
pub fn main(promises_file: &Path, run_dir: &Path) -> io::Result<()> {
    // A late renewal freezes a healthy task, so this process must not wait behind container work.
    skep_netd::kernel::thread_priority::raise_thread_priority();
    // This waits for a predecessor that is exiting.
    let lock = File::create(run_dir.join("lock"))?;
    lock.lock()?;
    let process = Process {
        leases: Leases::load(promises_file, run_dir)?,
        credentials: None,
        listener: None,
        renewers: BTreeMap::new(),
        renewing: BTreeSet::new(),
        last_request: Instant::now(),
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, serve(Rc::new(RefCell::new(process)), &socket_path(run_dir)))
}

async fn serve(process: Shared, socket: &Path) -> io::Result<()> {
    match std::fs::remove_file(socket) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(socket)?;
    if let Err(error) = writeln!(io::stdout(), "{READY}") {
        tracing::debug!(%error, "the daemon has not waited for the lease process");
    }
    let exit = CancellationToken::new();
    let troubles = LogLimiter::default();
    let mut ticks = tokio::time::interval(ENFORCEMENT_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            _ = ticks.tick() => {
                let mut process = process.borrow_mut();
                if let Err(error) = process.leases.enforce()
                    && troubles.record_failure(&error, Instant::now()).is_some()
                {
                    tracing::error!(%error, "cannot enforce a lease");
                }
                if process.leases.is_idle() && process.last_request.elapsed() > IDLE_MAX {
                    return Ok(());
                }
            }
            () = exit.cancelled() => return Ok(()),
            // An error, such as a lack of descriptors, leaves the connection in the queue until after the next tick.
            Ok((daemon, _)) = listener.accept() => {
                spawn_local(serve_request(Rc::clone(&process), daemon, exit.clone()));
            }
        }
    }
}

async fn serve_request(process: Shared, mut daemon: UnixStream, exit: CancellationToken) {
    let served = async {
        let (credentials, command) = match timeout(REQUEST_TIMEOUT, read_message(&mut daemon)).await?? {
            Request::Run(request) => *request,
            Request::Renewal => {
                // Only the leader can ask the daemon for a tunnel, and only root can connect to this socket.
                let unnamed = NodeId::default();
                let renewal = serve_renewal(&process, &mut daemon, (&unnamed, Role::Manager));
                return timeout(renewal::TIMEOUT, renewal).await?;
            }
            Request::Exit => {
                exit.cancel();
                // The connection closes with the process, which tells the daemon that it has ended.
                return std::future::pending().await;
            }
        };
        let outcome = run_command(&process, credentials, command).await;
        let ids = process.borrow().leases.ids();
        let frozen = process.borrow().leases.frozen_containers();
        let response = Response { ids, frozen, witness: outcome.clone().unwrap_or_default(), error: outcome.err() };
        write_message(&mut daemon, &response).await
    };
    if let Err(error) = served.await {
        tracing::debug!(%error, "a request of the daemon ended early");
    }
}

async fn run_command(process: &Shared, credentials: NodeCredentials, command: Command) -> Result<WitnessStatus> {
    let needs_listener = matches!(command, Command::Hold { .. } | Command::Status);
    let outcome = process.borrow_mut().apply(credentials, command);
    sync_renewers(process);
    let listening = sync_listener(process).await;
    outcome.and_then(|status| if needs_listener { listening.map(|()| status) } else { Ok(status) })
}

impl Process {
    fn apply(&mut self, credentials: NodeCredentials, command: Command) -> Result<WitnessStatus> {
        self.last_request = Instant::now();
        let known = self.credentials.as_ref().map(|(known, _)| known);
        if known != Some(&credentials) {
            if known.is_some_and(|known| known.address != credentials.address) {
                self.listener = None;
            }
            let identity = Identity::new(&credentials.to_parts())?;
            self.credentials = Some((credentials, identity));
        }
        match command {
            Command::Status => {}
            Command::Hold { id, terms, containers } => self.leases.hold(&id, terms, containers)?,
            Command::Admit(container) => self.leases.admit(container)?,
            Command::Remove { id, epoch } => self.leases.remove(&id, epoch)?,
            Command::Witness { id, terms } => {
                if self.leases.witnessed.get(&id).is_none_or(|before| before.terms != terms) {
                    self.renewing.remove(&id);
                    self.renewers.remove(&id);
                }
                let remaining = self.leases.witness(&id, terms)?;
                let remaining_ms = u64::try_from(remaining.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
                return Ok(WitnessStatus { remaining_ms, is_renewing: self.renewing.contains(&id) });
            }
        }
        Ok(WitnessStatus::default())
    }

    fn identity(&self) -> Option<Identity> {
        self.credentials.as_ref().map(|(_, identity)| identity.clone())
    }
}

/// Listens for renewals if this node holds a lease, and only then.
async fn sync_listener(shared: &Shared) -> Result<()> {
    let address = {
        let mut process = shared.borrow_mut();
        if process.leases.held.is_empty() {
            process.listener = None;
        }
        match &process.credentials {
            Some((credentials, _)) if process.listener.is_none() && !process.leases.held.is_empty() => {
                SocketAddr::new(credentials.address, LEASE_PORT)
            }
            _ => return Ok(()),
        }
    };
    let listener = TcpListener::bind(address).await;
    let listener = listener.map_err(|error| Error::internal(format!("cannot listen on {address}: {error}")))?;
    shared.borrow_mut().listener =
        Some(AbortOnDropHandle::new(spawn_local(accept_renewals(Rc::clone(shared), listener))));
    Ok(())
}

async fn accept_renewals(process: Shared, listener: TcpListener) {
    let connections = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::debug!(%error, "cannot accept a renewal");
                sleep(ENFORCEMENT_INTERVAL).await;
                continue;
            }
        };
        let Ok(permit) = Arc::clone(&connections).try_acquire_owned() else { continue };
        let process = Rc::clone(&process);
        spawn_local(async move {
            if let Ok(Err(error)) = timeout(renewal::TIMEOUT, Box::pin(accept_renewal(&process, stream))).await {
                tracing::debug!(%error, "a renewal failed");
            }
            drop(permit);
        });
    }
}

async fn accept_renewal(process: &Shared, stream: TcpStream) -> io::Result<()> {
    let identity = process.borrow().identity().ok_or(io::ErrorKind::NotConnected)?;
    let (peer, stream) = accept_from_node(&identity, stream).await?;
    serve_renewal(process, stream, (&peer.node_id, peer.role)).await
}

async fn serve_renewal(
    process: &Shared,
    stream: impl AsyncRead + AsyncWrite + Unpin,
    (peer, role): (&NodeId, Role),
) -> io::Result<()> {
    let challenge = |id: &str| {
        let process = process.borrow();
        let HeldLease { terms, valid_until } = process.leases.held.get(id)?;
        let now = now();
        Some((Challenge { epoch: terms.epoch, is_enforced: terms.is_enforced, is_valid: now < *valid_until }, now))
    };
    let accept = |id: &str, grantor, challenged_at| {
        let is_leader = grantor == Grantor::Leader && role == Role::Manager;
        let mut process = process.borrow_mut();
        process.leases.held.get_mut(id).is_some_and(|lease| lease.accept_renewal(peer, is_leader, challenged_at))
    };
    renewal::serve_renewal(stream, challenge, accept).await
}

/// Runs one renewal loop for each lease that this node may renew.
fn sync_renewers(shared: &Shared) {
    let Process { leases, renewers, renewing, .. } = &mut *shared.borrow_mut();
    let is_due = |id: &String| leases.may_renew(id);
    renewers.retain(|id, _| is_due(id));
    renewing.retain(is_due);
    for id in leases.witnessed.keys().filter(|id| is_due(id)) {
        let start = || AbortOnDropHandle::new(spawn_local(keep_renewing(Rc::clone(shared), id.clone())));
        renewers.entry(id.clone()).or_insert_with(start);
    }
}

async fn keep_renewing(process: Shared, id: String) {
    loop {
        let next = sleep(RENEWAL_INTERVAL);
        let identity = process.borrow().identity();
        let terms = process.borrow().leases.witnessed.get(&id).map(|lease| lease.terms.clone());
        let Some((identity, terms)) = identity.zip(terms) else { return };
        let holder = Holder { node: &terms.holder, address: &terms.address, link_address: terms.link_address };
        let may_grant = |_| async {
            process.borrow_mut().leases.witnessed.get_mut(&id).is_some_and(|lease| lease.try_grant(now()))
        };
        match renewal::renew(&identity, holder, (&id, Grantor::Witness), may_grant).await {
            Ok(Some(_)) => _ = process.borrow_mut().renewing.insert(id.clone()),
            failed => {
                if process.borrow_mut().renewing.remove(&id) {
                    let reason = failed.err().map_or_else(|| "it has no such lease".into(), |error| error.to_string());
                    tracing::warn!(
                        address = terms.address,
                        reason,
                        "cannot renew the lease of a standby's primary node"
                    );
                }
            }
        }
        next.await;
    }
}
