//! Lets a pull fetch layers from other nodes that have them, or are downloading them, as part of other images.

use super::ImageSharing;
use super::fetch::{FetchCall, SENDERS_MAX};
use async_trait::async_trait;
use skep_engine::image::{ImageDescription, LayerSource};
use skep_model::inventory::ImageRequest;
use skep_model::task::Task;
use tokio::sync::Mutex;

/// The swarm as a source of the layers of one image.
pub(crate) struct SwarmLayers<'a> {
    sharing: &'a ImageSharing,
    wish: ImageRequest,
    /// This node's turn to download the remaining layers. Other nodes that need them wait while it is held.
    turn: Mutex<Option<FetchCall>>,
}

impl<'a> SwarmLayers<'a> {
    /// Creates a layer source for `image`, which must be the task's reference including its digest.
    pub(crate) fn new(sharing: &'a ImageSharing, task: &Task, image: &str) -> Self {
        let wish =
            ImageRequest { task: task.id.clone(), image: image.to_owned(), may_pull: true, ..ImageRequest::default() };
        Self { sharing, wish, turn: Mutex::default() }
    }
}

#[async_trait]
impl LayerSource for SwarmLayers<'_> {
    async fn fetch_layers(&self, image: &ImageDescription) {
        let mut wish = self.wish.clone();
        let mut turn = self.turn.lock().await;
        // A mirror failed midway. Release the turn, since its holder must never wait for another node.
        *turn = None;
        while wish.failed.len() < SENDERS_MAX {
            wish.layers = self.sharing.engine.images().missing_layers(image);
            if wish.layers.is_empty() {
                return;
            }
            // If the leader is unreachable, pull all layers from the registry.
            let Ok((source, call)) = self.sharing.request_source_with_retry(&wish).await else { return };
            if source.node.is_empty() {
                *turn = Some(call);
                return;
            }
            if let Err(error) = self.sharing.receive(&source, &wish.image, Some(image), call).await {
                tracing::warn!(image = wish.image, node = %source.node, %error, "layers did not come from a node");
                wish.failed.insert(source.node);
            }
        }
    }
}
