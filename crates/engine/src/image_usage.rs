//! Tags and removes images, taking into account the containers that use them, and emits the events for these changes.

use crate::container::Registry;
use crate::events::Events;
use crate::image::{ImageStore, ImageUsersLookup, Removed};
use crate::shared::Shared;
use skep_model::Result;
use skep_model::container::ContainerInfo;
use skep_model::image::ImageInfo;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Wraps the image store to tag and remove images, taking into account which containers use them and emitting events.
pub(crate) struct Images {
    store: ImageStore,
    registry: Arc<Registry>,
    events: Arc<Events>,
}

impl Images {
    pub(crate) fn new(shared: &Shared, store: ImageStore, registry: Arc<Registry>) -> Self {
        Self { store, registry, events: shared.events.clone() }
    }

    pub(crate) fn store(&self) -> &ImageStore {
        &self.store
    }

    /// Tags an image and emits an event. Blocks briefly.
    pub(crate) fn tag(&self, name: &str, target: &str) -> Result<()> {
        self.store.tag(name, target)?;
        self.events.emit_image("tag", &self.store.resolve(target)?.id, target);
        Ok(())
    }

    pub(crate) fn remove(&self, name: &str, force: bool) -> Result<Vec<Removed>> {
        self.remove_with(|images, in_use| images.remove(name, force, in_use))
    }

    /// Calls `remove` with the image store and a function that lists the containers using an image. Then emits an event
    /// for each image that was untagged or deleted.
    pub(crate) fn remove_with(
        &self,
        remove: impl FnOnce(&ImageStore, ImageUsersLookup<'_>) -> Result<Vec<Removed>>,
    ) -> Result<Vec<Removed>> {
        let all = self.registry.infos();
        let mounts = |info: &ContainerInfo, image_id: &str| {
            info.mounts.iter().filter_map(|point| point.image.as_ref()).any(|image| image.id == image_id)
        };
        let in_use = |image_id: &str| {
            all.iter()
                // A container whose record is lost may be using any image.
                .filter(|info| info.image_id == image_id || info.image_id.is_empty() || mounts(info, image_id))
                .map(|info| (info.id.0.clone(), info.state.status.is_running()))
                .collect()
        };
        let before = self.store.list();
        let removed = remove(&self.store, &in_use)?;
        for one in &removed {
            match one {
                Removed::Untagged(name) => {
                    let has_it =
                        |image: &&ImageInfo| image.repo_tags.iter().chain(&image.repo_digests).any(|own| own == name);
                    if let Some(image) = before.iter().find(has_it) {
                        self.events.emit_image("untag", &image.id, &image.id);
                    }
                }
                // Deleted layers are reported the same way but get no event.
                Removed::Deleted(id) if before.iter().any(|image| image.id == *id) => {
                    self.events.emit_image("delete", id, id)
                }
                Removed::Deleted(_) => {}
            }
        }
        Ok(removed)
    }
}

/// Wraps `in_use`, a function that lists the containers using an image, so that it reports a running container for each
/// image ID in `needed`. This protects those images from removal.
pub(crate) fn treat_needed_as_in_use<'a>(
    needed: &'a BTreeSet<String>,
    in_use: ImageUsersLookup<'a>,
) -> impl Fn(&str) -> Vec<(String, bool)> {
    move |id| if needed.contains(id) { vec![(String::new(), true)] } else { in_use(id) }
}
