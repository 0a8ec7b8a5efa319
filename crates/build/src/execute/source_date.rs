//! Applies `SOURCE_DATE_EPOCH` to steps that came from the cache. The date is no part of a cache key, because it
//! usually changes with every commit.

use super::{BuildInProgress, StageImageAndConfig};
use crate::error::BuildResult;

impl BuildInProgress<'_> {
    /// Replaces the stage's image by one with the same layers, in which every step of this build has the requested date.
    pub(super) async fn apply_source_date(&self, state: &mut StageImageAndConfig) -> BuildResult<()> {
        let Some(date) = self.args.source_date_epoch() else { return Ok(()) };
        let Some(built) = &state.image else { return Ok(()) };
        let images = self.builds.images();
        let mut steps = images.history(built)?;
        let mut layers = images.resolve(built)?.diff_ids;
        if let Some(base) = &state.base_image {
            steps.truncate(steps.len().saturating_sub(images.history(base)?.len()));
        }
        if steps.iter().all(|step| step.created == date) {
            return Ok(());
        }
        let own_layer_count = steps.iter().filter(|step| !step.empty_layer).count();
        let mut layers = layers.split_off(layers.len().saturating_sub(own_layer_count)).into_iter();
        state.image.clone_from(&state.base_image);
        for step in steps.into_iter().rev() {
            let diff_id = if step.empty_layer { None } else { layers.next() };
            let layer = diff_id.map(|id| images.find_layer_to_reuse(state.image.as_deref(), &id)).transpose()?;
            state.image = Some(images.commit_image(self.new_image_for_step(state, step.created_by, layer)).await?);
        }
        Ok(())
    }
}
