//! Restricts a build whose client is not trusted with the host, or with other clients' images and caches.

use super::BuildOptions;
use super::error::{BuildError, BuildResult};
use skep_model::Result;
use std::fmt::Debug;
use std::sync::Arc;

#[derive(Debug, Clone)]
pub struct BuildConfinement {
    /// Only builds with the same scope share cached steps and cache mounts.
    pub cache_scope: String,
    pub images: Arc<dyn ImagePolicy>,
}

#[async_trait::async_trait]
pub trait ImagePolicy: Debug + Send + Sync {
    /// Checks that the build may read the image with this name or ID.
    ///
    /// # Errors
    /// It may not.
    fn require_usable(&self, image: &str) -> Result<()>;

    /// Brings an image that was built on another host here. It does nothing for any other image.
    ///
    /// # Errors
    /// The transfer failed.
    async fn fetch_shared(&self, image: &str) -> Result<()>;
}

impl BuildOptions {
    /// Returns what the keys of this build's caches begin with. It is empty unless the build is confined.
    pub(super) fn cache_prefix(&self) -> String {
        self.confinement.as_ref().map(|confinement| format!("{}: ", confinement.cache_scope)).unwrap_or_default()
    }

    pub(super) fn require_usable_image(&self, image: &str) -> Result<()> {
        self.confinement.as_ref().map_or(Ok(()), |confinement| confinement.images.require_usable(image))
    }

    /// Refuses `what`, which uses the host's network, in a confined build.
    pub(super) fn require_host_network(&self, what: &str, instead: &str) -> BuildResult<()> {
        match self.confinement {
            Some(_) => Err(BuildError::Instruction(format!("only an administrator may use {what}: {instead}"))),
            None => Ok(()),
        }
    }
}
