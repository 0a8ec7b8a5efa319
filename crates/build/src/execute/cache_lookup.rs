//! Reuses step results from the local build cache and from `--cache-from` images.

use super::StageImageAndConfig;
use super::stage::StageBuilder;
use crate::error::BuildResult;
use skep_model::Timestamp;

/// A possible cache hit from a `--cache-from` image. The image's history starts with the steps built so far, and this
/// is the step that follows them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CacheFromCandidate {
    pub(super) created_by: String,
    created: Timestamp,
    /// The diff ID of the step's layer; `None` if the step has no layer.
    diff_id: Option<String>,
}

impl StageBuilder<'_> {
    /// Looks up a build step in the cache by its `key`. On a hit, makes the cached image the stage's current image and
    /// returns `true`.
    ///
    /// `created_by` is the step's text in the image history. If it is given, a `--cache-from` image whose next step has
    /// the same text also counts as a hit. Callers must therefore pass it only if that text fully determines the step's
    /// result.
    pub(super) async fn try_use_cached_step(
        &mut self,
        state: &mut StageImageAndConfig,
        key: &str,
        created_by: Option<&str>,
    ) -> BuildResult<bool> {
        if let Some(image) = self.find_cached_image(key) {
            self.continue_from_cached_image(state, image).await?;
            return Ok(true);
        }
        let Some(created_by) = created_by else { return Ok(false) };
        let found =
            self.find_cache_from_candidates(state)?.into_iter().find(|candidate| candidate.created_by == created_by);
        let Some(candidate) = found else { return Ok(false) };
        self.commit_step_from_cache_image(state, key, candidate).await?;
        Ok(true)
    }

    /// Makes a cached image the stage's current image.
    pub(super) async fn continue_from_cached_image(
        &mut self,
        state: &mut StageImageAndConfig,
        image: String,
    ) -> BuildResult<()> {
        self.output.print(" ---> Using cache\n").await?;
        self.was_cached = true;
        state.image = Some(image);
        Ok(())
    }

    /// Stores a matching step of a `--cache-from` image as a local image, and makes that the stage's current image.
    pub(super) async fn commit_step_from_cache_image(
        &mut self,
        state: &mut StageImageAndConfig,
        key: &str,
        candidate: CacheFromCandidate,
    ) -> BuildResult<()> {
        let images = self.build.builds.images();
        let layer = match &candidate.diff_id {
            Some(diff_id) => Some(images.find_layer_to_reuse(state.image.as_deref(), diff_id)?),
            None => None,
        };
        let mut step = self.build.new_image_for_step(state, candidate.created_by, layer);
        // With the same dates, an unchanged build gives the same image ID.
        step.created = candidate.created;
        let image = images.commit_image(step).await?;
        self.build.lock_step_cache().insert(key.to_owned(), image.clone());
        self.continue_from_cached_image(state, image).await
    }

    /// Finds the `--cache-from` images whose history starts with the steps that this stage has built so far, and
    /// returns the step that comes next in each.
    pub(super) fn find_cache_from_candidates(
        &self,
        state: &StageImageAndConfig,
    ) -> BuildResult<Vec<CacheFromCandidate>> {
        let sources = &self.build.sources;
        if sources.is_empty() {
            return Ok(Vec::new());
        }
        let images = self.build.builds.images();
        let made = |image: &str| -> BuildResult<Vec<ImageHistoryEntry>> {
            let entries = images.history(image)?.into_iter().rev();
            Ok(entries
                .map(|entry| ImageHistoryEntry {
                    by: entry.created_by,
                    is_empty: entry.empty_layer,
                    created: entry.created,
                })
                .collect())
        };
        let (so_far, layers) = match state.image.as_deref() {
            Some(image) => (made(image)?, images.resolve(image)?.diff_ids),
            None => (Vec::new(), Vec::new()),
        };
        let mut found = Vec::new();
        for source in sources {
            found.extend(find_next_cache_from_step(&so_far, &layers, &made(&source.id)?, &source.diff_ids));
        }
        Ok(found)
    }

    fn find_cached_image(&self, key: &str) -> Option<String> {
        if self.build.options.no_cache {
            return None;
        }
        let image = self.build.lock_step_cache().get(key)?.to_owned();
        // A cached image that has since been removed is a miss.
        self.build.builds.images().resolve(&image).ok().map(|found| found.id)
    }
}

/// One entry of an image's history.
#[derive(Debug, Clone)]
struct ImageHistoryEntry {
    by: String,
    is_empty: bool,
    created: Timestamp,
}

/// Returns the next step of a `--cache-from` image, provided that the image begins with the steps that the stage has
/// already built. `so_far` and `layers` are the stage's history and layers; `source` and `source_layers` are the
/// image's.
fn find_next_cache_from_step(
    so_far: &[ImageHistoryEntry],
    layers: &[String],
    source: &[ImageHistoryEntry],
    source_layers: &[String],
) -> Option<CacheFromCandidate> {
    let (beginning, rest) = source.split_at_checked(so_far.len())?;
    let (below, above) = source_layers.split_at_checked(layers.len())?;
    let is_same = beginning.iter().zip(so_far).all(|(one, other)| one.by == other.by && one.is_empty == other.is_empty);
    if !is_same || below != layers {
        return None;
    }
    let next = rest.first()?;
    let diff_id = if next.is_empty { None } else { Some(above.first()?.clone()) };
    Some(CacheFromCandidate { created_by: next.by.clone(), created: next.created, diff_id })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn made(by: &str) -> ImageHistoryEntry {
        ImageHistoryEntry { by: by.to_owned(), is_empty: by.starts_with('#'), created: Timestamp(7) }
    }

    fn check(so_far: &[&str], layers: &[&str], expect: Option<(&str, Option<&str>)>) {
        let source = ["a", "# b", "c"].map(made);
        let so_far: Vec<_> = so_far.iter().map(|by| made(by)).collect();
        let layers: Vec<_> = layers.iter().map(|layer| (*layer).to_owned()).collect();
        let expect = expect.map(|(by, layer)| CacheFromCandidate {
            created_by: by.into(),
            created: Timestamp(7),
            diff_id: layer.map(str::to_owned),
        });
        assert_eq!(find_next_cache_from_step(&so_far, &layers, &source, &["1".to_owned(), "2".to_owned()]), expect);
    }

    #[test]
    fn a_step_is_taken_only_after_the_same_beginning() {
        check(&[], &[], Some(("a", Some("1"))));
        check(&["a"], &["1"], Some(("# b", None)));
        check(&["a", "# b"], &["1"], Some(("c", Some("2"))));
        check(&["x", "# b"], &["1"], None);
        check(&["a", "# b"], &["9"], None);
        check(&["a", "# b", "c"], &["1", "2"], None);
        check(&["a", "# b", "c", "d"], &["1", "2", "3"], None);
    }
}
