//! Fetches an image from another node. The leader chooses the sending node, and chooses another if the transfer fails.

use super::{ImageSharing, with_call_timeout};
use skep_image::{ImageConfigAndManifests, ImageOfferedByPeer, PeerConnection};
use skep_model::node_images_and_volumes::{
    FindImageSourceRequest, FindImageSourceResponse, PinnedImageRef, normalise_image_name,
};
use skep_model::task::Task;
use skep_model::{Error, Result};
use skep_proto::codec::{decode, encode};
use skep_proto::dispatcher::TunnelPiece;
use skep_proto::grpc_tunnel::{PIECES_QUEUED_MAX, new_duplex_pipe, relay_over_grpc};
use std::sync::{Arc, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::{Mutex, OwnedMutexGuard, mpsc};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

/// Maximum number of nodes that are asked in turn to send an image. If this many transfers fail, the cause is probably
/// local, such as a full disk.
pub(super) const SENDERS_MAX: usize = 5;
/// How long a request for an image is retried while the swarm changes its leader.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// An open `Fetch` RPC, with which this node asks the leader for an image.
pub(crate) struct ImageFetchStream {
    incoming: Streaming<TunnelPiece>,
    outgoing: mpsc::Sender<TunnelPiece>,
}

pub(crate) enum ImageFetchOutcome {
    Here,
    /// This node should pull the image from its registry. Other nodes and local tasks that need the same image wait
    /// until this value is dropped.
    Pull(Box<(ImageFetchStream, OwnedMutexGuard<()>)>),
    /// The leader's version does not support image sharing.
    OldLeader,
    Failed(Error),
}

impl ImageSharing {
    /// Fetches the image `name` for a task from another node. `is_here` reports whether the image is already present
    /// locally, in which case nothing is fetched. If this node is already fetching the same image, waits for that
    /// transfer first and checks again.
    pub(crate) async fn fetch_image(
        &self,
        task: &Task,
        name: &str,
        pin: Option<&PinnedImageRef>,
        may_pull: bool,
        is_here: &(dyn Fn() -> bool + Sync),
    ) -> ImageFetchOutcome {
        if is_here() {
            return ImageFetchOutcome::Here;
        }
        let turn = self
            .image_fetch_lock(pin.map_or_else(|| normalise_image_name(name).unwrap_or_default(), |pin| pin.id.clone()))
            .lock_owned()
            .await;
        let mut image_request = FindImageSourceRequest {
            task: task.id.clone(),
            image: name.to_owned(),
            may_pull,
            ..FindImageSourceRequest::default()
        };
        let mut failure = None;
        let mut has_retried = false;
        let outcome = loop {
            if is_here() {
                break ImageFetchOutcome::Here;
            }
            let (source, call) = match self.request_source_with_retry(&image_request).await {
                Ok((source, call)) if source.node.is_empty() => return ImageFetchOutcome::Pull(Box::new((call, turn))),
                Ok(response) => response,
                Err(status) if status.code() == Code::Unimplemented => break ImageFetchOutcome::OldLeader,
                Err(status) if status.code() == Code::Unavailable => {
                    break ImageFetchOutcome::Failed(Error::unavailable(status.message()));
                }
                Err(status) if status.code() == Code::PermissionDenied => {
                    break ImageFetchOutcome::Failed(Error::forbidden(status.message()));
                }
                // A change of leader ends a transfer, so the only node with the image gets a second try.
                Err(_) if failure.is_some() && !has_retried => {
                    has_retried = true;
                    image_request.failed.clear();
                    continue;
                }
                Err(status) => {
                    break ImageFetchOutcome::Failed(
                        failure.clone().unwrap_or_else(|| Error::not_found(status.message())),
                    );
                }
            };
            // A tag without digest cannot be verified, and a 0.3 leader offers any worker's image for it.
            let received = match source.is_manager || pin.is_some() || name.contains('@') {
                true => self.receive_image(&source, name, None, call).await,
                false => Err(Error::forbidden("only a worker has an image of that name")),
            };
            let Err(error) = received else { break ImageFetchOutcome::Here };
            tracing::warn!(image = name, node = %source.node, %error, "an image did not come from a node");
            let error = Error::internal(format!("from {}: {}", source.address, error.message));
            image_request.failed.insert(source.node);
            if image_request.failed.len() == SENDERS_MAX {
                break ImageFetchOutcome::Failed(error);
            }
            failure = Some(error);
        };
        if (has_retried || !image_request.failed.is_empty())
            && let Err(error) = self.engine.images().remove_unused_layers().await
        {
            tracing::warn!(%error, "cannot remove the temporary files of a transfer; they stay until the next start");
        }
        outcome
    }

    fn image_fetch_lock(&self, image: String) -> Arc<Mutex<()>> {
        let mut fetches = self.fetches.lock().unwrap_or_else(PoisonError::into_inner);
        fetches.retain(|_, lock| lock.strong_count() > 0);
        let lock = fetches.get(&image).and_then(Weak::upgrade).unwrap_or_default();
        fetches.insert(image, Arc::downgrade(&lock));
        lock
    }

    /// Asks the leader where to get an image, retrying during a leader change.
    pub(super) async fn request_source_with_retry(
        &self,
        image_request: &FindImageSourceRequest,
    ) -> Result<(FindImageSourceResponse, ImageFetchStream), Status> {
        let mut give_up = None;
        loop {
            match self.request_image_source(image_request).await {
                Err(status)
                    if !matches!(status.code(), Code::Unimplemented | Code::NotFound | Code::PermissionDenied) =>
                {
                    if Instant::now() >= *give_up.get_or_insert_with(|| Instant::now() + LEADER_WAIT_MAX) {
                        return Err(Status::unavailable(status.message()));
                    }
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                response => return response,
            }
        }
    }

    async fn request_image_source(
        &self,
        image_request: &FindImageSourceRequest,
    ) -> Result<(FindImageSourceResponse, ImageFetchStream), Status> {
        let (outgoing, pieces) = mpsc::channel(PIECES_QUEUED_MAX);
        // Cannot fail: the queue is empty.
        let _ = outgoing.try_send(TunnelPiece { data: encode(image_request), ..TunnelPiece::default() });
        let opened = async {
            self.connect_to_leader(&self.current_session()?.1).await?.fetch(ReceiverStream::new(pieces)).await
        };
        let mut incoming = with_call_timeout(opened).await?.into_inner();
        // No timeout: the response comes when it is this node's turn, and keepalives detect a dead leader.
        let first = incoming.message().await?.ok_or_else(|| Status::unavailable("the leader has stopped"))?;
        Ok((decode(&first.data)?, ImageFetchStream { incoming, outgoing }))
    }

    /// Receives the image `name` from another node. `pulled` is set if this node is in the middle of pulling the image
    /// from a registry and already has its config and manifests; only layers are received then.
    pub(super) async fn receive_image(
        &self,
        source: &FindImageSourceResponse,
        name: &str,
        pulled: Option<&ImageConfigAndManifests>,
        ImageFetchStream { incoming, outgoing }: ImageFetchStream,
    ) -> Result<()> {
        let (mut tunnel, far_end) = new_duplex_pipe();
        let offered =
            ImageOfferedByPeer { id: source.image_id.clone(), name: name.to_owned(), is_trusted: source.is_manager };
        let received = async {
            let direct = self
                .direct_listener
                .respond_to_connection_offer(&source.node, (&source.address, source.link_address), &mut tunnel)
                .await?;
            let way = if direct.is_some() { "directly" } else { "through the leader" };
            // Keep the tunnel open during a direct transfer: the leader uses it to count the sender as busy.
            let (stream, _tunnel): (Box<dyn PeerConnection>, _) = match direct {
                Some(direct) => (Box::new(direct), Some(tunnel)),
                None => (Box::new(tunnel), None),
            };
            let images = self.engine.images();
            let what = match pulled {
                Some(image) => images.receive_layers(image, source.layer, stream).await.map(|()| "layers")?,
                None => images.receive_from_peer(offered, stream).await.map(|()| "an image")?,
            };
            tracing::info!(image = name, node = %source.node, "{what} came from another node {way}");
            self.report_inventory_now().await;
            Ok(())
        };
        let relaying = async {
            // A direct transfer survives the loss of the leader; a tunnelled one fails by itself.
            if let Err(error) = relay_over_grpc(far_end, incoming, outgoing, |piece| piece).await {
                tracing::debug!(%error, "the tunnel of a transfer ended early");
            }
            std::future::pending().await
        };
        tokio::select! {
            received = Box::pin(received) => received,
            never = Box::pin(relaying) => never,
        }
    }
}
