//! The manager's lifecycle: starts its components in order, reports the first loop that dies, and stops them in reverse
//! order.

mod cluster_port;
mod loop_supervision;
mod restore_backup;

use crate::admission_control::RejectionLog;
use crate::ca::CaService;
use crate::ca::external_ca::ExternalCaClient;
use crate::ca::{root_rotation, self_renewal};
use crate::config::{ManagerConfig, SwarmInitOptions};
use crate::control::ControlApi;
use crate::dispatcher::{self, Dispatcher, ImageAndVolumeService, NodeTunnels};
use crate::grpc_server::{self, GrpcServices};
use crate::new_swarm::NewSwarmCredentials;
use crate::raft::member_id::{FIRST_RAFT_ID, JOINED_FILE};
use crate::raft::{
    self, ANY_MEMBER, DumpSummary, RaftMember, RaftNode, commit_with_conflict_retry, unusable_state_recovery,
};
use crate::random_ids::RandomIdSource;
use crate::{autolock, event_log, leader_loop, raft_member_reconciler};
pub(crate) use cluster_port::bind_cluster_port;
use futures_util::future::BoxFuture;
use loop_supervision::{run_until_cancelled, supervise_loops};
use skep_cluster::edit::{bootstrap_swarm, demote_other_managers};
use skep_cluster::id_source::IdSource;
use skep_cluster::volumes::disk_restore::record_recovery;
use skep_identity::Identity;
use skep_identity::tokio_or_simulated_tcp::TcpListener;
use skep_model::node::Role;
use skep_model::{Error, Result};
use skep_os::{AtomicFile, now};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// How long the loops get to finish at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// A running manager.
pub struct Manager {
    pub(crate) replicator: RaftNode,
    identity: Identity,
    dispatcher: Dispatcher,
    inventories: ImageAndVolumeService,
    address: SocketAddr,
    advertise_addr: String,
    stop: CancellationToken,
    failure: watch::Receiver<Option<Error>>,
    locks: watch::Receiver<autolock::AutolockStatus>,
    supervisor: tokio::task::JoinHandle<()>,
}

impl Manager {
    /// Creates a new swarm with this node as its first manager. The swarm and the node's certificate are on disk when
    /// this returns. Leftovers of an interrupted attempt are replaced.
    ///
    /// # Errors
    /// This node already has an identity, or the directory or port cannot be used.
    pub fn bootstrap_swarm(config: ManagerConfig, mut init: SwarmInitOptions) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            let certificates = config.cert_store();
            if certificates.load()?.is_some() {
                return Err(Error::unavailable(
                    "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm and join another one.",
                ));
            }
            remove_dir(&config.raft_dir())?;
            let founded = NewSwarmCredentials::create(&mut init).await?;
            let identity = Identity::new(&founded.stored)?;
            let (listener, address, advertise_addr) = bind_cluster_port(&config).await?;
            let replicator = RaftNode::open(&config.raft_dir(), &config.vault, FIRST_RAFT_ID, identity.clone()).await?;
            replicator.initialize(identity.node_id(), advertise_addr.clone()).await?;
            replicator.elect_self_if_only_voter().await?;
            let facts = founded.to_init_params(init, &advertise_addr)?;
            let lock_version = facts.cluster.unlock_key_version;
            let writes = bootstrap_swarm(facts, now(), &mut RandomIdSource);
            let never = CancellationToken::new();
            tokio::select! {
                proposed = replicator.propose(writes, false) => {
                    proposed.map_err(Error::from)?;
                }
                // This returns only if Raft fails.
                failed = replicator.run_leadership_tracking(&never) => failed?,
            }
            write_raft_joined_marker(&config)?;
            // Saved last, since having an identity implies having a swarm.
            certificates.save(&founded.stored)?;
            let manager = Self::start(&config, replicator, identity, listener, address, advertise_addr);
            // If autolock was requested, the keys must be locked before this returns.
            match autolock::wait_until_autolock_applied(&manager.locks, lock_version).await {
                Ok(()) => Ok(manager),
                Err(error) => {
                    manager.shutdown().await;
                    Err(error)
                }
            }
        })
    }

    /// Restarts the manager whose state is in `state_dir`.
    ///
    /// # Errors
    /// There is no manager state, its files are corrupt, or the port cannot be used.
    pub fn open_existing(config: ManagerConfig, identity: Identity) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            if !Self::has_resumable_raft_state(&config) {
                return Err(Error::internal(format!("there is no manager state in {}", config.state_dir.display())));
            }
            let (replicator, (listener, address, advertise_addr)) =
                open_raft_then_listen(&config, FIRST_RAFT_ID, &identity).await?;
            replicator.elect_self_if_only_voter().await?;
            Ok(Self::start(&config, replicator, identity, listener, address, advertise_addr))
        })
    }

    /// Whether the state directory holds Raft state from which this manager can restart. If it does not, the node must
    /// join Raft as a new member.
    pub fn has_resumable_raft_state(config: &ManagerConfig) -> bool {
        config.raft_dir().join(JOINED_FILE).exists()
            && !unusable_state_recovery::is_raft_state_unusable(&config.raft_dir())
    }

    /// Restarts the manager in `state_dir` as the swarm's only manager, after quorum was lost permanently. It keeps all
    /// its state. The other managers become workers, and their Raft messages are rejected.
    ///
    /// # Errors
    /// There is no manager state, its files are corrupt, or the port cannot be used.
    pub fn force_new_cluster(config: ManagerConfig, identity: Identity) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            if !config.raft_dir().join(JOINED_FILE).exists() {
                return Err(Error::internal(format!("there is no manager state in {}", config.state_dir.display())));
            }
            unusable_state_recovery::delete_archived_raft_files(&config.raft_dir())
                .map_err(|e| Error::internal(format!("cannot continue from the previous state: {e}")))?;
            let (listener, address, advertise_addr) = bind_cluster_port(&config).await?;
            let own = RaftMember { node_id: identity.node_id(), address: advertise_addr.clone() };
            RaftNode::reset_to_single_member(&config.raft_dir(), &config.vault, own).await?;
            let replicator = RaftNode::open(&config.raft_dir(), &config.vault, FIRST_RAFT_ID, identity.clone()).await?;
            replicator.elect_self_if_only_voter().await?;
            let manager = Self::start(&config, replicator, identity, listener, address, advertise_addr);
            let node_id = manager.identity.node_id();
            let changed = async {
                // The others may have gone on while this manager was cut off.
                commit_with_conflict_retry(&manager.replicator, |store, now, _| Ok(((), record_recovery(store, now))))
                    .await?;
                commit_with_conflict_retry(&manager.replicator, |store, _, _| {
                    Ok(((), demote_other_managers(store, &node_id)))
                })
                .await
            };
            match changed.await {
                Ok(()) => Ok(manager),
                Err(error) => {
                    manager.shutdown().await;
                    Err(error)
                }
            }
        })
    }

    /// Deletes the Raft state in `state_dir`, after this node has ceased to be a manager.
    ///
    /// # Errors
    /// The files cannot be removed.
    pub fn delete_raft_state(config: &ManagerConfig) -> Result<()> {
        remove_dir(&config.raft_dir())
    }

    /// Joins this node to Raft through the first of `managers` (`host:port`) that accepts it. The node must have a
    /// manager certificate. State from an interrupted attempt is reused.
    ///
    /// # Errors
    /// The certificate is a worker's, no manager responds, or the join is rejected.
    pub async fn join_raft(config: ManagerConfig, identity: Identity, managers: &[String]) -> Result<Self> {
        Self::join_raft_cancellable(&CancellationToken::new(), config, identity, managers).await
    }

    /// Like [`Manager::join_raft`], but gives up when `stop` is cancelled.
    ///
    /// # Errors
    /// As for `join_raft`, or `stop` was cancelled.
    pub fn join_raft_cancellable<'a>(
        stop: &'a CancellationToken,
        config: ManagerConfig,
        identity: Identity,
        managers: &'a [String],
    ) -> BoxFuture<'a, Result<Self>> {
        Box::pin(async move {
            if identity.role() != Role::Manager {
                return Err(Error::forbidden("this node's certificate is not a manager's"));
            }
            let previous = tokio::select! {
                previous = archive_unusable_raft_state(&config, &identity, managers) => previous?,
                () = stop.cancelled() => return Err(Error::unavailable("joining was cancelled")),
            };
            let new_raft_id = (RandomIdSource.next_u128() as u64).max(FIRST_RAFT_ID + 1);
            let (replicator, (listener, address, advertise_addr)) =
                open_raft_then_listen(&config, new_raft_id, &identity).await?;
            // The `joined` marker was lost or never written, but a voter does not need to join again.
            if replicator.voter_ids().await?.contains(&replicator.raft_id()) {
                replicator.elect_self_if_only_voter().await?;
                write_raft_joined_marker(&config)?;
                return Ok(Self::start(&config, replicator, identity, listener, address, advertise_addr));
            }
            let own = RaftMember { node_id: identity.node_id(), address: advertise_addr.clone() };
            let manager = Self::start(&config, replicator.clone(), identity, listener, address, advertise_addr);
            let joining = async {
                let mut joined = Err(Error::invalid("the address of a manager to join through is needed"));
                for remote in managers {
                    joined = replicator.request_to_join_raft(ANY_MEMBER, remote, own.clone(), previous).await;
                    if joined.is_ok() {
                        break;
                    }
                }
                joined
            };
            let joined = tokio::select! {
                joined = joining => joined,
                () = stop.cancelled() => Err(Error::unavailable("joining was cancelled")),
            };
            let settled = || {
                unusable_state_recovery::delete_archived_raft_files(&config.raft_dir())
                    .map_err(|e| Error::internal(format!("cannot remove the previous state: {e}")))?;
                write_raft_joined_marker(&config)
            };
            match joined.and_then(|()| settled()) {
                Ok(()) => Ok(manager),
                Err(error) => {
                    manager.shutdown().await;
                    Err(error)
                }
            }
        })
    }

    pub(crate) fn start(
        config: &ManagerConfig,
        replicator: RaftNode,
        identity: Identity,
        listener: TcpListener,
        address: SocketAddr,
        advertise_addr: String,
    ) -> Self {
        let stop = replicator.stop_token().clone();
        let tunnels = NodeTunnels::new(replicator.clone(), identity.clone(), stop.clone());
        let inventories =
            ImageAndVolumeService::new(replicator.clone(), identity.clone(), tunnels.clone(), stop.clone());
        let refusals = Arc::new(RejectionLog::default());
        let (dispatcher, dispatcher_loop) = dispatcher::new_dispatcher(
            replicator.clone(),
            tunnels,
            advertise_addr.clone(),
            refusals.clone(),
            stop.clone(),
        );
        let services = GrpcServices {
            dispatcher: dispatcher.clone(),
            inventories: inventories.clone(),
            ca: CaService::new(replicator.clone(), refusals.clone(), ExternalCaClient::new(identity.clone())),
            raft: replicator.grpc_service(),
            replicator: replicator.clone(),
            refusals,
        };
        let ca = services.ca.clone();
        let (settled, locks) = watch::channel(autolock::AutolockStatus::default());
        let mut loops = JoinSet::new();
        let certificates = config.cert_store();
        loops.spawn(autolock::run_autolock_loop(
            replicator.clone(),
            config.vault.clone(),
            certificates.clone(),
            settled,
            stop.clone(),
        ));
        loops.spawn(run_until_cancelled(
            stop.clone(),
            self_renewal::run_self_renewal_loop(replicator.clone(), ca, identity.clone(), certificates, stop.clone()),
        ));
        loops.spawn(run_until_cancelled(
            stop.clone(),
            root_rotation::run_root_rotation_loop(replicator.clone(), stop.clone()),
        ));
        let own = RaftMember { node_id: identity.node_id(), address: advertise_addr.clone() };
        loops.spawn(dispatcher_loop.run());
        loops.spawn(run_until_cancelled(stop.clone(), leader_loop::run_leader_loop(replicator.clone(), stop.clone())));
        loops.spawn(run_until_cancelled(stop.clone(), event_log::run_event_logger(replicator.clone(), stop.clone())));
        let compared = replicator.clone();
        let compare_stop = stop.clone();
        let compare_own = own.clone();
        loops.spawn(run_until_cancelled(stop.clone(), async move {
            compared.run_store_comparison(compare_own, &compare_stop).await
        }));
        loops.spawn(run_until_cancelled(
            stop.clone(),
            raft_member_reconciler::run_member_reconciler(replicator.clone(), stop.clone()),
        ));
        loops.spawn(run_until_cancelled(stop.clone(), replicator.clone().run_address_announcer(own)));
        let tended = replicator.clone();
        let tend_stop = stop.clone();
        loops.spawn(run_until_cancelled(stop.clone(), async move { tended.run_leadership_tracking(&tend_stop).await }));
        let tended = replicator.clone();
        let tend_stop = stop.clone();
        loops.spawn(run_until_cancelled(stop.clone(), async move { tended.run_log_compaction(&tend_stop).await }));
        loops.spawn(grpc_server::serve_grpc(listener, identity.clone(), services, stop.clone()));
        let (failed, failure) = watch::channel(None);
        let raft = replicator.clone();
        let raft_failed = async move { raft.wait_for_failure().await };
        let supervisor = tokio::spawn(supervise_loops(loops, raft_failed, stop.clone(), failed));
        tracing::info!(node = %identity.node_id(), %address, "manager started");
        Self {
            replicator,
            identity,
            address,
            advertise_addr,
            stop,
            failure,
            locks,
            dispatcher,
            inventories,
            supervisor,
        }
    }

    /// Dumps the Raft files of a stopped manager as JSON lines, without secrets. If autolock is on, the unlock key must
    /// have been supplied first.
    ///
    /// # Errors
    /// There is no manager state, it is in use or locked, or `out` cannot be written.
    pub fn dump_raft_state<'a>(
        config: &'a ManagerConfig,
        out: &'a mut (dyn std::io::Write + Send),
    ) -> BoxFuture<'a, Result<DumpSummary>> {
        Box::pin(async move { raft::dump_raft_dir(&config.raft_dir(), &config.vault, out).await })
    }

    /// Returns the handle for the API.
    pub fn control_api(&self) -> ControlApi {
        let own = RaftMember { node_id: self.identity.node_id(), address: self.advertise_addr.clone() };
        let external = ExternalCaClient::new(self.identity.clone());
        ControlApi::new(self.replicator.clone(), own, self.locks.clone(), self.inventories.clone(), external)
    }

    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    #[cfg(test)]
    pub(crate) fn replicator(&self) -> &RaftNode {
        &self.replicator
    }

    /// Returns the address that the manager listens on.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Returns the `host:port` that joining nodes should use.
    pub fn advertise_addr(&self) -> &str {
        &self.advertise_addr
    }

    /// Resolves when a component of the manager has died. The manager should then be shut down.
    pub async fn wait_for_failure(&self) -> Error {
        let mut failure = self.failure.clone();
        // Ends the borrow before the next await, so that a task may wait here.
        let reason = failure.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
        match reason {
            Some(error) => error,
            // The supervisor ended without a failure: the manager was shut down.
            None => std::future::pending().await,
        }
    }

    /// Resolves when another manager has said that the swarm has gone on without this one, which must then be shut down
    /// and not started again.
    pub async fn wait_until_dismissed(&self) -> Error {
        tokio::select! {
            error = self.replicator.wait_until_dismissed() => error,
            error = self.dispatcher.wait_until_dismissed() => error,
        }
    }

    /// Keeps telling the managers that a restore has replaced that the swarm has gone on without them. This manager
    /// may be a copy, so its previous address `moved_from` is told too.
    pub async fn notify_former_managers(&self, moved_from: Option<&str>) -> Infallible {
        self.dispatcher.notify_former_managers(&self.identity, moved_from).await
    }

    /// Whether `failure`, an error from [`Self::wait_for_failure`], means that the manager stopped itself because its
    /// replicated store differs from the leader's. The manager must then be restarted, so that it rejoins Raft and
    /// receives the leader's store.
    pub fn is_raft_rejoin_error(failure: &Error) -> bool {
        failure.message == raft::REJOIN_REASON
    }

    /// Transfers leadership if this manager is the leader, then stops all loops and Raft. Acknowledged writes are safe
    /// even without a clean shutdown.
    pub fn shutdown(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            if self.replicator.is_leader()
                && let Some(transfer_target) = self.replicator.pick_leadership_successor()
                && let Err(error) = self.replicator.transfer_leadership(transfer_target).await
            {
                tracing::info!(%error, "cannot transfer the leadership; the other managers will elect a leader");
            }
            self.stop.cancel();
            if tokio::time::timeout(SHUTDOWN_TIMEOUT, self.supervisor).await.is_err() {
                tracing::warn!("parts of the manager did not stop in time");
            }
            self.replicator.shutdown().await;
        })
    }
}

/// If this node's Raft state has been marked as unusable, because data was lost or differs from the leader's, moves its
/// files aside and returns the old Raft id. If none of the other `managers` is reachable, fails and leaves the files in
/// place, because they could be the last copy of the swarm's state.
async fn archive_unusable_raft_state(
    config: &ManagerConfig,
    identity: &Identity,
    managers: &[String],
) -> Result<Option<u64>> {
    let dir = config.raft_dir();
    if !unusable_state_recovery::is_raft_state_unusable(&dir) {
        return Ok(None);
    }
    let mut failure = "no other manager is known".to_owned();
    for address in managers {
        match identity.connect_to_manager(address).await {
            Ok(_) => {
                let failed =
                    |e| Error::internal(format!("cannot set the previous state in {} aside: {e}", dir.display()));
                return unusable_state_recovery::archive_unusable_raft_files(&dir).map_err(failed);
            }
            Err(error) => failure = format!("{address}: {error}"),
        }
    }
    Err(Error::unavailable(format!(
        "this manager, whose log in {} was lost or damaged, has to rejoin the others, but cannot reach any \
         ({failure}). If they are lost for good, \"skep swarm init --force-new-cluster\" continues from this \
         manager's state",
        dir.display()
    )))
}

/// Opens the Raft log, and only then binds the cluster port. `new_raft_id` is used if the log is new.
///
/// Replaying the log can take seconds. The port stays closed meanwhile, so that agents, including this node's own, are
/// refused and try another manager before their heartbeat deadline passes.
async fn open_raft_then_listen(
    config: &ManagerConfig,
    new_raft_id: u64,
    identity: &Identity,
) -> Result<(RaftNode, (TcpListener, SocketAddr, String))> {
    let replicator = RaftNode::open(&config.raft_dir(), &config.vault, new_raft_id, identity.clone()).await?;
    match bind_cluster_port(config).await {
        Ok(bound) => Ok((replicator, bound)),
        Err(error) => {
            replicator.shutdown().await;
            Err(error)
        }
    }
}

/// Writes the marker file that says this node is a Raft member.
pub(crate) fn write_raft_joined_marker(config: &ManagerConfig) -> Result<()> {
    let path = config.raft_dir().join(JOINED_FILE);
    AtomicFile::new(&path).write(b"").map_err(|e| Error::internal(format!("cannot write {}: {e}", path.display())))
}

pub(crate) fn remove_dir(dir: &Path) -> Result<()> {
    match std::fs::remove_dir_all(dir) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
            Err(Error::internal(format!("cannot remove {}: {e}", dir.display())))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(dir: &Path) -> ManagerConfig {
        let listen_addr = (std::net::Ipv4Addr::LOCALHOST, 0).into();
        let vault = ManagerConfig::data_key_store_for_dir(dir);
        ManagerConfig { state_dir: dir.to_owned(), listen_addr, advertise_addr: String::new(), vault }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_new_manager_gets_a_snapshot_when_the_log_is_gone() {
        use openraft::async_runtime::WatchReceiver;
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let first = Manager::bootstrap_swarm(config(dirs[0].path()), SwarmInitOptions::default()).await.unwrap();
        let big = vec![b'x'; 900_000];
        for number in 0..4 {
            let spec =
                skep_model::secret::ConfigSpec { name: format!("c{number}"), data: big.clone(), ..Default::default() };
            first.control_api().create_config(spec).await.unwrap();
        }
        let raft = first.replicator.openraft_handle();
        let index = first.replicator.store().snapshot().applied_index();
        let mut upto = raft.metrics().borrow_watched().snapshot.map_or(0, |id| id.index);
        // The large configs make the log's compaction take snapshots too, and openraft drops a request during one.
        while upto < index {
            raft.trigger().snapshot().await.unwrap();
            let snapshotted = raft.wait(Some(Duration::from_secs(20)));
            let seen = snapshotted.metrics(|m| m.snapshot.is_some_and(|id| id.index > upto), "snapshot").await.unwrap();
            upto = seen.snapshot.unwrap().index;
        }
        raft.trigger().purge_log(upto).await.unwrap();
        let purged = raft.wait(Some(Duration::from_secs(20)));
        purged.metrics(|m| m.purged.is_some_and(|id| id.index >= upto), "purge").await.unwrap();

        let identity = crate::partition_tests::admitted(&first, "second").await;
        let through = [first.advertise_addr().to_owned()];
        let second = Manager::join_raft(config(dirs[1].path()), identity, &through).await.unwrap();
        let ours = first.replicator.store();
        let theirs = second.replicator.store();
        tokio::time::timeout(Duration::from_secs(20), theirs.wait_until_applied(ours.snapshot().applied_index()))
            .await
            .unwrap();
        assert_eq!(second.control_api().configs().len(), 4);
        assert_eq!(second.control_api().configs()[0].spec.data, big);
        second.shutdown().await;
        first.shutdown().await;
    }
}
