//! Verbs on images that involve containers or events.

use super::Engine;
use crate::image::{ImageStore, InUse, NewImage, Removed};
use crate::own_thread;
use skep_model::{Error, Result};

impl Engine {
    pub async fn image_remove(&self, name: &str, force: bool) -> Result<Vec<Removed>> {
        let name = name.to_owned();
        self.image_change(move |images, in_use| images.remove(&name, force, in_use)).await
    }

    /// [`Engine::image_remove`] that leaves the untagged images below.
    pub async fn image_remove_alone(&self, name: &str, force: bool) -> Result<Vec<Removed>> {
        let name = name.to_owned();
        self.image_change(move |images, in_use| images.remove_alone(&name, force, in_use)).await
    }

    /// Removes many images as one change; those that something stands against stay.
    pub async fn image_prune(&self, names: Vec<String>) -> Result<Vec<Removed>> {
        self.image_change(move |images, in_use| images.prune(&names, in_use)).await
    }

    async fn image_change(
        &self,
        remove: impl FnOnce(&ImageStore, InUse<'_>) -> Result<Vec<Removed>> + Send + 'static,
    ) -> Result<Vec<Removed>> {
        let images = self.images.clone();
        // Layers may have millions of files.
        let removing = own_thread::start("image", move || images.remove_with(remove))?;
        removing.await.map_err(|_| Error::internal("the removal of images was broken off"))?
    }

    /// Gives an image one more name, and tells of it. Blocking, shortly.
    pub fn image_tag(&self, name: &str, target: &str) -> Result<()> {
        self.images.tag(name, target)
    }

    /// Tells of what was done with an image: `pull`, `push`, `load`, `save` or `import`.
    pub fn image_event(&self, action: &str, id: &str, name: &str) {
        self.shared.events.emit_image(action, id, name);
    }

    /// `docker commit`. Returns the image id.
    pub async fn commit(&self, name: &str, image: NewImage, reference: Option<&str>, pause: bool) -> Result<String> {
        let containers = self.containers.clone();
        let name = name.to_owned();
        let reference = reference.map(str::to_owned);
        self.shared.tasks.run(async move { containers.commit(&name, image, reference.as_deref(), pause).await }).await
    }
}
