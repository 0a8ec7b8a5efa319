//! Lets a pull fetch layers from other nodes that have them, or are downloading them, as part of other images.

use super::ImageSharing;
use super::fetch_image::{ImageFetchStream, SENDERS_MAX};
use async_trait::async_trait;
use skep_image::{ImageConfigAndManifests, PeerLayerSource};
use skep_model::node_images_and_volumes::FindImageSourceRequest;
use skep_model::task::Task;
use tokio::sync::Mutex;

/// Supplies the layers of an image that is being pulled by fetching them from other swarm nodes.
pub(crate) struct SwarmLayerSource<'a> {
    sharing: &'a ImageSharing,
    image_request: FindImageSourceRequest,
    /// The open RPC in which the leader told this node to download the remaining layers from the registry. Other nodes
    /// that need those layers wait until the RPC is dropped.
    turn: Mutex<Option<ImageFetchStream>>,
}

impl<'a> SwarmLayerSource<'a> {
    /// Creates a layer source for `image`, which must be the task's reference including its digest.
    pub(crate) fn new(sharing: &'a ImageSharing, task: &Task, image: &str) -> Self {
        let image_request = FindImageSourceRequest {
            task: task.id.clone(),
            image: image.to_owned(),
            may_pull: true,
            ..FindImageSourceRequest::default()
        };
        Self { sharing, image_request, turn: Mutex::default() }
    }
}

#[async_trait]
impl PeerLayerSource for SwarmLayerSource<'_> {
    async fn fetch_layers(&self, image: &ImageConfigAndManifests) {
        let mut image_request = self.image_request.clone();
        let mut turn = self.turn.lock().await;
        // A mirror failed midway. Release the turn, since its holder must never wait for another node.
        *turn = None;
        while image_request.failed.len() < SENDERS_MAX {
            image_request.layers = self.sharing.engine.images().missing_layers(image);
            if image_request.layers.is_empty() {
                return;
            }
            // If the leader is unreachable, pull all layers from the registry.
            let Ok((source, call)) = self.sharing.request_source_with_retry(&image_request).await else { return };
            if source.node.is_empty() {
                *turn = Some(call);
                return;
            }
            if let Err(error) = self.sharing.receive_image(&source, &image_request.image, Some(image), call).await {
                let image = &image_request.image;
                tracing::warn!(image, node = %source.node, %error, "layers did not come from a node");
                image_request.failed.insert(source.node);
            }
        }
    }
}
