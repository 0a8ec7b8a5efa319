//! A host with a manager and the clients that write through it. Told to leave the swarm, the
//! manager does, and the host joins again as a new one.

use crate::disk;
use crate::shared::{MANAGERS, Shared};
use crate::writer;
use skep_identity::{CertificateRequest, Identity, JoinToken, StoredIdentity, connect_for_join};
use skep_manager::{ControlApi, Manager, ManagerConfig, SwarmInitOptions};
use skep_model::cluster::ClusterSpec;
use skep_model::node::Role;
use skep_model::{Error, Result};
use skep_proto::ca::IssueNodeCertificateRequest;
use skep_proto::ca::node_ca_client::NodeCaClient;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::JoinSet;

/// The manager that founds the swarm.
const FOUNDER: usize = 0;
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Short, so that snapshots are made and sent in a run of seconds.
const SNAPSHOT_INTERVAL: u64 = 120;
const ENTRIES_KEPT: u64 = 20;

/// The main function of a manager host. Returns at the end of the run, or when the manager fails.
pub(crate) async fn run(shared: Rc<Shared>, number: usize) -> turmoil::Result {
    loop {
        let manager = start(&shared, number).await?;
        if !serve(&shared, number, manager).await? {
            return Ok(());
        }
        disk::clear(&shared.state_dir(number))?;
        shared.set_leaving(number, false);
    }
}

/// Serves until the manager leaves the swarm (true) or the run is over (false).
async fn serve(shared: &Rc<Shared>, number: usize, manager: Manager) -> turmoil::Result<bool> {
    let control = manager.control_api();
    shared.set_control(number, Some(control.clone()));
    let mut writers = JoinSet::new();
    for writer in writer::of_manager(number) {
        writers.spawn_local(writer::run(shared.clone(), writer, control.clone()));
    }
    let mut over = shared.over.subscribe();
    let left = tokio::select! {
        biased;
        error = manager.wait_for_failure() => return Err(error.into()),
        // The sender lives as long as the world.
        _ = over.wait_for(|over| *over) => false,
        () = leave(shared, number, &control) => true,
    };
    shared.set_control(number, None);
    manager.shutdown().await;
    Ok(left)
}

/// Waits until the manager is told to leave, and from then on until the others go on without it.
async fn leave(shared: &Shared, number: usize, control: &ControlApi) {
    let mut leaving = shared.leaving.subscribe();
    // The sender lives as long as the world.
    let _ = leaving.wait_for(|leaving| leaving[number]).await;
    while let Err(error) = control.leave_raft().await {
        tracing::info!(%error, "cannot leave yet");
        // The answer to an earlier try may have been lost.
        if has_left(shared, control) {
            break;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    shared.note(format_args!("manager{} has left", number + 1));
}

/// Returns whether another manager has recorded that this node is no longer a manager.
fn has_left(shared: &Shared, control: &ControlApi) -> bool {
    (0..MANAGERS).filter_map(|other| shared.control(other)).any(|other| {
        let node = other.node(control.node_id().as_str());
        node.is_ok_and(|node| node.spec.role == Role::Worker && node.manager_status.is_none())
    })
}

async fn start(shared: &Shared, number: usize) -> Result<Manager> {
    let config = shared.config(number);
    let stored = config.cert_store().load()?;
    match stored {
        Some(stored) if Manager::has_resumable_raft_state(&config) => {
            Manager::open_existing(config, Identity::new(&stored)?).await
        }
        None if number == FOUNDER && !shared.founded.replace(true) => Manager::bootstrap_swarm(config, init()).await,
        stored => join(shared, config, stored).await,
    }
}

fn init() -> SwarmInitOptions {
    let spec = ClusterSpec {
        heartbeat_period: Duration::from_secs(1),
        snapshot_interval: SNAPSHOT_INTERVAL,
        log_entries_for_slow_followers: ENTRIES_KEPT,
        ..ClusterSpec::default()
    };
    SwarmInitOptions { spec, ..SwarmInitOptions::default() }
}

async fn join(shared: &Shared, config: ManagerConfig, stored: Option<StoredIdentity>) -> Result<Manager> {
    let stored = match stored {
        Some(stored) => stored,
        None => {
            let stored = certificate(shared, true).await;
            config.cert_store().save(&stored)?;
            stored
        }
    };
    let identity = Identity::new(&stored)?;
    let others: Vec<String> =
        shared.addresses.iter().filter(|address| **address != config.advertise_addr).cloned().collect();
    loop {
        match Manager::join_raft(config.clone(), identity.clone(), &others).await {
            Ok(manager) => return Ok(manager),
            Err(error) => tracing::info!(%error, "not a manager yet"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Obtains a certificate with a join token taken directly from a manager, retrying until it succeeds.
pub(crate) async fn certificate(shared: &Shared, as_manager: bool) -> StoredIdentity {
    loop {
        for (number, address) in shared.addresses.iter().enumerate() {
            let Some(tokens) = shared.control(number).and_then(|control| control.join_tokens().ok()) else { continue };
            let token = if as_manager { tokens.manager } else { tokens.worker };
            match tokio::time::timeout(CALL_TIMEOUT, ask(address, &token)).await {
                Ok(Ok(stored)) => return stored,
                Ok(Err(error)) => tracing::info!(%error, "no certificate yet"),
                Err(_) => tracing::info!("no certificate in time"),
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn ask(address: &str, token: &str) -> Result<StoredIdentity> {
    let token: JoinToken = token.parse()?;
    let channel = connect_for_join(address, &token).await?;
    let request = CertificateRequest::generate()?;
    let message = IssueNodeCertificateRequest {
        csr_pem: request.pem().to_owned(),
        token: token.to_secret_string(),
        availability: String::new(),
        ..Default::default()
    };
    let response = NodeCaClient::new(channel).issue_node_certificate(message).await;
    let response = response.map_err(|status| Error::unavailable(status.message()))?.into_inner();
    Ok(StoredIdentity {
        root_pem: response.root_ca_pem,
        chain_pem: response.certificate_chain_pem,
        key_pem: request.key_pem().to_owned().into(),
    })
}
