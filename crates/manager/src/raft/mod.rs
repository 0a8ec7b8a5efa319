//! Raft replication. This module opens the log, runs openraft, and is the only one that proposes entries.

mod adaptive_timeouts;
mod address_announcer;
mod chunked_transfer;
mod cluster_epoch;
mod compaction;
mod diagnostics;
mod dump;
mod election;
mod force_new_cluster;
mod former_members;
mod init_from_store;
mod leadership;
mod log_store;
pub(crate) mod manager_status;
mod member_addresses;
mod member_connections;
pub(crate) mod member_id;
mod membership;
mod optimistic_write;
mod peer_check;
mod read_index;
mod record_encryption;
mod rpc_client;
mod rpc_server;
mod snapshot;
mod state_machine;
mod store_divergence;
#[cfg(test)]
mod tests;
mod type_config;
pub(crate) mod unusable_state_recovery;
mod wire_messages;

use crate::random_ids::RandomIdSource;
use crate::store_handle::StoreHandle;
use cluster_epoch::ClusterEpoch;
use futures_util::future::BoxFuture;
use leadership::{LastLeaderContact, LeadershipStartTime, leaderless_state};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::storage::RaftStateMachine;
use openraft::{Config, RaftLogReader, SnapshotPolicy};
use record_encryption::RecordCipher;
use rpc_client::{RaftTransport, raft_client, verify_response_sender};
use rpc_server::ProposalResponse;
use skep_cluster::id_source::IdSource;
use skep_cluster::store::{ApplyOutcome, CommandRejection};
use skep_cluster::store_command::{Command, Write};
use skep_identity::{DataKeyStore, Identity};
use skep_model::Error;
use skep_model::id::NodeId;
use skep_model::stored::UnknownFields;
use skep_os::now;
use snapshot::SnapshotFile;
use state_machine::{RaftHandle, StateMachine};
use std::collections::BTreeMap;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;
use type_config::{LogEntryApplyResult, Proposal};

pub use diagnostics::RaftStatusSummary;
pub use dump::DumpSummary;
pub(crate) use dump::dump_raft_dir;
pub(crate) use former_members::{REMOVED, dismissal_error};
pub(crate) use leadership::LeadershipState;
pub(crate) use membership::MembershipError;
pub(crate) use optimistic_write::{commit_as_leader, commit_with_conflict_retry};
pub use read_index::ReadFreshness;
pub(crate) use rpc_client::{ANY_MEMBER, RAFT_MESSAGE_BYTES_MAX};
pub(crate) use rpc_server::RaftService;
pub(crate) use store_divergence::REJOIN_REASON;
pub(crate) use type_config::{RaftMember, RaftMembers};

/// Interval between Raft heartbeats for managers in one data centre. Together with the election timeouts, it lets a
/// failed leader be replaced within a second.
///
/// The range of election timeouts is wide to avoid split votes. The longest election timeout is also the leader's
/// lease, during which no election starts. [`adaptive_timeouts`] scales these times up for distant managers.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(60);
const ELECTION_TIMEOUT_MIN: Duration = Duration::from_millis(100);
const ELECTION_TIMEOUT_MAX: Duration = Duration::from_millis(350);
/// Timeout for sending a whole snapshot.
const SNAPSHOT_TIMEOUT_MS: u64 = 60_000;
/// Disables openraft's own purging; [`compaction`] does it according to the swarm's settings.
const PURGE_NOTHING: u64 = u64::MAX;
/// Maximum number of log entries in one AppendEntries message. Their total size is limited separately, when they are
/// read from the log.
const APPEND_ENTRIES_MAX: u64 = 300;
/// Capacity of openraft's request queue.
const API_QUEUE_MAX: u64 = 1024;
/// Timeout for a proposed write to be committed through Raft and applied.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(20);
/// For this long after the leader is lost, writes wait for a new leader; after that they fail immediately. The time is
/// enough for an election, which normally takes under a second.
const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum delay before retrying a write that the leader did not accept.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// After Raft is stopped, how long to wait for its background Tokio tasks to close the log files.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum encoded size of a command.
const COMMAND_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Docker's error message for a swarm without a leader, which clients match on.
pub(crate) const NO_LEADER: &str = "rpc error: code = Unknown desc = The swarm does not have a leader. It's possible that too \
                         few managers are online. Make sure more than half of the managers are online.";

/// Why a command was not committed and applied.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProposeError {
    #[error(transparent)]
    Rejected(#[from] CommandRejection),
    #[error("{NO_LEADER}")]
    NoLeader,
    /// The command may be in a log, and the next leader would then commit it.
    #[error("{NO_LEADER} The command may still take effect once there is a leader: check before you repeat it.")]
    Unconfirmed,
    #[error(
        "the leader has committed the command, but this manager has not received it: check the result on another \
         manager before you repeat it"
    )]
    NotReceived,
    #[error("this manager is not the leader")]
    NotLeader,
    #[error("the command of {0} bytes is too large")]
    TooLarge(usize),
    #[error("raft: {0}")]
    Stopped(String),
}

impl From<ProposeError> for Error {
    fn from(error: ProposeError) -> Self {
        let text = error.to_string();
        match error {
            ProposeError::Rejected(CommandRejection::NotFound(_)) => Self::not_found(text),
            ProposeError::Rejected(_) => Self::invalid(format!("rpc error: code = Unknown desc = {text}")),
            ProposeError::NoLeader
            | ProposeError::Unconfirmed
            | ProposeError::NotReceived
            | ProposeError::NotLeader => Self::unavailable(text),
            ProposeError::TooLarge(_) => Self::invalid(text),
            ProposeError::Stopped(_) => Self::internal(text),
        }
    }
}

/// Through which leader a proposal may be committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProposalRoute {
    AnyLeader,
    OwnLeadershipOnly,
}

/// Handle to the replicated log and store; cheap to clone.
#[derive(Clone)]
pub(crate) struct RaftNode {
    raft: RaftHandle,
    dir: PathBuf,
    store: StoreHandle,
    network: RaftTransport,
    contact: LastLeaderContact,
    won: LeadershipStartTime,
    leadership: watch::Sender<LeadershipState>,
    /// Held during a membership change, since Raft allows only one at a time.
    changing: Arc<Mutex<()>>,
    snapshot_file: SnapshotFile,
    log_closed: watch::Receiver<()>,
    read_rounds: Arc<read_index::ReadIndexBatcher>,
    stop: CancellationToken,
}

impl RaftNode {
    /// Opens or creates the Raft directory `dir` and starts Raft. A new directory gets the member id `new_raft_id`.
    pub(crate) async fn open(
        dir: &Path,
        vault: &DataKeyStore,
        new_raft_id: u64,
        identity: Identity,
    ) -> Result<Self, Error> {
        let failed = |e: std::io::Error| Error::internal(format!("cannot open the Raft log in {}: {e}", dir.display()));
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(failed)?;
        let seal = RecordCipher::from_data_key_store(vault)?;
        let mut log = unusable_state_recovery::open_or_replace_corrupt_log(dir, seal.clone()).map_err(failed)?;
        // Fail early on a wrong data key, which would otherwise look like corruption.
        log.read_vote().await.map_err(failed)?;
        let log_closed = log.subscribe_to_database_close();
        let raft_id = member_id::load_or_init_raft_id(dir, new_raft_id).map_err(failed)?;
        let snapshot_file = SnapshotFile::new(dir, seal);
        let machine = StateMachine::open(snapshot_file.clone());
        let (mut machine, store) =
            machine.map_err(|error| unusable_state_recovery::unreadable_snapshot_error(dir, &error))?;
        let (_, membership) = machine.applied_state().await.map_err(failed)?;
        unusable_state_recovery::verify_log_intact(dir, &log, raft_id, &membership).await?;
        let network = RaftTransport::new(identity, ClusterEpoch::open(dir).map_err(failed)?, raft_id);
        let config = Arc::new(openraft_config().validate().map_err(|e| Error::internal(e.to_string()))?);
        let raft = RaftHandle::new(raft_id, config, network.clone(), log, machine).await;
        let raft = raft.map_err(|e| Error::internal(format!("cannot start Raft: {e}")))?;
        let leadership = watch::Sender::new(leaderless_state());
        let changing = Arc::new(Mutex::new(()));
        let contact = LastLeaderContact::default();
        let won = LeadershipStartTime::default();
        let dir = dir.to_owned();
        Ok(Self {
            raft,
            dir,
            store,
            network,
            contact,
            won,
            leadership,
            changing,
            snapshot_file,
            log_closed,
            read_rounds: Arc::default(),
            stop: CancellationToken::new(),
        })
    }

    /// Rewrites the Raft state in `dir` so that its manager, which must be stopped, is the swarm's only Raft member.
    pub(crate) async fn reset_to_single_member(dir: &Path, vault: &DataKeyStore, own: RaftMember) -> Result<(), Error> {
        let failed = |e: std::io::Error| Error::internal(format!("cannot force a new cluster: {e}"));
        force_new_cluster::reset_to_single_member(dir, RecordCipher::from_data_key_store(vault)?, own)
            .await
            .map_err(failed)
    }

    /// Initialises Raft with this manager as the only member.
    pub(crate) async fn initialize(&self, node_id: NodeId, address: String) -> Result<(), Error> {
        let recorded = self.network.cluster_epoch().set(cluster_epoch::FIRST);
        recorded.map_err(|e| Error::internal(format!("cannot record the epoch: {e}")))?;
        let members = BTreeMap::from([(self.raft_id(), RaftMember { node_id, address })]);
        self.raft.initialize(members).await.map_err(|e| Error::internal(format!("cannot start Raft: {e}")))
    }

    /// Returns the voters according to this manager's own log.
    pub(crate) async fn voter_ids(&self) -> Result<Vec<u64>, Error> {
        // Read the state directly, since the metrics lag right after startup.
        let voters = self.raft.with_raft_state(|state| state.membership_state.effective().voter_ids().collect()).await;
        voters.map_err(|e| Error::internal(format!("Raft has stopped: {e}")))
    }

    /// Starts an election immediately if this manager is the only voter.
    pub(crate) async fn elect_self_if_only_voter(&self) -> Result<(), Error> {
        if self.voter_ids().await? == [self.raft_id()] && !self.raft.is_leader() {
            let result = self.raft.trigger().elect(false).await;
            result.map_err(|e| Error::internal(format!("cannot start an election: {e}")))?;
        }
        Ok(())
    }

    pub(crate) fn raft_id(&self) -> u64 {
        *self.raft.node_id()
    }

    pub(crate) fn term(&self) -> u64 {
        self.raft.metrics().borrow_watched().current_term
    }

    pub(crate) fn node_id(&self) -> NodeId {
        self.network.node_id()
    }

    /// Whether a member is unreachable because its certificate or this manager's is not valid.
    pub(crate) fn has_certificate_failure(&self) -> bool {
        self.network.has_certificate_failure()
    }

    /// Returns the error of the last failed call to a member.
    pub(crate) fn last_rpc_error(&self, member: u64) -> Option<String> {
        self.network.last_rpc_error(member)
    }

    pub(crate) fn network(&self) -> &RaftTransport {
        &self.network
    }

    pub(crate) fn store(&self) -> &StoreHandle {
        &self.store
    }

    /// The token that is cancelled when the manager stops. From then on this member receives no more entries.
    pub(crate) fn stop_token(&self) -> &CancellationToken {
        &self.stop
    }

    pub(crate) fn grpc_service(&self) -> RaftService {
        RaftService::new(self.clone())
    }

    /// The leader, if there is one.
    pub(crate) fn leader(&self) -> Option<RaftMember> {
        match &*self.leadership.borrow() {
            LeadershipState::Us => {
                let metrics = self.raft.server_metrics();
                let metrics = metrics.borrow_watched();
                metrics.membership_config.membership().get_node(&self.raft_id()).cloned()
            }
            LeadershipState::Other(leader) => Some(leader.clone()),
            LeadershipState::NoLeader { .. } => None,
        }
    }

    /// Proposes writes as one command. Returns when they are committed and applied here.
    pub(crate) fn propose(
        &self,
        writes: Vec<Write>,
        independent: bool,
    ) -> BoxFuture<'_, Result<ApplyOutcome, ProposeError>> {
        self.propose_through(ProposalRoute::AnyLeader, writes, independent)
    }

    /// Like [`Self::propose`], for writes that this manager decided in its role as the leader. They are never forwarded
    /// to another leader: a manager that was paused or cut off learns late that it is deposed, and what it has decided
    /// meanwhile about nodes and tasks is out of date.
    pub(crate) fn propose_as_leader(
        &self,
        writes: Vec<Write>,
        independent: bool,
    ) -> BoxFuture<'_, Result<ApplyOutcome, ProposeError>> {
        self.propose_through(ProposalRoute::OwnLeadershipOnly, writes, independent)
    }

    fn propose_through(
        &self,
        route: ProposalRoute,
        writes: Vec<Write>,
        independent: bool,
    ) -> BoxFuture<'_, Result<ApplyOutcome, ProposeError>> {
        Box::pin(async move {
            let command = Command {
                id: RandomIdSource.next_object_id(),
                at: now(),
                writes,
                independent,
                unknown: UnknownFields::NONE,
            };
            let bytes = skep_proto::codec::encode(&command).len();
            if bytes > COMMAND_BYTES_MAX {
                return Err(ProposeError::TooLarge(bytes));
            }
            let command = Arc::new(command);
            let deadline =
                tokio::time::Instant::now() + PROPOSE_TIMEOUT + chunked_transfer::extra_timeout_for_size(bytes);
            let span = tracing::debug_span!("proposal", command = %command.id, writes = command.writes.len(), bytes);
            let proposing = self.propose_with_retry(route, &command).instrument(span.clone());
            let proposed = tokio::time::timeout_at(deadline, proposing).await.unwrap_or(Err(ProposeError::Unconfirmed));
            let committed = proposed.inspect_err(|error| tracing::debug!(parent: &span, %error, "not committed"))?;
            tokio::select! {
                biased;
                () = self.store.wait_until_applied(committed.index) => {}
                () = self.stop.cancelled() => return Err(ProposeError::NotReceived),
                () = tokio::time::sleep_until(deadline) => return Err(ProposeError::NotReceived),
            }
            match committed.outcome {
                LogEntryApplyResult::Applied(applied) => Ok(applied),
                LogEntryApplyResult::Rejected(rejection) => Err(rejection.into()),
                LogEntryApplyResult::Nothing => Ok(ApplyOutcome::default()),
            }
        })
    }

    /// Proposes a command, and retries with whichever manager is the leader until one responds. Retrying is safe,
    /// because a command with the same id is applied only once.
    async fn propose_with_retry(
        &self,
        route: ProposalRoute,
        command: &Arc<Command>,
    ) -> Result<ProposalResponse, ProposeError> {
        let mut leadership = self.watch_leadership();
        let stopped = || ProposeError::Stopped("has stopped".into());
        let mut was_sent = false;
        loop {
            let leader = leadership.borrow_and_update().clone();
            was_sent |= !matches!(leader, LeadershipState::NoLeader { .. });
            let outcome = async {
                match &leader {
                    LeadershipState::Us => self.propose_locally(command).await,
                    _ if route == ProposalRoute::OwnLeadershipOnly => Err(ProposeError::NotLeader),
                    LeadershipState::Other(leader) => Ok(self.forward_to_leader(leader, command).await),
                    LeadershipState::NoLeader { since } => {
                        tokio::time::sleep_until(*since + self.network.timeouts().scale_timeout(NO_LEADER_TIMEOUT))
                            .await;
                        Err(if was_sent { ProposeError::Unconfirmed } else { ProposeError::NoLeader })
                    }
                }
            };
            tokio::select! {
                biased;
                outcome = outcome => if let Some(outcome) = outcome? {
                    return Ok(outcome);
                },
                // The leader has changed, and the old one may never respond.
                changed = leadership.changed() => {
                    changed.map_err(|_| stopped())?;
                    continue;
                }
            }
            tokio::select! {
                changed = leadership.changed() => changed.map_err(|_| stopped())?,
                () = tokio::time::sleep(RETRY_INTERVAL) => {}
            }
        }
    }

    /// Proposes a command to the local Raft. Returns `None` if Raft does not accept it at present.
    async fn propose_locally(&self, command: &Arc<Command>) -> Result<Option<ProposalResponse>, ProposeError> {
        match self.raft.client_write(Proposal(command.clone())).await {
            Ok(written) => {
                tracing::debug!(index = written.log_id.index, outcome = %written.data, "committed");
                Ok(Some(ProposalResponse { index: written.log_id.index, outcome: written.data }))
            }
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_) | ClientWriteError::LogEntryDiscarded(_))) => {
                tracing::debug!("this manager lost the leadership; retrying");
                Ok(None)
            }
            Err(e) => Err(ProposeError::Stopped(e.to_string())),
        }
    }

    /// Forwards a command to the leader. Returns `None` if the leader rejects it or does not respond.
    async fn forward_to_leader(&self, leader: &RaftMember, command: &Arc<Command>) -> Option<ProposalResponse> {
        let client = raft_client(self.network.leader_channel(&leader.address).ok()?);
        #[cfg(skep_simulated)]
        let command = &crate::InjectedBug::inject_new_command_id_bug(command);
        let target = self.raft_id_of_member(leader);
        let message = self.network.encode_message(target, command.as_ref());
        let response = chunked_transfer::forward_proposal(client, message).await;
        let response = response.and_then(|response| verify_response_sender(target, response));
        let response =
            response.inspect_err(|status| tracing::debug!(leader = %leader.node_id, %status, "forwarding failed"));
        if response.is_err() {
            self.network.drop_leader_channel();
        }
        let proposed: ProposalResponse = skep_proto::codec::decode(&response.ok()?.body)
            .inspect_err(|error| tracing::debug!(%error, "the leader's response is malformed"))
            .ok()?;
        tracing::debug!(
            index = proposed.index,
            outcome = %proposed.outcome,
            leader = %leader.node_id,
            "committed by the leader"
        );
        Some(proposed)
    }

    /// Returns the index of the newest snapshot and of the last purged entry.
    #[cfg(test)]
    pub(crate) fn snapshot_and_purged_indices(&self) -> (u64, u64) {
        use openraft::async_runtime::WatchReceiver;
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let index = |log_id: &Option<type_config::LogId>| log_id.as_ref().map_or(0, |id| id.index);
        (index(&metrics.snapshot), index(&metrics.purged))
    }

    /// Simulates a network partition between this manager and all others.
    #[cfg(test)]
    pub(crate) fn simulate_partition(&self, cut: bool) {
        self.network.simulate_partition(cut);
    }

    /// Simulates a one-way partition from this manager to `other`.
    #[cfg(test)]
    pub(crate) fn simulate_one_way_partition(&self, other: &Self) {
        self.network.simulate_one_way_partition(other.raft_id());
    }

    #[cfg(test)]
    pub(crate) fn simulate_network_latency(&self, time: Duration) {
        self.network.simulate_network_latency(time);
    }

    #[cfg(test)]
    pub(crate) fn openraft_handle(&self) -> &RaftHandle {
        &self.raft
    }

    /// Resolves with the reason when Raft has stopped by itself.
    pub(crate) async fn wait_for_failure(&self) -> Error {
        let mut metrics = self.raft.metrics();
        loop {
            if let Err(fatal) = &metrics.borrow_and_update().running_state {
                return Error::internal(format!("Raft has stopped: {fatal}"));
            }
            if metrics.changed().await.is_err() {
                return Error::internal("Raft has stopped");
            }
        }
    }

    /// Stops Raft and waits until the log's files are closed.
    pub(crate) async fn shutdown(&self) {
        self.network.close();
        if let Err(e) = self.raft.shutdown().await {
            tracing::error!(error = %e, "Raft did not stop cleanly");
        }
        let mut closed = self.log_closed.clone();
        if tokio::time::timeout(CLOSE_TIMEOUT, closed.changed()).await.is_err() {
            tracing::warn!("the Raft log is still open");
        }
    }
}

fn openraft_config() -> Config {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    Config {
        cluster_name: "swarm".into(),
        heartbeat_interval: millis(HEARTBEAT_INTERVAL),
        election_timeout_min: millis(ELECTION_TIMEOUT_MIN),
        // This is the leader's maximum lease; [`election`] ends it earlier.
        election_timeout_max: millis(ELECTION_TIMEOUT_MAX * adaptive_timeouts::STRETCH_MAX),
        install_snapshot_timeout: SNAPSHOT_TIMEOUT_MS,
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: PURGE_NOTHING,
        max_payload_entries: APPEND_ENTRIES_MAX,
        api_channel_size: Some(API_QUEUE_MAX),
        enable_pre_vote: Some(true),
        // Elections are started by the `election` module.
        enable_elect: false,
        // A leader may have committed entries on the followers' disks that its own had not synced when it crashed.
        // Resuming its term without them would write different entries at the same indices.
        enable_leader_restore: Some(false),
        ..Config::default()
    }
}
