//! Defers storing the images of consecutive steps that change only the config, so that they can be written to disk
//! together. The steps' output is buffered meanwhile, because it includes image IDs that are not known yet.

use super::StageBuilder;
use crate::error::BuildResult;
use crate::execute::StageImageAndConfig;
use crate::output::short_id;
use crate::step_cache;
use skep_image::NewImage;

/// The intermediate images of consecutive config-only steps, such as `ENV`, that a build stage has not yet written to
/// the image store. Also holds the build output that must wait until the IDs of these images are known.
#[derive(Debug, Default)]
pub(in crate::execute) struct UnsavedImageChain {
    images: Vec<NewImage>,
    buffered: Vec<BufferedProgressLine>,
}

#[derive(Debug)]
enum BufferedProgressLine {
    Text(String),
    /// A placeholder for the output line that shows an image's ID, which is not known until the image is stored. Holds
    /// the image's index in the list of unsaved images.
    Image(usize),
}

impl UnsavedImageChain {
    pub(in crate::execute) fn is_empty(&self) -> bool {
        self.images.is_empty()
    }

    pub(in crate::execute) fn push(&mut self, image: NewImage) {
        self.images.push(image);
    }
}

impl StageBuilder<'_> {
    /// Prints build output. If earlier output is still waiting for the IDs of images that are not stored yet, queues
    /// the text behind it to preserve the order.
    pub(in crate::execute) async fn print_or_buffer(&mut self, text: String) -> BuildResult<()> {
        if self.pending.is_empty() {
            return self.output.print(text).await;
        }
        self.pending.buffered.push(BufferedProgressLine::Text(text));
        Ok(())
    }

    /// Prints the ID of the stage's current image. If that image is not stored yet, the line is queued until its ID is
    /// known.
    pub(in crate::execute) async fn print_image_id(&mut self, state: &StageImageAndConfig) -> BuildResult<()> {
        match self.pending.images.len().checked_sub(1) {
            Some(last) => {
                self.pending.buffered.push(BufferedProgressLine::Image(last));
                Ok(())
            }
            None => self.output.print(format!(" ---> {}\n", short_id(state.image_id()))).await,
        }
    }

    /// Writes the queued images of config-only steps to the image store, and makes the last one the stage's current
    /// image.
    pub(in crate::execute) async fn flush_unsaved_images(
        &mut self,
        state: &mut StageImageAndConfig,
    ) -> BuildResult<()> {
        if let Some(image) = self.store_unsaved_images().await? {
            state.image = Some(image);
        }
        Ok(())
    }

    /// Writes the queued images of config-only steps to the image store, and prints the output that was held back for
    /// them. Returns the last image's ID.
    pub(in crate::execute) async fn store_unsaved_images(&mut self) -> BuildResult<Option<String>> {
        let pending = std::mem::take(&mut self.pending);
        if pending.is_empty() {
            return Ok(None);
        }
        let first = &pending.images[0];
        let mut parent = first.parent.clone().unwrap_or_else(|| first.platform.clone());
        let ids = self.build.builds.images().commit_image_chain(pending.images.clone()).await?;
        for (image, id) in pending.images.iter().zip(&ids) {
            let extra = [image.author.as_str()];
            let step = step_cache::CacheKeyInputs {
                parent: &parent,
                created_by: &image.created_by,
                config: &image.config,
                extra: &extra,
            };
            self.build.lock_step_cache().insert(step.cache_key(), id.clone());
            parent.clone_from(id);
        }
        for buffered in pending.buffered {
            let text = match buffered {
                BufferedProgressLine::Text(text) => text,
                BufferedProgressLine::Image(index) => format!(" ---> {}\n", short_id(&ids[index])),
            };
            self.output.print(text).await?;
        }
        Ok(ids.into_iter().next_back())
    }
}
