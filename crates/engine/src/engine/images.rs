//! The engine's image operations that involve containers or events.

use super::Engine;
use crate::tag_and_remove_images::treat_images_as_in_use;
use async_trait::async_trait;
use skep_build::{PruneOptions, PruneReport};
use skep_fs::dedicated_thread;
use skep_image::{ContainersUsingImageFn, ImageStore, NewImage, UntaggedOrDeletedImage};
use skep_model::image::ImageInfo;
use skep_model::{Result, Timestamp};
use skep_os::lock_ignoring_poison;
use std::collections::BTreeSet;
use std::sync::Weak;

/// A policy that stops `image prune` from removing images that the swarm still needs, even though no container on this
/// host uses them.
#[async_trait]
pub trait ImageRetentionPolicy: Send + Sync {
    /// Returns the IDs of the `images` that a prune must keep.
    async fn images_to_keep(&self, images: &[ImageInfo]) -> BTreeSet<String>;

    /// Whether another node is known to keep this image with its tags. A result of `true` obliges the caller to remove
    /// the local copy, because this call also makes the swarm stop counting this node as a holder of the image.
    async fn is_kept_on_another_node(&self, id: &str) -> bool;
}

impl Engine {
    pub async fn image_remove(&self, name: &str, force: bool) -> Result<Vec<UntaggedOrDeletedImage>> {
        let name = name.to_owned();
        self.run_image_removal(move |images, in_use| images.remove(&name, force, in_use)).await
    }

    /// Removes an image like [`Engine::image_remove`], but keeps its untagged parents.
    pub async fn image_remove_keep_parents(&self, name: &str, force: bool) -> Result<Vec<UntaggedOrDeletedImage>> {
        let name = name.to_owned();
        self.run_image_removal(move |images, in_use| images.remove_image_keeping_parents(&name, force, in_use)).await
    }

    /// Removes the named images in one transaction, skipping those that a container uses or the swarm still needs.
    pub async fn image_prune(&self, mut names: Vec<String>) -> Result<Vec<UntaggedOrDeletedImage>> {
        let needed = self.images_to_keep_in_prune(&self.images_with_untagged_parents(&names)).await;
        names.retain(|name| !self.images().resolve(name).is_ok_and(|image| needed.contains(&image.id)));
        self.run_image_removal(move |images, in_use| images.prune(&names, &treat_images_as_in_use(&needed, in_use)))
            .await
    }

    /// Removes the build caches that are not in use.
    ///
    /// # Errors
    /// A cache cannot be removed. The caches removed before the failure stay removed.
    pub async fn prune_build_cache(&self, options: PruneOptions) -> Result<PruneReport> {
        let mut unnamed = self.images().list();
        unnamed.retain(|image| options.all && image.repo_tags.is_empty());
        let needed = self.images_to_keep_in_prune(&unnamed).await;
        let pruned = skep_build::prune_build_cache(self.image_builder().clone(), options, needed).await?;
        self.emit_prune_event("builder", pruned.bytes);
        Ok(pruned)
    }

    /// Removes the cache mounts and cached contexts that no build has used since `since`.
    ///
    /// # Errors
    /// As [`Engine::prune_build_cache`].
    pub async fn prune_stale_build_caches(&self, since: Timestamp) -> Result<PruneReport> {
        let options = PruneOptions { unused_since: Some(since), ..PruneOptions::default() };
        skep_build::prune_build_cache(self.image_builder().clone(), options, BTreeSet::new()).await
    }

    /// Asks the registered [`ImageRetentionPolicy`] which of `images` a prune must keep, and returns their IDs. The
    /// policy assumes that the caller goes on to remove the remaining images.
    async fn images_to_keep_in_prune(&self, images: &[ImageInfo]) -> BTreeSet<String> {
        let guard = lock_ignoring_poison(&self.guard).as_ref().and_then(Weak::upgrade);
        match guard {
            Some(guard) if !images.is_empty() => guard.images_to_keep(images).await,
            _ => BTreeSet::new(),
        }
    }

    /// Whether another node keeps this image (see [`ImageRetentionPolicy::is_kept_on_another_node`]). Always `false`
    /// outside a swarm.
    pub async fn is_image_kept_on_another_node(&self, id: &str) -> bool {
        let guard = lock_ignoring_poison(&self.guard).as_ref().and_then(Weak::upgrade);
        match guard {
            Some(guard) => guard.is_kept_on_another_node(id).await,
            None => false,
        }
    }

    /// Registers the policy (`guard`) that every image prune asks which images to keep. Only a weak reference is held,
    /// so the registration ends when the policy is dropped.
    pub fn set_image_retention_policy(&self, guard: Weak<dyn ImageRetentionPolicy>) {
        *lock_ignoring_poison(&self.guard) = Some(guard);
    }

    /// Returns the named images and their untagged parents, which a prune would remove with them.
    fn images_with_untagged_parents(&self, names: &[String]) -> Vec<ImageInfo> {
        let find = |name: &str| self.images().resolve(name).ok();
        let parent = |image: &ImageInfo| find(&image.parent).filter(|parent| parent.repo_tags.is_empty());
        let mut seen = BTreeSet::new();
        let all = names.iter().flat_map(|name| std::iter::successors(find(name), parent));
        all.filter(|image| seen.insert(image.id.clone())).collect()
    }

    async fn run_image_removal(
        &self,
        remove: impl FnOnce(&ImageStore, ContainersUsingImageFn<'_>) -> Result<Vec<UntaggedOrDeletedImage>> + Send + 'static,
    ) -> Result<Vec<UntaggedOrDeletedImage>> {
        let images = self.images.clone();
        // Layers may have millions of files.
        dedicated_thread::spawn_and_wait("image", move || images.remove_and_emit_events(remove)).await
    }

    /// Tags an image and emits an event. Blocks briefly.
    pub fn image_tag(&self, name: &str, target: &str) -> Result<()> {
        self.images.tag(name, target)
    }

    /// Emits an image event: `pull`, `push`, `load`, `save` or `import`.
    pub fn emit_image_event(&self, action: &str, id: &str, name: &str) {
        self.images.emit_event(action, id, name);
    }

    /// Emits the event that ends a prune of the objects of one `kind`.
    pub fn emit_prune_event(&self, kind: &'static str, reclaimed_bytes: impl ToString) {
        self.shared.events.emit_object_event(kind, "prune", "", &[("reclaimed", &reclaimed_bytes.to_string())]);
    }

    /// Creates an image from a container (`docker commit`) and returns its ID.
    pub async fn commit_container(
        &self,
        name: &str,
        image: NewImage,
        reference: Option<&str>,
        pause: bool,
    ) -> Result<String> {
        let containers = self.containers.clone();
        let name = name.to_owned();
        let reference = reference.map(str::to_owned);
        self.shared
            .tasks
            .run_to_completion(async move { containers.commit(&name, image, reference.as_deref(), pause).await })
            .await
    }
}
