//! The image builder's state that all builds share, and pruning of the build caches.

use super::cache_mounts::{CacheMountInfo, CacheMounts};
use super::engine_traits::{ImageCatalog, StepRunner};
use super::step_cache;
use skep_image::ImageStore;
use skep_model::{Error, Result, Timestamp};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use tokio::runtime::Handle;

/// The directory of cache mounts, relative to the data root.
const DIRECTORY: &str = "build/cache";

/// Holds what all image builds share: the build caches, the image store, and the means to run containers for `RUN`
/// steps. Cheap to clone.
#[derive(Clone)]
pub struct ImageBuilder {
    caches: Arc<CacheMounts>,
    images: ImageStore,
    catalog: Arc<dyn ImageCatalog>,
    step_runner: Arc<dyn StepRunner>,
    runtime: Handle,
}

/// Options for pruning the build cache.
#[derive(Debug, Clone, Default)]
pub struct PruneOptions {
    /// Whether to also clear the cache of build step results, and remove the images that only that cache references.
    pub all: bool,
    /// The most recently used caches are kept, up to this total size in bytes.
    pub keep_bytes: u64,
    /// Prunes only caches unused since this time.
    pub unused_since: Option<Timestamp>,
    /// Prunes only caches whose ID has this prefix.
    pub id: Option<String>,
    /// Prunes only caches whose description contains this text.
    pub description: Option<String>,
    /// Set by a filter that no cache mount matches.
    pub keeps_cache_mounts: bool,
    /// Set by a filter that no cached step matches.
    pub keeps_steps: bool,
}

impl PruneOptions {
    /// The filters of BuildKit that select by a record's fields.
    pub const FILTERS: [&str; 9] =
        ["description", "id", "inuse", "label", "label!", "parent", "private", "shared", "type"];

    /// Narrows the prune by one of [`Self::FILTERS`].
    ///
    /// # Errors
    /// There is no such filter.
    pub fn add_filter(&mut self, name: &str, value: &str) -> Result<()> {
        let (matches_mounts, matches_steps) = match name {
            "id" => {
                self.id = Some(value.to_owned());
                (true, false)
            }
            "description" => {
                self.description = Some(value.to_owned());
                (true, false)
            }
            "type" => (value == "exec.cachemount", value == "regular"),
            // What can be pruned is private, is not in use, and has no parent.
            "private" => (true, true),
            "inuse" | "parent" | "shared" => (false, false),
            // `system prune` passes its filters on. The cache has no labels.
            "label" => (false, false),
            "label!" => (true, true),
            _ => return Err(Error::invalid(format!("invalid filter '{name}'"))),
        };
        self.keeps_cache_mounts |= !matches_mounts;
        self.keeps_steps |= !matches_steps;
        Ok(())
    }
}

/// The IDs that a build cache prune removed, and the bytes that it freed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PruneReport {
    pub ids: Vec<String>,
    pub bytes: u64,
}

impl ImageBuilder {
    /// Opens the builder's state below `data_root`. Builds will run on `runtime`. Blocks briefly.
    pub fn open(
        data_root: &Path,
        images: ImageStore,
        catalog: Arc<dyn ImageCatalog>,
        step_runner: Arc<dyn StepRunner>,
        runtime: Handle,
    ) -> Self {
        let caches = Arc::new(CacheMounts::open(data_root.join(DIRECTORY)));
        Self { caches, images, catalog, step_runner, runtime }
    }

    pub(super) fn images(&self) -> &ImageStore {
        &self.images
    }

    pub(super) fn emit_create_event(&self, image: &str) {
        self.catalog.emit_create_event(image);
    }

    pub(super) fn emit_pull_event(&self, reference: &str, name: &str) {
        self.catalog.emit_pull_event(reference, name);
    }

    pub(super) fn tag_image(&self, image: &str, name: &str) -> Result<()> {
        self.catalog.tag_image(image, name)
    }

    pub(super) fn step_runner(&self) -> &dyn StepRunner {
        self.step_runner.as_ref()
    }

    pub(super) fn tokio_runtime(&self) -> &Handle {
        &self.runtime
    }

    pub(super) fn cache_mounts(&self) -> &Arc<CacheMounts> {
        &self.caches
    }

    /// Returns the IDs of the images that recent build steps have produced. Blocks briefly.
    pub fn cached_images(&self) -> BTreeSet<String> {
        step_cache::cached_images(self.images.root_dir())
    }

    /// Lists the caches of `RUN --mount=type=cache`, least recently used first.
    ///
    /// # Errors
    /// The task that measures their sizes panics or is cancelled.
    pub async fn list_cache_mounts(&self) -> Result<Vec<CacheMountInfo>> {
        let caches = Arc::clone(&self.caches);
        tokio::task::spawn_blocking(move || caches.list()).await.map_err(join_error_to_engine_error)
    }
}

/// Removes the build caches that `options` selects and no build is using. Images whose IDs are in `needed` are never
/// removed.
pub async fn prune_build_cache(
    builds: ImageBuilder,
    options: PruneOptions,
    needed: BTreeSet<String>,
) -> Result<PruneReport> {
    tokio::task::spawn_blocking(move || {
        let mut pruned = prune_cache_mounts(&builds.caches, &options)?;
        if options.all && !options.keeps_steps && options.unused_since.is_none() {
            let steps = prune_step_cache(&builds, &needed)?;
            pruned.ids.extend(steps.ids);
            pruned.bytes += steps.bytes;
        }
        Ok(pruned)
    })
    .await
    .map_err(join_error_to_engine_error)?
}

fn prune_cache_mounts(caches: &CacheMounts, options: &PruneOptions) -> Result<PruneReport> {
    let mut pruned = PruneReport::default();
    for record in select_caches_to_prune(&caches.list(), options) {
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

/// Selects the cache mounts to prune from `records`, which must be sorted least recently used first.
fn select_caches_to_prune<'a>(records: &'a [CacheMountInfo], options: &PruneOptions) -> Vec<&'a CacheMountInfo> {
    let mut left: u64 = records.iter().map(|record| record.size).sum();
    let mut select_for_pruning = Vec::new();
    for record in records {
        let spared = record.in_use
            || options.keeps_cache_mounts
            || options.description.as_ref().is_some_and(|text| !record.description.contains(text))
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

/// Clears the cache of build step results, and removes the images that it referenced if they are untagged and unused.
/// Images whose IDs are in `needed` are kept.
fn prune_step_cache(builds: &ImageBuilder, needed: &BTreeSet<String>) -> Result<PruneReport> {
    let images = builds.images();
    let known = step_cache::clear_step_cache(images.root_dir()).map_err(Error::from)?;
    let before = images.total_layer_bytes();
    let mut pruned = PruneReport::default();
    for id in known {
        let Ok(image) = images.resolve(&id) else { continue };
        if image.repo_tags.is_empty()
            && image.repo_digests.is_empty()
            && builds.catalog.remove_if_unused(&image.id, needed)
        {
            pruned.ids.push(id);
        }
    }
    pruned.bytes = before.saturating_sub(images.total_layer_bytes());
    Ok(pruned)
}

fn join_error_to_engine_error(error: tokio::task::JoinError) -> Error {
    Error::internal(format!("cannot inspect the build cache: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(id: &str, last_used: i64, size: u64, in_use: bool) -> CacheMountInfo {
        CacheMountInfo {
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
        let ids: Vec<&str> =
            select_caches_to_prune(&records, options).iter().map(|record| record.id.as_str()).collect();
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
