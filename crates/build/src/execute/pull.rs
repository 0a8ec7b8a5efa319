//! Finds or pulls the images that a build refers to.

use super::stage::StageBuilder;
use super::{BuildInProgress, ProgressPrinter};
use crate::error::BuildResult;
use skep_image::{RegistryAuth, non_host_platform_or_empty};
use skep_model::ErrorKind;
use skep_model::image::{ImageInfo, ImageReference};
use tokio::sync::mpsc;

/// The key under which clients store Docker Hub credentials.
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";
/// Capacity of the progress channel for image pulls whose progress is not shown to the user.
const SILENT_PROGRESS_MAX: usize = 16;

impl StageBuilder<'_> {
    /// Returns a local image, pulling it if it is missing, is for another platform, or `always_pull` is set.
    pub(super) async fn find_or_pull_image(
        &mut self,
        name: &str,
        platform: &str,
        always_pull: bool,
    ) -> BuildResult<ImageInfo> {
        let images = self.build.builds.images().clone();
        self.build.options.require_usable_image(name)?;
        if let Some(confinement) = &self.build.options.confinement {
            confinement.images.fetch_shared(name).await?;
        }
        // A confined build must not replace an image that was built on this host with a registry's of the same name.
        let is_protected =
            self.build.options.confinement.is_some() && images.resolve(name).is_ok_and(|it| it.repo_digests.is_empty());
        let always_pull = always_pull && !is_protected;
        // No registry knows an image by its id, which is how the result of another build is named.
        if !always_pull || name.starts_with("sha256:") {
            match images.resolve(name) {
                Ok(found) if matches_platform(&found, platform) => return Ok(found),
                Ok(_) if is_protected => {
                    return Err(skep_model::Error::invalid(format!("image {name} is not for {platform}")).into());
                }
                Ok(_) => {}
                Err(error) if error.kind == ErrorKind::NotFound => {}
                Err(error) => return Err(error.into()),
            }
        }
        let reference = ImageReference::parse(name)?.with_default_tag();
        let auth = self.build.registry_auth(&reference).await?;
        let name = reference.to_familiar_string();
        // Do not move the tag to an image for a foreign platform.
        let is_named = non_host_platform_or_empty(platform)?.is_empty();
        let platform = (!platform.is_empty()).then_some(platform);
        let pulled = self.output.run_pull_and_report_progress(|progress| async {
            tokio::select! {
                pulled = images.pull_with_options(&name, platform, is_named, auth, progress) => Some(pulled),
                () = self.build.stopped.cancelled() => None,
            }
        });
        let image = pulled.await.ok_or(crate::error::BuildError::Cancelled)??;
        self.build.builds.emit_pull_event(&name, &reference.familiar_name());
        Ok(image)
    }
}

impl BuildInProgress<'_> {
    /// Finds or pulls the `--cache-from` images. An unavailable image only causes a warning.
    pub(super) async fn load_cache_from_images(&mut self, printer: &mut ProgressPrinter) -> BuildResult<()> {
        if self.options.no_cache {
            return Ok(());
        }
        let images = self.builds.images().clone();
        for name in self.options.cache_from.clone() {
            let found = match (self.options.require_usable_image(&name), images.resolve(&name)) {
                (Err(refusal), _) => Err(refusal),
                (Ok(()), Ok(found)) => Ok(found),
                (Ok(()), Err(_)) => self.pull_without_progress(&name).await,
            };
            match found {
                Ok(found) => self.sources.push(found),
                Err(error) => {
                    printer.warn(&format!("cannot use {name} as a cache: {error}")).await?;
                }
            }
        }
        Ok(())
    }

    async fn pull_without_progress(&self, name: &str) -> skep_model::Result<ImageInfo> {
        let reference = ImageReference::parse(name)?.with_default_tag();
        let auth = self.registry_auth(&reference).await?;
        let (progress, mut unseen) = mpsc::channel(SILENT_PROGRESS_MAX);
        let drain = async { while unseen.recv().await.is_some() {} };
        let name = reference.to_familiar_string();
        let (pulled, ()) = tokio::join!(self.builds.images().pull(&name, None, auth, progress), drain);
        pulled
    }

    async fn registry_auth(&self, reference: &ImageReference) -> skep_model::Result<Option<RegistryAuth>> {
        if reference.registry == "docker.io"
            && let Some(auth) = self.client.registry_credentials(DOCKER_HUB_KEY).await?
        {
            return Ok(Some(auth));
        }
        self.client.registry_credentials(&reference.registry).await
    }
}

fn matches_platform(image: &ImageInfo, platform: &str) -> bool {
    let mut parts = platform.split('/');
    let os = parts.next().unwrap_or_default();
    let architecture = parts.next().unwrap_or_default();
    (os.is_empty() || os == image.os) && (architecture.is_empty() || architecture == image.architecture)
}
