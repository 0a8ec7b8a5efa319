//! Receives large messages that other managers send in chunks.

use super::{RaftService, SNAPSHOT_BYTES_MAX};
use crate::raft::chunked_transfer::Purpose;
use crate::raft::rpc_client::RAFT_MESSAGE_BYTES_MAX;
use futures_util::Stream;
use skep_proto::raft::raft_server::Raft;
use skep_proto::raft::{CarriedAnswer, CarriedPart, RaftMessage};
use std::pin::Pin;
use std::time::Duration;
use tonic::{Request, Status, Streaming};

/// Timeout for the next chunk, after which the sender is assumed to have given up.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// The response stream: an acknowledgement for each chunk, then the response to the whole message.
pub(crate) type ChunkResponseStream = Pin<Box<dyn Stream<Item = Result<CarriedAnswer, Status>> + Send>>;

/// A partly received chunked message.
struct PartialMessage {
    service: RaftService,
    parts: Streaming<CarriedPart>,
    /// The kinds of message that this RPC is authorised to carry.
    purposes: &'static [Purpose],
    purpose: Purpose,
    head: Option<RaftMessage>,
    data: Vec<u8>,
}

pub(super) fn receive_chunks(
    service: RaftService,
    parts: Streaming<CarriedPart>,
    purposes: &'static [Purpose],
) -> ChunkResponseStream {
    let arriving = PartialMessage { service, parts, purposes, purpose: purposes[0], head: None, data: Vec::new() };
    Box::pin(futures_util::stream::try_unfold(Some(arriving), |arriving| async move {
        let Some(mut arriving) = arriving else { return Ok(None) };
        let part = tokio::time::timeout(SILENCE_MAX, arriving.parts.message()).await;
        let part = part.map_err(|_| Status::deadline_exceeded("timed out waiting for a chunk of the message"))??;
        Ok(Some(match part {
            Some(part) => {
                arriving.append_chunk(part)?;
                (CarriedAnswer::default(), Some(arriving))
            }
            None => (CarriedAnswer { answer: Some(arriving.handle_complete_message().await?) }, None),
        }))
    }))
}

impl PartialMessage {
    fn append_chunk(&mut self, part: CarriedPart) -> Result<(), Status> {
        if let Some(head) = part.head {
            let purpose = Purpose::try_from(part.purpose).ok().filter(|purpose| self.purposes.contains(purpose));
            self.purpose = purpose.ok_or_else(|| Status::permission_denied("not by this call"))?;
            self.head = Some(head);
        }
        let sender = self
            .head
            .as_ref()
            .ok_or_else(|| Status::invalid_argument("a chunk arrived without a message header"))?
            .sender;
        let limit = match self.purpose {
            Purpose::InstallSnapshot => SNAPSHOT_BYTES_MAX,
            Purpose::AppendEntries | Purpose::Propose => RAFT_MESSAGE_BYTES_MAX,
        };
        if self.data.len() + part.data.len() > limit {
            return Err(Status::resource_exhausted(format!("the message is larger than {limit} bytes")));
        }
        self.data.extend_from_slice(&part.data);
        self.service.record_chunk_received(sender);
        Ok(())
    }

    async fn handle_complete_message(self) -> Result<RaftMessage, Status> {
        let head = self.head.ok_or_else(|| Status::invalid_argument("a message has no chunk"))?;
        let response = match self.purpose {
            Purpose::AppendEntries => {
                self.service.append_entries(Request::new(RaftMessage { body: self.data, ..head })).await?
            }
            Purpose::Propose => self.service.propose(Request::new(RaftMessage { body: self.data, ..head })).await?,
            Purpose::InstallSnapshot => {
                let header = self.service.decode_snapshot_header(&head.body)?;
                self.service.install_received_snapshot(header, self.data).await?
            }
        };
        Ok(response.into_inner())
    }
}
