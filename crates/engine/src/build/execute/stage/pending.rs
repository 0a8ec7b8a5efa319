//! Batches consecutive config-only steps into one write to disk. Their output is buffered until their image IDs are
//! known.

use super::StageBuilder;
use crate::build::cache;
use crate::build::error::BuildResult;
use crate::build::execute::State;
use crate::build::output::short_id;
use crate::image::NewImage;

/// A stage's images that are not stored yet, each based on the previous one, with their buffered output.
#[derive(Debug, Default)]
pub(in crate::build::execute) struct Pending {
    images: Vec<NewImage>,
    buffered: Vec<BufferedOutput>,
}

#[derive(Debug)]
enum BufferedOutput {
    Text(String),
    /// The output line with the ID of the pending image at this index.
    Image(usize),
}

impl Pending {
    pub(in crate::build::execute) fn is_empty(&self) -> bool {
        self.images.is_empty()
    }

    pub(in crate::build::execute) fn push(&mut self, image: NewImage) {
        self.images.push(image);
    }
}

impl StageBuilder<'_> {
    /// Prints build output, or buffers it while images are pending to preserve the order.
    pub(in crate::build::execute) async fn print_ordered(&mut self, text: String) -> BuildResult<()> {
        if self.pending.is_empty() {
            return self.output.print(text).await;
        }
        self.pending.buffered.push(BufferedOutput::Text(text));
        Ok(())
    }

    /// Prints the current image's ID, or buffers the line if that image is pending.
    pub(in crate::build::execute) async fn print_image_id(&mut self, state: &State) -> BuildResult<()> {
        match self.pending.images.len().checked_sub(1) {
            Some(last) => {
                self.pending.buffered.push(BufferedOutput::Image(last));
                Ok(())
            }
            None => self.output.print(format!(" ---> {}\n", short_id(state.image()))).await,
        }
    }

    /// Stores the pending images and makes the last one the state's current image.
    pub(in crate::build::execute) async fn flush(&mut self, state: &mut State) -> BuildResult<()> {
        if let Some(image) = self.store_pending().await? {
            state.image = Some(image);
        }
        Ok(())
    }

    /// Stores the pending images, prints their buffered output, and returns the last image's ID.
    pub(in crate::build::execute) async fn store_pending(&mut self) -> BuildResult<Option<String>> {
        let pending = std::mem::take(&mut self.pending);
        if pending.is_empty() {
            return Ok(None);
        }
        let first = &pending.images[0];
        let mut parent = first.parent.clone().unwrap_or_else(|| first.platform.clone());
        let ids = self.build.builds.images().commit_chain(pending.images.clone()).await?;
        for (image, id) in pending.images.iter().zip(&ids) {
            let extra = [image.author.as_str()];
            let step =
                cache::Step { parent: &parent, created_by: &image.created_by, config: &image.config, extra: &extra };
            self.build.cache().insert(step.key(), id.clone());
            parent.clone_from(id);
        }
        for buffered in pending.buffered {
            let text = match buffered {
                BufferedOutput::Text(text) => text,
                BufferedOutput::Image(index) => format!(" ---> {}\n", short_id(&ids[index])),
            };
            self.output.print(text).await?;
        }
        Ok(ids.into_iter().next_back())
    }
}
