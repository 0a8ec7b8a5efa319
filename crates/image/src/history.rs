//! Computes the output of `docker history`. Pure.

use super::config;
use super::index::{ImageIndex, StoredImage};
use skep_model::image::{HistoryEntry, ImageReference};

const UNKNOWN_ID: &str = "<missing>";

/// Returns an image's history, newest first. Entries for the image itself and for its locally built parents include
/// their ID and tags.
pub(crate) fn image_history(index: &ImageIndex, image: &StoredImage) -> Vec<HistoryEntry> {
    let mut sizes = image.chain.iter().map(|id| index.layer(id).map_or(0, |layer| layer.size));
    let entries = image.config.history.iter().map(|entry| HistoryEntry {
        created: config::parse_creation_time(entry.created.as_deref()),
        created_by: entry.created_by.clone(),
        comment: entry.comment.clone(),
        empty_layer: entry.empty_layer,
        size: if entry.empty_layer { 0 } else { sizes.next().unwrap_or(0) },
        tags: Vec::new(),
        id: UNKNOWN_ID.to_owned(),
    });
    let mut entries: Vec<HistoryEntry> = entries.collect();
    entries.reverse();
    let mut at = Some(image);
    for entry in &mut entries {
        let Some(known) = at else { break };
        entry.id = known.id.to_string();
        entry.tags =
            known.names.iter().filter(|name| name.digest.is_none()).map(ImageReference::to_familiar_string).collect();
        at = known.record.parent.as_ref().and_then(|parent| index.image(parent)).map(|image| &**image);
    }
    entries
}
