//! The image builder's state that all builds share, and pruning of the build caches.

use super::cache;
use super::cache_mounts::{CacheMounts, CacheRecord};
use crate::build::StepContainers;
use crate::image::ImageStore;
use crate::image_usage::{Images, treat_needed_as_in_use};
use crate::shared::Shared;
use crate::tasks::Tasks;
use skep_model::{Error, Result, Timestamp};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The directory of cache mounts, relative to the data root.
const DIRECTORY: &str = "build/cache";

/// The builder: its caches, and the images and containers that it works with. Cheap to clone.
#[derive(Clone)]
pub struct Builds {
    caches: Arc<CacheMounts>,
    images: Arc<Images>,
    containers: Arc<StepContainers>,
    tasks: Arc<Tasks>,
}

/// Options for pruning the build cache.
#[derive(Debug, Clone, Default)]
pub struct PruneOptions {
    /// Whether to also clear the cache of build step results, and remove the images that only that cache references.
    pub all: bool,
    /// How many bytes of the most recently used caches to keep.
    pub keep_bytes: u64,
    /// Prunes only caches unused since this time.
    pub unused_since: Option<Timestamp>,
    /// Prunes only caches whose ID has this prefix.
    pub id: Option<String>,
}

/// The IDs that a build cache prune removed, and the bytes that it freed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PruneReport {
    pub ids: Vec<String>,
    pub bytes: u64,
}

impl Builds {
    /// Opens the builder's state on disk. Blocks briefly.
    pub(crate) fn open(shared: &Shared, images: Arc<Images>, containers: Arc<StepContainers>) -> Self {
        Self {
            caches: Arc::new(CacheMounts::open(shared.config.data_root.join(DIRECTORY))),
            images,
            containers,
            tasks: shared.tasks.clone(),
        }
    }

    pub(super) fn images(&self) -> &ImageStore {
        self.images.store()
    }

    pub(super) fn tag(&self, image: &str, name: &str) -> Result<()> {
        self.images.tag(image, name)
    }

    pub(super) fn containers(&self) -> &StepContainers {
        &self.containers
    }

    pub(super) fn runtime(&self) -> &tokio::runtime::Handle {
        self.tasks.runtime()
    }

    pub(super) fn caches(&self) -> &Arc<CacheMounts> {
        &self.caches
    }

    /// Lists the caches of `RUN --mount=type=cache`, least recently used first.
    ///
    /// # Errors
    /// The task that measures their sizes panics or is cancelled.
    pub async fn list(&self) -> Result<Vec<CacheRecord>> {
        let caches = Arc::clone(&self.caches);
        tokio::task::spawn_blocking(move || caches.list()).await.map_err(join_error)
    }
}

/// Removes the build caches that `options` selects and no build is using. Images whose IDs are in `needed` are never
/// removed.
pub(crate) async fn prune(builds: Builds, options: PruneOptions, needed: BTreeSet<String>) -> Result<PruneReport> {
    tokio::task::spawn_blocking(move || {
        let mut pruned = prune_caches(&builds.caches, &options)?;
        if options.all && options.id.is_none() && options.unused_since.is_none() {
            let steps = prune_steps(&builds, &needed)?;
            pruned.ids.extend(steps.ids);
            pruned.bytes += steps.bytes;
        }
        Ok(pruned)
    })
    .await
    .map_err(join_error)?
}

fn prune_caches(caches: &CacheMounts, options: &PruneOptions) -> Result<PruneReport> {
    let mut pruned = PruneReport::default();
    for record in select_for_pruning(&caches.list(), options) {
        let removed = caches
            .remove(&record.id)
            .map_err(|error| Error::from(error).context(format!("remove the build cache {}", record.id)))?;
        if removed {
            pruned.bytes += record.size;
            pruned.ids.push(record.id.clone());
        }
    }
    Ok(pruned)
}

/// Selects the caches to prune from `records`, which are sorted least recently used first. Pure.
fn select_for_pruning<'a>(records: &'a [CacheRecord], options: &PruneOptions) -> Vec<&'a CacheRecord> {
    let mut left: u64 = records.iter().map(|record| record.size).sum();
    let mut select_for_pruning = Vec::new();
    for record in records {
        let spared = record.in_use
            || left <= options.keep_bytes && options.keep_bytes > 0
            || options.unused_since.is_some_and(|since| record.last_used >= since)
            || options.id.as_ref().is_some_and(|id| !record.id.starts_with(id.as_str()));
        if !spared {
            left -= record.size;
            select_for_pruning.push(record);
        }
    }
    select_for_pruning
}

/// Clears the step cache and removes its images that are untagged and unused.
fn prune_steps(builds: &Builds, needed: &BTreeSet<String>) -> Result<PruneReport> {
    let images = builds.images();
    let known = cache::clear_step_cache(images.root()).map_err(Error::from)?;
    let before = images.layer_bytes();
    let mut pruned = PruneReport::default();
    for id in known {
        let Ok(image) = images.resolve(&id) else { continue };
        let is_used = builds.containers().registry().visible().iter().any(|container| container.image_id == image.id);
        // An image that others are based on stays; that is not an error.
        if image.repo_tags.is_empty()
            && image.repo_digests.is_empty()
            && !is_used
            && builds
                .images
                .remove_with(|images, in_use| images.remove(&id, false, &treat_needed_as_in_use(needed, in_use)))
                .is_ok()
        {
            pruned.ids.push(id);
        }
    }
    pruned.bytes = before.saturating_sub(images.layer_bytes());
    Ok(pruned)
}

fn join_error(error: tokio::task::JoinError) -> Error {
    Error::internal(format!("cannot inspect the build cache: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(id: &str, last_used: i64, size: u64, in_use: bool) -> CacheRecord {
        CacheRecord {
            id: id.into(),
            description: String::new(),
            created: Timestamp(1),
            last_used: Timestamp(last_used),
            uses: 1,
            in_use,
            size,
        }
    }

    fn check(options: &PruneOptions, expect: &[&str]) {
        let records = [record("a", 1, 10, false), record("b", 2, 20, true), record("c", 3, 30, false)];
        let ids: Vec<&str> = select_for_pruning(&records, options).iter().map(|record| record.id.as_str()).collect();
        assert_eq!(ids, expect, "{options:?}");
    }

    #[test]
    fn what_is_used_or_wanted_stays() {
        check(&PruneOptions::default(), &["a", "c"]);
        check(&PruneOptions { keep_bytes: 50, ..PruneOptions::default() }, &["a"]);
        check(&PruneOptions { keep_bytes: 60, ..PruneOptions::default() }, &[]);
        check(&PruneOptions { unused_since: Some(Timestamp(3)), ..PruneOptions::default() }, &["a"]);
        check(&PruneOptions { id: Some("c".into()), ..PruneOptions::default() }, &["c"]);
    }
}
