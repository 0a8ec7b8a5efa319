//! Tags and removes images, taking into account the containers that use them, and emits the events for these changes.

use crate::container::{ContainerIndex, containers_using_image};
use crate::events::EventBus;
use crate::shared_engine_context::SharedEngineContext;
use skep_build::ImageCatalog;
use skep_image::{ContainersUsingImageFn, ImageStore, UntaggedOrDeletedImage};
use skep_model::Result;
use skep_model::image::{ImageInfo, ImageReference};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Wraps the image store to tag and remove images, taking into account which containers use them and emitting events.
pub(crate) struct ImageManager {
    store: ImageStore,
    registry: Arc<ContainerIndex>,
    events: Arc<EventBus>,
}

impl ImageManager {
    pub(crate) fn new(shared: &SharedEngineContext, store: ImageStore, registry: Arc<ContainerIndex>) -> Self {
        Self { store, registry, events: shared.events.clone() }
    }

    pub(crate) fn store(&self) -> &ImageStore {
        &self.store
    }

    /// Tags an image and emits an event. Blocks briefly.
    pub(crate) fn tag(&self, name: &str, target: &str) -> Result<()> {
        self.store.tag(name, target)?;
        let name = ImageReference::parse(target)?.with_default_tag().to_familiar_string();
        self.emit_event("tag", &self.store.resolve(target)?.id, &name);
        Ok(())
    }

    /// Emits an event with the labels of the image that `id` refers to, if there is one.
    pub(crate) fn emit_event(&self, action: &str, id: &str, name: &str) {
        let labels = self.store.resolve(id).map(|image| image.config.labels).unwrap_or_default();
        self.events.emit_image_event(action, id, name, &labels);
    }

    pub(crate) fn remove(&self, name: &str, force: bool) -> Result<Vec<UntaggedOrDeletedImage>> {
        self.remove_and_emit_events(|images, in_use| images.remove(name, force, in_use))
    }

    /// Calls `remove` with the image store and a function that lists the containers using an image. Then emits an event
    /// for each image that was untagged or deleted.
    pub(crate) fn remove_and_emit_events(
        &self,
        remove: impl FnOnce(&ImageStore, ContainersUsingImageFn<'_>) -> Result<Vec<UntaggedOrDeletedImage>>,
    ) -> Result<Vec<UntaggedOrDeletedImage>> {
        let all = self.registry.list_container_infos();
        let in_use = |image_id: &str| containers_using_image(&all, image_id);
        let before = self.store.list();
        let removed = remove(&self.store, &in_use)?;
        for one in &removed {
            match one {
                UntaggedOrDeletedImage::Untagged(name) => {
                    let has_it =
                        |image: &&ImageInfo| image.repo_tags.iter().chain(&image.repo_digests).any(|own| own == name);
                    if let Some(image) = before.iter().find(has_it) {
                        self.events.emit_image_event("untag", &image.id, &image.id, &image.config.labels);
                    }
                }
                // Deleted layers are reported the same way but get no event.
                UntaggedOrDeletedImage::Deleted(id) if before.iter().any(|image| image.id == *id) => {
                    self.emit_event("delete", id, id);
                }
                UntaggedOrDeletedImage::Deleted(_) => {}
            }
        }
        Ok(removed)
    }
}

impl ImageCatalog for ImageManager {
    fn emit_create_event(&self, id: &str) {
        self.emit_event("create", id, id);
    }

    fn emit_pull_event(&self, reference: &str, name: &str) {
        self.emit_event("pull", reference, name);
    }

    fn tag_image(&self, id: &str, name: &str) -> Result<()> {
        self.tag(id, name)
    }

    fn remove_if_unused(&self, id: &str, needed: &BTreeSet<String>) -> bool {
        if self.registry.list_excluding_plugins().iter().any(|container| container.image_id == id) {
            return false;
        }
        // An image that others are based on stays; that is not an error.
        self.remove_and_emit_events(|images, in_use| images.remove(id, false, &treat_images_as_in_use(needed, in_use)))
            .is_ok()
    }
}

/// Wraps `in_use`, a function that lists the containers using an image, so that it reports a running container for each
/// image ID in `needed`. This protects those images from removal.
pub(crate) fn treat_images_as_in_use<'a>(
    needed: &'a BTreeSet<String>,
    in_use: ContainersUsingImageFn<'a>,
) -> impl Fn(&str) -> Vec<(String, bool)> {
    move |id| if needed.contains(id) { vec![(String::new(), true)] } else { in_use(id) }
}
