//! The client side of the Raft RPCs to other managers.

use super::adaptive_timeouts::AdaptiveTimeouts;
use super::chunked_transfer;
use super::cluster_epoch::ClusterEpoch;
use super::former_members::is_dismissal;
use super::log_store::estimate_entries_size;
use super::member_addresses::MemberAddresses;
use super::member_connections::{self, MemberConnections, TrafficClass};
use super::type_config::{RaftMember, RaftMembers, Snapshot, SnapshotMeta, TypeConfig, Vote};
use super::wire_messages::{WireAppendResponse, WireVoteRequest};
use crate::blocking_work::run_blocking;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_identity::{Identity, root_cause_message};
use skep_model::id::NodeId;
use skep_proto::raft::raft_client::RaftClient;
use skep_proto::raft::{RaftMessage, StoreDigest};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Response, Status};

/// Largest message between managers: a batch of entries, one of which may be large.
pub(crate) const RAFT_MESSAGE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Timeout for all Raft RPCs except snapshot transfers. It replaces openraft's own timeouts of one heartbeat interval
/// or the shortest election timeout. Those are too short for distant managers, busy hosts and slow disks, since entries
/// are synced before the response.
const RPC_TIMEOUT: Duration = member_connections::SILENCE_MAX;
/// Overall timeout of a chunked transfer. Each chunk has its own, shorter timeout.
const CHUNKED_TRANSFER_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// A member that responded within this time counts as reachable.
const RESPONDED_WITHIN: Duration = Duration::from_secs(2);

/// A placeholder Raft member id. As the receiver of a message, it means that any manager can respond. As the sender, it
/// means that the sender is not specified.
pub(crate) const ANY_MEMBER: u64 = 0;

/// The header in the first chunk of a snapshot stream.
#[derive(Serialize, Deserialize)]
pub(crate) struct SnapshotHeader {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
    pub(crate) epoch: u64,
    /// Raft id of the intended receiver, as in a `RaftMessage`.
    #[serde(default)]
    pub(crate) target: u64,
}

/// The store digest that each member reported last.
pub(super) type StoreDigestsByMember = BTreeMap<u64, StoreDigest>;

/// A cached channel and its address.
type CachedChannel = (String, Channel);

/// The Raft network layer, which holds the connections to other members and tracks their responses.
#[derive(Clone)]
pub(crate) struct RaftTransport {
    identity: Identity,
    /// This manager's Raft id.
    own: u64,
    /// Cached connection for requests forwarded to the leader.
    to_leader: Arc<Mutex<Option<CachedChannel>>>,
    addresses: Arc<Mutex<MemberAddresses>>,
    links: MemberConnections,
    timeouts: AdaptiveTimeouts,
    /// Each member's last response.
    last_responses: Arc<Mutex<BTreeMap<u64, LastMemberResponse>>>,
    /// When each member last acknowledged a chunk of a large transfer.
    moved: Arc<Mutex<BTreeMap<u64, Instant>>>,
    /// The error of the last failed call to each member.
    failures: Arc<Mutex<BTreeMap<u64, String>>>,
    /// When each member was last seen to be cut off from the leader. A member counts as cut off if it asks this manager
    /// for a vote while this manager is still in contact with the leader.
    cut_off: Arc<Mutex<BTreeMap<u64, Instant>>>,
    /// The members whose last response said that this manager is no longer one.
    dismissals: watch::Sender<BTreeSet<u64>>,
    epoch: ClusterEpoch,
    /// The last known digest of each member's replicated store, including this manager's own.
    digests: Arc<Mutex<StoreDigestsByMember>>,
    closed: CancellationToken,
    #[cfg(test)]
    cut: Arc<std::sync::atomic::AtomicBool>,
    #[cfg(test)]
    cut_to: Arc<Mutex<BTreeSet<u64>>>,
    #[cfg(test)]
    round_trip: Arc<Mutex<Duration>>,
}

/// When a member last responded, and which peers it reported as being cut off from the leader.
struct LastMemberResponse {
    at: Instant,
    cut_off: Vec<u64>,
}

impl RaftTransport {
    pub(crate) fn new(identity: Identity, epoch: ClusterEpoch, own: u64) -> Self {
        let timeouts = AdaptiveTimeouts::default();
        Self {
            identity,
            own,
            to_leader: Arc::default(),
            addresses: Arc::default(),
            links: MemberConnections::new(timeouts.clone()),
            timeouts,
            last_responses: Arc::default(),
            moved: Arc::default(),
            failures: Arc::default(),
            cut_off: Arc::default(),
            dismissals: watch::Sender::default(),
            epoch,
            digests: Arc::default(),
            closed: CancellationToken::new(),
            #[cfg(test)]
            cut: Arc::default(),
            #[cfg(test)]
            cut_to: Arc::default(),
            #[cfg(test)]
            round_trip: Arc::default(),
        }
    }

    /// Fails all present and future calls to members. openraft waits for the responses even after its shutdown, and keeps
    /// the log open until then.
    pub(super) fn close(&self) {
        self.closed.cancel();
    }

    #[cfg(test)]
    pub(crate) fn simulate_partition(&self, cut: bool) {
        self.cut.store(cut, std::sync::atomic::Ordering::Relaxed);
    }

    /// Simulates a one-way partition from this manager to `member`.
    #[cfg(test)]
    pub(crate) fn simulate_one_way_partition(&self, member: u64) {
        self.cut_to.lock().unwrap().insert(member);
    }

    /// Simulates a round-trip time to the other managers.
    #[cfg(test)]
    pub(crate) fn simulate_network_latency(&self, time: Duration) {
        *self.round_trip.lock().unwrap() = time;
    }

    fn can_send_to(&self, _member: u64) -> bool {
        #[cfg(test)]
        return self.is_connected() && !self.cut_to.lock().unwrap().contains(&_member);
        #[cfg(not(test))]
        self.is_connected()
    }

    /// Whether messages can be sent and received. Always true except in partition tests.
    pub(crate) fn is_connected(&self) -> bool {
        #[cfg(test)]
        return !self.cut.load(std::sync::atomic::Ordering::Relaxed);
        #[cfg(not(test))]
        true
    }

    pub(crate) fn node_id(&self) -> NodeId {
        self.identity.node_id()
    }

    pub(crate) fn timeouts(&self) -> &AdaptiveTimeouts {
        &self.timeouts
    }

    pub(crate) fn cluster_epoch(&self) -> &ClusterEpoch {
        &self.epoch
    }

    /// Builds a request for the member `target`, or a response if `target` is `ANY_MEMBER`.
    pub(crate) fn encode_message<T: Serialize>(&self, target: u64, value: &T) -> RaftMessage {
        self.build_raft_message(target, skep_proto::codec::encode(value))
    }

    fn build_raft_message(&self, target: u64, body: Vec<u8>) -> RaftMessage {
        let cut_off = self.cut_off.lock().unwrap_or_else(PoisonError::into_inner);
        let within = self.timeouts.scale_timeout(RESPONDED_WITHIN);
        let lately = cut_off.iter().filter(|(_, at)| at.elapsed() < within).map(|(member, _)| *member);
        RaftMessage {
            body,
            epoch: self.epoch.get(),
            cut_off: lately.collect(),
            target,
            sender: self.own,
            store: self.store_digests().get(&self.own).copied(),
        }
    }

    pub(crate) fn store_digests(&self) -> StoreDigestsByMember {
        self.digests.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn record_own_store_digest(&self, digest: StoreDigest) {
        self.record_member_store_digest(self.own, Some(digest));
    }

    /// Records the store digest from a member's message.
    pub(crate) fn record_member_store_digest(&self, sender: u64, digest: Option<StoreDigest>) {
        if let Some(digest) = digest.filter(|_| sender != ANY_MEMBER) {
            self.digests.lock().unwrap_or_else(PoisonError::into_inner).insert(sender, digest);
        }
    }

    /// Whether a message for the member `target` is meant for this manager. A manager that has taken over another's
    /// address must not vote or respond in its place.
    pub(crate) fn is_addressed_to_this_member(&self, target: u64) -> bool {
        target == ANY_MEMBER || target == self.own
    }

    /// Returns a client that calls a member at its current address, falling back to the one in the membership.
    pub(super) fn member_client(&self, target: u64, member: &RaftMember) -> MemberClient {
        MemberClient { network: self.clone(), target, address: member.address.clone() }
    }

    /// Checks that a manager is reachable at `address`.
    pub(crate) async fn verify_reachable(&self, address: &str) -> Result<(), skep_identity::IdentityError> {
        self.identity.connect_to_manager(address).await.map(drop)
    }

    /// Returns a gRPC client for the Raft member at `address`. The client connects on first use.
    pub(crate) fn lazy_client_for_address(
        &self,
        address: &str,
    ) -> Result<RaftClient<Channel>, skep_identity::IdentityError> {
        self.identity.connect_to_manager_lazily(address).map(raft_client)
    }
}

pub(super) fn raft_client(channel: Channel) -> RaftClient<Channel> {
    let client = RaftClient::new(channel).max_decoding_message_size(RAFT_MESSAGE_BYTES_MAX);
    client.max_encoding_message_size(RAFT_MESSAGE_BYTES_MAX)
}

impl RaftTransport {
    /// Notes the address that a member announces.
    pub(crate) fn record_announced_address(&self, member: u64, address: &str) {
        self.lock_member_addresses().set_announced_address(member, address);
    }

    /// Updates the members' addresses, and drops the state of former members.
    pub(crate) fn sync_with_membership(&self, members: &RaftMembers) {
        for (id, member) in members.voters_and_learners() {
            self.lock_member_addresses().set_from_membership(*id, &member.address);
        }
        self.links.retain_members(members.voters_and_learners());
        self.timeouts.retain_members(|id| members.voters_and_learners().any(|(member, _)| *member == id));
    }

    /// Returns the members that responded to this manager recently.
    pub(crate) fn recently_responsive_members(&self) -> BTreeSet<u64> {
        let last_responses = self.last_responses.lock().unwrap_or_else(PoisonError::into_inner);
        let within = self.timeouts.scale_timeout(RESPONDED_WITHIN);
        last_responses.iter().filter(|(_, response)| response.at.elapsed() < within).map(|(id, _)| *id).collect()
    }

    /// Maps each Raft member to the other members that it reported as cut off in its last response: they can reach that
    /// member, but not the leader.
    pub(crate) fn leaderless_peers_by_reporter(&self) -> BTreeMap<u64, Vec<u64>> {
        let last_responses = self.last_responses.lock().unwrap_or_else(PoisonError::into_inner);
        last_responses.iter().map(|(id, response)| (*id, response.cut_off.clone())).collect()
    }

    /// Returns the error of the last failed call to a member.
    pub(crate) fn last_rpc_error(&self, member: u64) -> Option<String> {
        self.failures.lock().unwrap_or_else(PoisonError::into_inner).get(&member).cloned()
    }

    pub(super) fn watch_dismissals(&self) -> watch::Receiver<BTreeSet<u64>> {
        self.dismissals.subscribe()
    }

    pub(crate) fn has_certificate_failure(&self) -> bool {
        let responded = self.recently_responsive_members();
        let failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        // One side reports the certificate problem and the other the TLS alert; both mention "certificate".
        let mut present = failures.iter().filter(|(id, _)| !responded.contains(id));
        present.any(|(_, reason)| reason.to_lowercase().contains("certificate"))
    }

    fn record_chunk_ack(&self, member: u64) {
        self.moved.lock().unwrap_or_else(PoisonError::into_inner).insert(member, Instant::now());
    }

    /// Returns when a member last acknowledged a chunk of a large transfer.
    pub(crate) fn last_chunk_ack(&self, member: u64) -> Option<Instant> {
        self.moved.lock().unwrap_or_else(PoisonError::into_inner).get(&member).copied()
    }

    fn record_failure(&self, member: u64, reason: &str) {
        let previous = self.failures.lock().unwrap_or_else(PoisonError::into_inner).insert(member, reason.to_owned());
        // Warnings are rate-limited, so they can take a minute to show a new reason.
        if previous.as_deref() != Some(reason) {
            tracing::debug!(member, reason, "a call to a manager failed");
        }
    }

    fn record_response(&self, member: u64, cut_off: Vec<u64>) {
        self.dismissals.send_if_modified(|members| members.remove(&member));
        let response = LastMemberResponse { at: Instant::now(), cut_off };
        self.last_responses.lock().unwrap_or_else(PoisonError::into_inner).insert(member, response);
    }

    /// Records that `member` has lost contact with the leader, although this manager has not.
    pub(crate) fn record_member_lost_leader_contact(&self, member: u64) {
        self.cut_off.lock().unwrap_or_else(PoisonError::into_inner).insert(member, Instant::now());
    }

    fn lock_member_addresses(&self) -> MutexGuard<'_, MemberAddresses> {
        self.addresses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the connection for forwarding to the leader, cached while the leader is at `address`.
    pub(crate) fn leader_channel(&self, address: &str) -> Result<Channel, skep_identity::IdentityError> {
        let mut kept = self.to_leader.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, channel)) = kept.as_ref().filter(|(known, _)| known == address) {
            return Ok(channel.clone());
        }
        let channel = self.identity.connect_to_manager_lazily(address)?;
        *kept = Some((address.to_owned(), channel.clone()));
        Ok(channel)
    }

    /// Makes the next forwarded call open a new connection, in case the old one died silently.
    pub(crate) fn drop_leader_channel(&self) {
        *self.to_leader.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

impl RaftNetworkFactory<TypeConfig> for RaftTransport {
    type Network = MemberClient;

    async fn new_client(&mut self, target: u64, node: &RaftMember) -> MemberClient {
        self.lock_member_addresses().set_from_membership(target, &node.address);
        self.member_client(target, node)
    }
}

/// The Raft RPC client for one member.
pub(crate) struct MemberClient {
    network: RaftTransport,
    target: u64,
    address: String,
}

impl MemberClient {
    /// Calls the member at its current address.
    async fn call<T, E, F>(
        &self,
        lane: TrafficClass,
        timeout: Duration,
        send: impl FnOnce(RaftClient<Channel>) -> F,
    ) -> Result<T, E>
    where
        T: DeserializeOwned,
        E: From<Unreachable<TypeConfig>>,
        F: Future<Output = Result<Response<RaftMessage>, Status>>,
    {
        let present = self.network.lock_member_addresses().get(self.target);
        let address = present.as_ref().unwrap_or(&self.address);
        let client = self.network.links.client_and_connect_timeout((self.target, lane), address, |address| {
            self.network.lazy_client_for_address(address)
        });
        let (client, connects) = client.map_err(unreachable_error)?;
        if !self.network.can_send_to(self.target) {
            return Err(unreachable_error("cut off").into());
        }
        #[cfg(test)]
        let round_trip = *self.network.round_trip.lock().unwrap();
        let asked_at = Instant::now();
        let response = tokio::time::timeout(
            connects + self.network.timeouts.scale_timeout_for_member(self.target, timeout),
            async {
                #[cfg(test)]
                tokio::time::sleep(round_trip).await;
                send(client).await
            },
        );
        let response = tokio::select! {
            response = response => response,
            () = self.network.closed.cancelled() => return Err(unreachable_error("this manager is stopping").into()),
        };
        let response = response.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response in time")));
        let response =
            response.and_then(|response| verify_response_sender(self.target, response)).map_err(|status| {
                if is_dismissal(&status) {
                    self.network.dismissals.send_if_modified(|members| members.insert(self.target));
                }
                let reason = status_error_message(&status);
                self.network.record_failure(self.target, &reason);
                self.network.lock_member_addresses().drop_failed_address(self.target, address);
                unreachable_error(reason)
            })?;
        self.network.links.record_response(self.target, lane, asked_at.elapsed());
        self.network.record_member_store_digest(response.sender, response.store);
        self.network.record_response(self.target, response.cut_off);
        skep_proto::codec::decode(&response.body).map_err(|e| unreachable_error(e).into())
    }
}

impl RaftNetworkV2<TypeConfig> for MemberClient {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let previous = rpc.prev_log_id;
        let last = rpc.last_log_id();
        let lane = if rpc.entries.is_empty() { TrafficClass::Control } else { TrafficClass::Data };
        // Encode large entries on a blocking thread, so that heartbeats are not delayed.
        let request = if estimate_entries_size(&rpc.entries) > chunked_transfer::UNCHUNKED_BYTES_MAX {
            let body = run_blocking(move || skep_proto::codec::encode(&rpc)).await.map_err(unreachable_error)?;
            self.network.build_raft_message(self.target, body)
        } else {
            self.network.encode_message(self.target, &rpc)
        };
        let response: Result<WireAppendResponse, RPCError<TypeConfig>> =
            if request.body.len() > chunked_transfer::UNCHUNKED_BYTES_MAX {
                let moved = || self.network.record_chunk_ack(self.target);
                self.call(lane, CHUNKED_TRANSFER_TIMEOUT, |client| {
                    chunked_transfer::send_append_entries(client, request, moved)
                })
                .await
            } else {
                self.call(lane, RPC_TIMEOUT, |mut client| async move { client.append_entries(request).await }).await
            };
        response?
            .into_result(previous, last)
            .ok_or_else(|| unreachable_error("a conflict before the first entry").into())
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let request = self.network.encode_message(self.target, &WireVoteRequest::from(rpc));
        self.call(TrafficClass::Control, RPC_TIMEOUT, |mut client| async move { client.vote(request).await }).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let request = self.network.encode_message(self.target, &WireVoteRequest::from(rpc));
        self.call(TrafficClass::Control, RPC_TIMEOUT, |mut client| async move { client.pre_vote(request).await }).await
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let request = self.network.encode_message(self.target, &rpc);
        self.call(TrafficClass::Control, RPC_TIMEOUT, |mut client| async move { client.transfer_leader(request).await })
            .await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        tracing::debug!(member = self.target, bytes = snapshot.snapshot.len(), "sending a snapshot");
        let header = SnapshotHeader { vote, meta: snapshot.meta, epoch: self.network.epoch.get(), target: self.target };
        let message = self.network.encode_message(self.target, &header);
        let moved = || self.network.record_chunk_ack(self.target);
        let sending = self.call(TrafficClass::Data, CHUNKED_TRANSFER_TIMEOUT, |client| {
            chunked_transfer::send_install_snapshot(client, message, snapshot.snapshot, moved)
        });
        tokio::select! {
            closed = cancel => Err(closed.into()),
            response = sending => response.map_err(|e: Unreachable<TypeConfig>| e.into()),
        }
    }
}

/// Unwraps a response from the member `target`.
///
/// # Errors
/// A different member responded, whose response must not count for `target`.
pub(crate) fn verify_response_sender(target: u64, response: Response<RaftMessage>) -> Result<RaftMessage, Status> {
    let response = response.into_inner();
    if [response.sender, target].contains(&ANY_MEMBER) || response.sender == target {
        return Ok(response);
    }
    Err(Status::failed_precondition("another manager responds at its address"))
}

/// Returns the innermost cause of a status, which says why a connection broke, such as an expired certificate.
fn status_error_message(status: &Status) -> String {
    std::error::Error::source(status).map_or_else(|| status.message().to_owned(), root_cause_message)
}

fn unreachable_error(reason: impl Display) -> Unreachable<TypeConfig> {
    Unreachable::from_string(reason)
}
