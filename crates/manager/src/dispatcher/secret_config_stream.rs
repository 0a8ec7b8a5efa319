//! Serves the secrets and configs that assignments only reference, in chunks, to agents that request them.

use super::{DispatcherInner, Status, authenticated_caller};
use crate::adaptive_chunk_size::AdaptiveChunkSize;
use crate::incoming_grpc_peer::IncomingGrpcPeer;
use futures_util::Stream;
use skep_cluster::node_assignments::derive_assignments;
use skep_model::id::NodeId;
use skep_proto::codec::encode;
use skep_proto::dispatcher::content_request::Wanted;
use skep_proto::dispatcher::{ContentPiece, ContentRequest};
use std::pin::Pin;
use std::sync::Arc;
use tokio::time::Instant;
use tonic::{Request, Streaming};

pub(crate) type SecretOrConfigChunkStream = Pin<Box<dyn Stream<Item = Result<ContentPiece, Status>> + Send>>;

/// The state of the stream over which one agent fetches secrets and configs.
struct SecretConfigStream {
    inner: Arc<DispatcherInner>,
    node: NodeId,
    caller: IncomingGrpcPeer,
    requests: Streaming<ContentRequest>,
    size: AdaptiveChunkSize,
    whole: Vec<u8>,
    sent_at: Instant,
}

pub(super) fn stream_chunks(
    inner: Arc<DispatcherInner>,
    request: Request<Streaming<ContentRequest>>,
) -> Result<SecretOrConfigChunkStream, Status> {
    let (node, caller) = authenticated_caller(&request)?;
    let requests = request.into_inner();
    let size = AdaptiveChunkSize::default();
    let sending =
        SecretConfigStream { inner, node, caller, requests, size, whole: Vec::new(), sent_at: Instant::now() };
    Ok(Box::pin(futures_util::stream::try_unfold(sending, |mut sending| async move {
        let request = tokio::select! {
            request = sending.requests.message() => request?,
            () = sending.inner.stop.cancelled() => None,
        };
        let Some(request) = request else { return Ok(None) };
        let piece = sending.read_chunk(&request)?;
        Ok(Some((piece, sending)))
    })))
}

impl SecretConfigStream {
    fn read_chunk(&mut self, request: &ContentRequest) -> Result<ContentPiece, Status> {
        self.inner.require_leadership()?;
        let session = self.inner.find_caller_session(&self.node, &self.caller, &request.session_id)?;
        // A chunk request counts as a heartbeat, since real heartbeats may be queued behind the chunks.
        self.inner.sessions.record_heartbeat(
            &self.node,
            &session.id,
            super::heartbeat::configured_heartbeat_period(&self.inner.replicator),
            Instant::now(),
        )?;
        if request.offset == 0 {
            let Some(whole) = self.find_assigned_secret_or_config(request.wanted.as_ref()) else {
                return Ok(ContentPiece { gone: true, ..ContentPiece::default() });
            };
            self.whole = whole;
        } else {
            self.size.record_transfer_time(self.sent_at.elapsed());
        }
        let has = usize::try_from(request.offset).unwrap_or(usize::MAX);
        let rest =
            self.whole.get(has..).ok_or_else(|| Status::out_of_range("the offset is beyond the end of the content"))?;
        let data = rest[..rest.len().min(self.size.bytes())].to_vec();
        self.sent_at = Instant::now();
        Ok(ContentPiece { data, total: self.whole.len() as u64, gone: false })
    }

    /// Returns an encoded secret or config, but only if it is assigned to the node.
    fn find_assigned_secret_or_config(&self, wanted: Option<&Wanted>) -> Option<Vec<u8>> {
        let assigned = derive_assignments(&self.inner.replicator.store().snapshot(), &self.node);
        match wanted? {
            Wanted::Secret(content) => assigned.secrets.get(&content.id).map(encode),
            Wanted::Config(content) => assigned.configs.get(&content.id).map(encode),
        }
    }
}
