//! The server side of the Raft RPCs from other managers.

use crate::incoming_grpc_peer::IncomingGrpcPeer;
use crate::node_name::node_name_by_id;
mod chunk_receiver;

use super::chunked_transfer::{Purpose, UNCHUNKED_BYTES_MAX};
use super::former_members::is_dismissal;
use super::membership::{JoinOrLeaveRequest, MembershipError};
use super::rpc_client::{ANY_MEMBER, SnapshotHeader, verify_response_sender};
use super::type_config::{LogEntryApplyResult, Proposal, RaftMember, Snapshot, TypeConfig};
use super::wire_messages::{WireAppendResponse, WireVoteRequest};
use super::{HEARTBEAT_INTERVAL, RaftNode};
use crate::blocking_work::run_blocking;
use chunk_receiver::ChunkResponseStream;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::raft::AppendEntriesRequest;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_cluster::Command;
use skep_proto::codec::decode;
use skep_proto::raft::raft_server::Raft;
use skep_proto::raft::{CarriedPart, RaftMessage, SnapshotChunk};
use std::fmt::Display;
use std::sync::Arc;
use tonic::{Request, Response, Status, Streaming};

/// Maximum size of a received snapshot, which must fit into memory.
const SNAPSHOT_BYTES_MAX: usize = 1024 * 1024 * 1024;

/// The response to a forwarded write.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ProposalResponse {
    pub(crate) index: u64,
    pub(crate) outcome: LogEntryApplyResult,
}

/// Serves the Raft protocol to members.
#[derive(Clone)]
pub(crate) struct RaftService {
    replicator: RaftNode,
}

impl RaftService {
    pub(crate) fn new(replicator: RaftNode) -> Self {
        Self { replicator }
    }

    /// Decodes a Raft message after checking that it is addressed to this member and comes from the same incarnation
    /// (epoch) of the cluster. If `adopt` is set, a manager that has no epoch yet takes the message's.
    fn validate_and_decode<T: DeserializeOwned>(
        &self,
        request: Request<RaftMessage>,
        adopt: bool,
    ) -> Result<T, Status> {
        Ok(decode(&self.validated_message_body(request, adopt)?)?)
    }

    /// Like [`Self::validate_and_decode`], but decodes a large Raft message on a blocking thread, so that heartbeats
    /// are not delayed.
    async fn decode_large_message<T>(&self, request: Request<RaftMessage>, adopt: bool) -> Result<T, Status>
    where
        T: DeserializeOwned + Send + 'static,
    {
        let body = self.validated_message_body(request, adopt)?;
        if body.len() <= UNCHUNKED_BYTES_MAX {
            return Ok(decode(&body)?);
        }
        Ok(run_blocking(move || decode(&body)).await.map_err(raft_stopped_status)??)
    }

    fn validated_message_body(&self, request: Request<RaftMessage>, adopt: bool) -> Result<Vec<u8>, Status> {
        if !self.replicator.network.is_connected() {
            return Err(Status::unavailable("cut off"));
        }
        let request = request.into_inner();
        self.verify_target_member(request.target)?;
        if let Err(refusal) = self.replicator.network.cluster_epoch().verify_message_epoch(request.epoch, adopt) {
            // The sender stops if it hears that it was given up, which an unfinished `--force-new-cluster` has not done.
            let is_member = self.replicator.members().voters.contains_key(&request.sender);
            return Err(if is_member && is_dismissal(&refusal) {
                Status::failed_precondition("this manager is in another epoch")
            } else {
                refusal
            });
        }
        self.replicator.network.record_member_store_digest(request.sender, request.store);
        Ok(request.body)
    }

    fn verify_target_member(&self, target: u64) -> Result<(), Status> {
        if self.replicator.network.is_addressed_to_this_member(target) {
            return Ok(());
        }
        let own = node_name_by_id(&self.replicator.store().snapshot(), &self.replicator.node_id());
        Err(Status::failed_precondition(format!("the manager at its address is {own}")))
    }

    fn encode_response<T: Serialize>(
        &self,
        response: Result<T, impl Display>,
    ) -> Result<Response<RaftMessage>, Status> {
        Ok(Response::new(self.replicator.network.encode_message(ANY_MEMBER, &response.map_err(raft_stopped_status)?)))
    }

    /// Handles a join or leave request. A follower forwards it to the leader, at most once.
    async fn handle_membership_request(&self, join: JoinOrLeaveRequest) -> Result<(), Status> {
        let is_voter = |known: &RaftMember| known.node_id == join.member.node_id;
        if !join.leaves && self.replicator.members().voters.get(&join.raft_id).is_some_and(is_voter) {
            self.replicator.network.record_announced_address(join.raft_id, &join.member.address);
        }
        let result = match join.leaves {
            false => self.replicator.admit_member(&join).await,
            true => self.replicator.handle_leave_request(&join).await,
        };
        let leader = match result {
            Ok(()) => return Ok(()),
            Err(MembershipError::Refused(status)) => return Err(status),
            Err(MembershipError::NotLeader(leader)) => leader.filter(|_| !join.forwarded),
        };
        let leader: RaftMember = leader.ok_or_else(|| Status::unavailable(super::NO_LEADER))?;
        let mut client =
            self.replicator.network.lazy_client_for_address(&leader.address).map_err(raft_stopped_status)?;
        let leaves = join.leaves;
        let target = self.replicator.raft_id_of_member(&leader);
        let message = self.replicator.network.encode_message(target, &JoinOrLeaveRequest { forwarded: true, ..join });
        let response = if leaves { client.leave(message).await } else { client.join(message).await };
        response.and_then(|response| verify_response_sender(target, response)).map(drop)
    }
}

#[tonic::async_trait]
impl Raft for RaftService {
    async fn append_entries(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let entries: AppendEntriesRequest<TypeConfig> = self.decode_large_message(request, true).await?;
        let vote = entries.vote;
        let is_heartbeat = entries.entries.is_empty();
        let raft = &self.replicator.raft;
        let follows = raft.metrics().borrow_watched().vote == vote;
        if follows {
            self.record_leader_contact(is_heartbeat.then_some(vote.leader_id.term));
        }
        let append = async { raft.append_entries(entries).await.map(WireAppendResponse::from) };
        let response = if follows && is_heartbeat {
            // Raft responds only when all earlier entries are durable, which is slow for large ones. A heartbeat only
            // asks whether this manager follows the leader, so confirm that after a timeout.
            let response = tokio::time::timeout(HEARTBEAT_INTERVAL, append).await;
            response.unwrap_or(Ok(WireAppendResponse::Success))
        } else {
            append.await
        };
        if !follows && response.as_ref().is_ok_and(|response| !matches!(response, WireAppendResponse::HigherVote(_))) {
            self.record_leader_contact(None);
        }
        self.encode_response(response)
    }

    async fn vote(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let response = self.replicator.handle_vote(self.validate_and_decode(request, false)?).await;
        self.encode_response(response)
    }

    async fn pre_vote(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let candidate: WireVoteRequest = self.validate_and_decode(request, false)?;
        if self.replicator.heard_leader_recently() {
            self.replicator.network.record_member_lost_leader_contact(candidate.vote.leader_id.node_id);
        }
        let response = self.replicator.handle_pre_vote(candidate).await;
        self.encode_response(response)
    }

    async fn transfer_leader(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let response = self.replicator.raft.handle_transfer_leader(self.validate_and_decode(request, false)?).await;
        self.encode_response(response)
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<SnapshotChunk>>,
    ) -> Result<Response<RaftMessage>, Status> {
        let mut chunks = request.into_inner();
        let first = chunks.message().await?.ok_or_else(|| Status::invalid_argument("empty snapshot stream"))?;
        let header = self.decode_snapshot_header(&first.header)?;
        let mut snapshot = first.data;
        while let Some(chunk) = chunks.message().await? {
            if snapshot.len() + chunk.data.len() > SNAPSHOT_BYTES_MAX {
                return Err(Status::resource_exhausted("snapshot is too large"));
            }
            snapshot.extend_from_slice(&chunk.data);
        }
        self.install_received_snapshot(header, snapshot).await
    }

    type CarryStream = ChunkResponseStream;

    async fn carry(&self, request: Request<Streaming<CarriedPart>>) -> Result<Response<ChunkResponseStream>, Status> {
        let purposes = &[Purpose::AppendEntries, Purpose::InstallSnapshot];
        Ok(Response::new(chunk_receiver::receive_chunks(self.clone(), request.into_inner(), purposes)))
    }

    type CarryWriteStream = ChunkResponseStream;

    async fn carry_write(
        &self,
        request: Request<Streaming<CarriedPart>>,
    ) -> Result<Response<ChunkResponseStream>, Status> {
        Ok(Response::new(chunk_receiver::receive_chunks(self.clone(), request.into_inner(), &[Purpose::Propose])))
    }

    async fn join(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let join = self.decode_membership_request(request, false)?;
        self.handle_membership_request(join).await?;
        self.encode_response(Ok::<_, Status>(()))
    }

    async fn leave(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let join = self.decode_membership_request(request, true)?;
        self.handle_membership_request(join).await?;
        self.encode_response(Ok::<_, Status>(()))
    }

    async fn begin_anew(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let join = self.decode_membership_request(request, false)?;
        match self.replicator.remove_diverged_member(join.raft_id).await {
            Ok(()) => self.encode_response(Ok::<_, Status>(())),
            Err(MembershipError::Refused(status)) => Err(status),
            Err(MembershipError::NotLeader(_)) => Err(Status::unavailable("not the leader")),
        }
    }

    async fn read_index(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        self.validated_message_body(request, false)?;
        let index = self.replicator.read_index_for_follower().await?;
        self.encode_response(Ok::<_, Status>(index))
    }

    async fn check_peers(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let voters = self.validate_and_decode(request, false)?;
        self.encode_response(Ok::<_, Status>(self.replicator.connect_to_voters(&voters).await))
    }

    async fn propose(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let command: Command = self.decode_large_message(request, false).await?;
        match self.replicator.raft.client_write(Proposal(Arc::new(command))).await {
            Ok(written) => self.encode_response(Ok::<_, Status>(ProposalResponse {
                index: written.log_id.index,
                outcome: written.data,
            })),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_) | ClientWriteError::LogEntryDiscarded(_))) => {
                Err(Status::failed_precondition("not the leader"))
            }
            Err(e) => Err(raft_stopped_status(e)),
        }
    }
}

impl RaftService {
    /// Decodes a snapshot's header, and checks that it is addressed to this member and comes from the same incarnation
    /// (epoch) of the cluster.
    fn decode_snapshot_header(&self, header: &[u8]) -> Result<SnapshotHeader, Status> {
        let header: SnapshotHeader = decode(header)?;
        self.verify_target_member(header.target)?;
        self.replicator.network.cluster_epoch().verify_message_epoch(header.epoch, true)?;
        Ok(header)
    }

    async fn install_received_snapshot(
        &self,
        header: SnapshotHeader,
        snapshot: Vec<u8>,
    ) -> Result<Response<RaftMessage>, Status> {
        let snapshot = Snapshot { meta: header.meta, snapshot };
        let response = self.replicator.raft.install_full_snapshot(header.vote, snapshot).await;
        self.encode_response(response)
    }

    /// Records contact with the leader. `heartbeat_of` is the leader's term if the message was a heartbeat.
    fn record_leader_contact(&self, heartbeat_of: Option<u64>) {
        self.replicator.contact.record_contact_time();
        if let Some(term) = heartbeat_of {
            self.replicator.network.timeouts().record_heartbeat(term);
        }
    }

    /// Records that a chunk of a large message arrived from the member `sender`. If that member is the leader, this
    /// counts as having heard from the leader.
    fn record_chunk_received(&self, sender: u64) {
        if sender != ANY_MEMBER && self.replicator.raft.metrics().borrow_watched().current_leader == Some(sender) {
            self.replicator.contact.record_contact_time();
        }
    }

    /// Decodes a membership request, which must come from the node itself or be forwarded by a manager.
    fn decode_membership_request(
        &self,
        request: Request<RaftMessage>,
        leaves: bool,
    ) -> Result<JoinOrLeaveRequest, Status> {
        let caller = request.extensions().get::<IncomingGrpcPeer>().and_then(|caller| caller.peer.clone());
        let request = request.into_inner();
        self.verify_target_member(request.target)?;
        // A new member has no epoch yet.
        if request.epoch != super::cluster_epoch::NONE || leaves {
            self.replicator.network.cluster_epoch().verify_message_epoch(request.epoch, false)?;
        }
        let join = JoinOrLeaveRequest { leaves, ..decode(&request.body)? };
        let is_own = caller.is_some_and(|peer| peer.node_id == join.member.node_id);
        if is_own || join.forwarded {
            return Ok(join);
        }
        Err(Status::permission_denied("a manager may only add or remove itself"))
    }
}

fn raft_stopped_status(error: impl Display) -> Status {
    Status::unavailable(error.to_string())
}
