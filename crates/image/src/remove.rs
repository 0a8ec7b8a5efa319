//! Implements `docker rmi`: decides which names and images to remove and detects conflicts.
//!
//! The order of checks and the messages match Docker's, because clients and users rely on them.

use super::UntaggedOrDeletedImage;
use super::error::ImageResult;
use super::index::{ImageIndex, StoredImage, normalize_reference};
use super::store::ContentStore;
use skep_model::image::ImageReference;
use skep_model::{Error, Result};
use skep_registry::Digest;
use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

/// A callback that takes an image ID and returns the containers that use it, each as (container ID, is running).
pub type ContainersUsingImageFn<'a> = &'a dyn Fn(&str) -> Vec<(String, bool)>;

/// An image removal in progress. It edits a copy of the image index, which then replaces the original in one step.
struct ImageRemovalTransaction<'a> {
    index: &'a mut ImageIndex,
    in_use: ContainersUsingImageFn<'a>,
    done: Vec<UntaggedOrDeletedImage>,
    /// The removed images, whose layers may now be unused.
    gone: Vec<Arc<StoredImage>>,
    /// Whether to also remove untagged parent images.
    with_parents: bool,
}

/// Selects which conditions prevent an image's removal: that it still has names, or that stopped containers use it.
#[derive(Clone, Copy)]
struct RemovalConflictChecks {
    names: bool,
    stopped: bool,
}

/// The reason that an image cannot be removed.
struct RemovalConflict {
    message: String,
    /// Whether a container uses the image.
    used: bool,
}

/// Removes a name or an image, along with unused parents and layers. Blocking.
pub(crate) fn remove_image_or_tag(
    store: &ContentStore,
    name: &str,
    force: bool,
    in_use: ContainersUsingImageFn<'_>,
) -> Result<Vec<UntaggedOrDeletedImage>> {
    run_removal_transaction(store, true, in_use, |removal| removal.remove_by_name_or_id(name, force))
}

/// Removes a name or an image like [`remove_image_or_tag`], but keeps untagged parents. Blocking.
pub(crate) fn remove_image_keeping_parents(
    store: &ContentStore,
    name: &str,
    force: bool,
    in_use: ContainersUsingImageFn<'_>,
) -> Result<Vec<UntaggedOrDeletedImage>> {
    run_removal_transaction(store, false, in_use, |removal| removal.remove_by_name_or_id(name, force))
}

/// Removes the named images in one index change, skipping those with conflicts. Blocking.
pub(crate) fn prune_images(
    store: &ContentStore,
    names: &[String],
    in_use: ContainersUsingImageFn<'_>,
) -> Result<Vec<UntaggedOrDeletedImage>> {
    run_removal_transaction(store, true, in_use, |removal| {
        for name in names {
            // An image that others depend on stays; that is not an error.
            let _ = removal.remove_by_name_or_id(name, false);
        }
        Ok(())
    })
}

/// Deletes the images that were removed by force and that no container needs any more. Blocking.
pub(crate) fn release_retained_images(store: &ContentStore, in_use: ContainersUsingImageFn<'_>) -> Result<()> {
    if store.index().retained_image_ids().all(|id| !in_use(&id.to_string()).is_empty()) {
        return Ok(());
    }
    run_removal_transaction(store, true, in_use, |_| Ok(())).map(drop)
}

fn run_removal_transaction(
    store: &ContentStore,
    with_parents: bool,
    in_use: ContainersUsingImageFn<'_>,
    work: impl Fn(&mut ImageRemovalTransaction<'_>) -> Result<()>,
) -> Result<Vec<UntaggedOrDeletedImage>> {
    let (mut done, gone) = store.update_index(|index| {
        index.release_retained_images(|id| !in_use(&id.to_string()).is_empty());
        let mut removal = ImageRemovalTransaction { index, in_use, done: Vec::new(), gone: Vec::new(), with_parents };
        work(&mut removal)?;
        Ok::<_, Error>((removal.done, removal.gone))
    })?;
    done.extend(collect_garbage(store, &gone)?);
    Ok(done)
}

/// Garbage-collects the content of removed images. Returns the deleted layers, topmost first.
fn collect_garbage(store: &ContentStore, gone: &[Arc<StoredImage>]) -> ImageResult<Vec<UntaggedOrDeletedImage>> {
    let removed: HashSet<Digest> = store.collect_garbage()?.into_iter().collect();
    let mut reported = HashSet::new();
    let layers = gone.iter().flat_map(|image| image.chain.iter().rev());
    let layers = layers.filter(|chain_id| removed.contains(chain_id) && reported.insert((*chain_id).clone()));
    Ok(layers.map(|chain_id| UntaggedOrDeletedImage::Deleted(chain_id.to_string())).collect())
}

impl ImageRemovalTransaction<'_> {
    fn remove_by_name_or_id(&mut self, name: &str, force: bool) -> Result<()> {
        let image = Arc::clone(self.index.find_image_including_damaged(name)?);
        if ImageIndex::is_id_prefix(&image, name) {
            if has_one_repo_and_at_most_one_tag(&image.names) {
                self.check_conflicts(&image, RemovalConflictChecks { names: false, stopped: !force })
                    .map_err(Error::from)?;
                for reference in &image.names {
                    self.untag(reference);
                }
            }
            return self.delete_image_and_parents(&image, force, false);
        }
        self.remove_reference(&image, name, force)
    }

    /// Removes one name, and the image too if that was its last name.
    fn remove_reference(&mut self, image: &Arc<StoredImage>, name: &str, force: bool) -> Result<()> {
        if !force
            && has_one_repo_and_at_most_one_tag(&image.names)
            && let Some((container, _)) = (self.in_use)(&image.id.to_string()).first()
        {
            return Err(Error::conflict(format!(
                "conflict: unable to remove repository reference \"{name}\" (must force) - \
                 container {} is using its referenced image {}",
                short_id(container),
                image.id.short_hex()
            )));
        }
        let reference = normalize_reference(ImageReference::parse(name)?);
        self.untag(&reference);
        let same_repository = |other: &&ImageReference| {
            (&other.registry, &other.repository) == (&reference.registry, &reference.repository)
        };
        let mut left: Vec<ImageReference> = image.names.iter().filter(|other| **other != reference).cloned().collect();
        let tags_left = left.iter().filter(same_repository).any(|other| other.digest.is_none());
        if reference.digest.is_none() && !tags_left {
            // Remove the repository's digest references along with its last tag.
            let (digests, others): (Vec<_>, Vec<_>) = left.into_iter().partition(|other| same_repository(&other));
            for digest in &digests {
                self.untag(digest);
            }
            left = others;
        }
        if left.is_empty() { self.delete_image_and_parents(image, force, true) } else { Ok(()) }
    }

    fn untag(&mut self, reference: &ImageReference) {
        self.index.remove_reference(reference);
        self.done.push(UntaggedOrDeletedImage::Untagged(reference.to_familiar_string()));
    }

    /// Deletes an image and its unused parents. If `quiet` is set and the image is still in use, the image is kept and
    /// no error is returned. Callers set `quiet` after removing one of the image's tags, because that alone makes the
    /// request a success.
    fn delete_image_and_parents(&mut self, image: &Arc<StoredImage>, force: bool, quiet: bool) -> Result<()> {
        let Some(current) = self.index.image(&image.id).cloned() else { return Ok(()) };
        if let Err(conflict) = self.check_conflicts(&current, RemovalConflictChecks { names: !force, stopped: !force })
        {
            let is_dangling = current.names.is_empty() && !self.index.has_children(&current.id);
            return if quiet && (!is_dangling || conflict.used) { Ok(()) } else { Err(conflict.into()) };
        }
        self.remove_from_index(&current);
        if !current.is_unreadable && !(self.in_use)(&current.id.to_string()).is_empty() {
            self.index.retain_removed_image(&current);
        }
        // A build's intermediate images are removed with the last image based on them.
        let mut parent = current.record.parent.clone().filter(|_| self.with_parents);
        while let Some(image) = parent.and_then(|id| self.index.image(&id).cloned()) {
            if self.check_conflicts(&image, RemovalConflictChecks { names: true, stopped: true }).is_err() {
                break;
            }
            self.remove_from_index(&image);
            parent = image.record.parent.clone();
        }
        Ok(())
    }

    fn remove_from_index(&mut self, image: &Arc<StoredImage>) {
        for reference in &image.names {
            self.untag(reference);
        }
        self.index.remove_image(&image.id);
        self.done.push(UntaggedOrDeletedImage::Deleted(image.id.to_string()));
        self.gone.push(Arc::clone(image));
    }

    fn check_conflicts(
        &self,
        image: &StoredImage,
        checks: RemovalConflictChecks,
    ) -> std::result::Result<(), RemovalConflict> {
        let conflict = |must: &str, why: &str, used: bool| {
            let message = format!("conflict: unable to delete {} ({must}) - {why}", image.id.short_hex());
            Err(RemovalConflict { message, used })
        };
        if self.index.has_children(&image.id) {
            return conflict("cannot be forced", "image has dependent child images", false);
        }
        let containers = (self.in_use)(&image.id.to_string());
        if let Some((id, _)) = containers.iter().find(|(_, running)| *running) {
            let why = format!("image is being used by running container {}", short_id(id));
            return conflict("cannot be forced", &why, true);
        }
        if checks.names && !image.names.is_empty() {
            return conflict("must be forced", "image is referenced in multiple repositories", false);
        }
        match containers.first() {
            Some((id, _)) if checks.stopped => {
                let why = format!("image is being used by stopped container {}", short_id(id));
                conflict("must be forced", &why, true)
            }
            _ => Ok(()),
        }
    }
}

impl From<RemovalConflict> for Error {
    fn from(conflict: RemovalConflict) -> Self {
        Self::conflict(conflict.message)
    }
}

/// Whether all `names` belong to the same repository, and at most one of them is a tag rather than a digest.
fn has_one_repo_and_at_most_one_tag(names: &[ImageReference]) -> bool {
    let tags = names.iter().filter(|name| name.digest.is_none()).count();
    let repositories: BTreeSet<_> = names.iter().map(|name| (&name.registry, &name.repository)).collect();
    names.len() <= 1 || (tags <= 1 && repositories.len() == 1)
}

/// Returns the first twelve characters of a container ID.
fn short_id(id: &str) -> &str {
    id.get(..12).unwrap_or(id)
}

#[cfg(test)]
#[path = "remove_tests.rs"]
mod tests;
