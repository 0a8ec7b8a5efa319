//! Pulls images into the store and pushes them from it, with the client of [`skep_registry`].

mod download;
pub(crate) mod plugin;
mod pull;
mod push;

pub(crate) use pull::{Pull, pull};
pub(crate) use push::{push, push_plugin};

use super::config::ImageConfig;
use super::manifest::{self, ManifestDocument};
use super::store::Store;
use super::{ImageStore, RegistryAuth, RemoteDescriptor};
use crate::dedicated_thread;
use crate::progress::{Progress, ProgressSender};
use futures_util::future::BoxFuture;
use skep_model::image::Reference;
use skep_model::{Error, Result};
use skep_registry::{Access, Client, Registries, RegistryError, RegistryResult, tag_or_digest};
use std::collections::BTreeSet;
use tokio::sync::mpsc::error::TrySendError;

impl ImageStore {
    /// Returns a tag's digest in its registry. Uses HEAD, which registries do not count as a pull.
    pub async fn tag_digest(&self, reference: &str, auth: Option<RegistryAuth>) -> Result<String> {
        let registries = self.registries();
        let reference = Reference::parse(reference)?.with_default_tag();
        let ask = |client, wanted| Box::pin(digest_of(client, wanted)) as BoxFuture<'static, _>;
        Box::pin(query_with_mirrors(&registries, &reference, auth.as_ref(), ask)).await
    }

    /// Returns the paths of the `VOLUME` instructions of an image in its registry, without pulling its layers.
    pub async fn remote_volumes(&self, reference: &str, auth: Option<RegistryAuth>) -> Result<BTreeSet<String>> {
        let registries = self.registries();
        let reference = Reference::parse(reference)?.with_default_tag();
        let ask = |client, wanted| Box::pin(volumes_of(client, wanted)) as BoxFuture<'static, _>;
        Box::pin(query_with_mirrors(&registries, &reference, auth.as_ref(), ask)).await
    }
}

/// Fetches a reference's descriptor without pulling it.
pub(crate) fn remote_digest<'a>(
    registries: &'a Registries,
    reference: &'a Reference,
    auth: Option<&'a RegistryAuth>,
) -> BoxFuture<'a, Result<RemoteDescriptor>> {
    Box::pin(query_with_mirrors(registries, reference, auth, |client, wanted| Box::pin(descriptor_of(client, wanted))))
}

/// Runs the manifest query `ask` against the mirrors and then the registry itself. A pull uses the same order, so the
/// query describes the image that a pull would get.
async fn query_with_mirrors<T>(
    registries: &Registries,
    reference: &Reference,
    auth: Option<&RegistryAuth>,
    ask: fn(Client, String) -> BoxFuture<'static, RegistryResult<T>>,
) -> Result<T> {
    for mirror in registries.mirrors_of(reference) {
        // Credentials are for the registry, not for its mirrors.
        let asked =
            async { ask(Client::open(&mirror, reference, None, Access::Pull).await?, tag_or_digest(reference)).await };
        match asked.await {
            Ok(found) => return Ok(found),
            Err(failure) => tracing::warn!(mirror = mirror.place, %failure, "a request to a registry mirror failed"),
        }
    }
    let origin = registries.origin(reference).await;
    let asked =
        async { ask(Client::open(&origin, reference, auth, Access::Pull).await?, tag_or_digest(reference)).await };
    asked.await.map_err(|failure| failure.into_pull_error(reference))
}

/// Lists a repository's tags in its registry.
pub(crate) async fn remote_tags(
    registries: &Registries,
    reference: &Reference,
    auth: Option<&RegistryAuth>,
) -> Result<Vec<String>> {
    let asked = async {
        let endpoint = registries.origin(reference).await;
        Client::open(&endpoint, reference, auth, Access::Pull).await?.tags().await
    };
    asked.await.map_err(|failure: RegistryError| failure.into_pull_error(reference))
}

async fn digest_of(client: Client, wanted: String) -> RegistryResult<String> {
    match client.manifest_digest(&wanted).await {
        Ok(Some(digest)) => Ok(digest.to_string()),
        Err(failure @ (RegistryError::Unreachable(_) | RegistryError::BadCredentials(_))) => Err(failure),
        // Not every registry supports HEAD or states the digest, and only a failed GET has a body with the reason.
        Ok(None) | Err(_) => Ok(client.manifest(&wanted).await?.digest.to_string()),
    }
}

async fn descriptor_of(client: Client, wanted: String) -> RegistryResult<RemoteDescriptor> {
    let found = client.manifest(&wanted).await?;
    let platforms = match manifest::parse(&found.body)? {
        ManifestDocument::List(list) => list.manifests.into_iter().filter_map(|m| m.platform).collect(),
        ManifestDocument::Image(image) => {
            let config = ImageConfig::parse(&client.fetch_small_blob(&image.config.digest).await?)?;
            vec![manifest::Platform { architecture: config.architecture, os: config.os, ..Default::default() }]
        }
    };
    Ok(RemoteDescriptor {
        media_type: found.media_type,
        digest: found.digest.to_string(),
        size: found.body.len() as u64,
        // Attestations appear in lists under the platform "unknown", which cannot be run.
        platforms: platforms
            .into_iter()
            .filter(|platform| platform.os != "unknown")
            .map(|platform| (platform.architecture, platform.os))
            .collect(),
    })
}

/// Returns an image's `VOLUME` paths for the host's platform, or for the first platform if the host's is missing.
async fn volumes_of(client: Client, wanted: String) -> RegistryResult<BTreeSet<String>> {
    let mut document = manifest::parse(&client.manifest(&wanted).await?.body)?;
    if let ManifestDocument::List(list) = &document {
        let platform = manifest::Platform::parse("")?;
        let Some(chosen) = list.choose(&platform).or_else(|| list.manifests.first()) else {
            return Ok(BTreeSet::new());
        };
        let digest = chosen.digest.to_string();
        document = manifest::parse(&client.manifest(&digest).await?.body)?;
    }
    let ManifestDocument::Image(image) = document else {
        return Err(RegistryError::Other(Error::invalid("manifest list inside a manifest list")));
    };
    Ok(ImageConfig::parse(&client.fetch_small_blob(&image.config.digest).await?)?.config.to_model().volumes)
}

/// Sends a progress report. Fails with `Cancelled` if the receiver was dropped.
async fn report(
    progress: &ProgressSender,
    id: Option<&str>,
    status: &str,
    current: u64,
    total: u64,
) -> RegistryResult<()> {
    let status = Progress::Status { id: id.map(str::to_owned), status: status.to_owned(), current, total };
    progress.send(status).await.map_err(|_| RegistryError::Cancelled)
}

/// Sends a progress report unless the channel is full, so that a slow client does not delay a transfer that other
/// clients also wait for.
fn try_report(progress: &ProgressSender, id: &str, status: &str, current: u64, total: u64) -> RegistryResult<()> {
    let status = Progress::Status { id: Some(id.to_owned()), status: status.to_owned(), current, total };
    match progress.try_send(status) {
        Ok(()) | Err(TrySendError::Full(_)) => Ok(()),
        Err(TrySendError::Closed(_)) => Err(RegistryError::Cancelled),
    }
}

/// Runs a blocking operation of the image store on Tokio's blocking thread pool.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> super::ImageResult<T> + Send + 'static,
) -> RegistryResult<T> {
    match tokio::task::spawn_blocking(work).await {
        Ok(outcome) => outcome.map_err(RegistryError::from),
        Err(e) => Err(RegistryError::Other(Error::internal(format!("an image store operation was interrupted: {e}")))),
    }
}

/// Runs `work` on a dedicated thread. This is for work that reads from a registry and so may block for a long time.
async fn on_registry_thread<T: Send + 'static>(
    work: impl FnOnce() -> super::ImageResult<T> + Send + 'static,
) -> RegistryResult<T> {
    let running = dedicated_thread::start("layer", work).map_err(|error| RegistryError::Other(error.into()))?;
    match running.await {
        Ok(outcome) => outcome.map_err(RegistryError::from),
        Err(_) => Err(RegistryError::Other(Error::internal("an image store operation was interrupted"))),
    }
}

/// Garbage-collects what an unfinished transfer left in the store. A failure is only logged.
async fn collect_leftovers(store: &std::sync::Arc<Store>) {
    let store = std::sync::Arc::clone(store);
    if let Err(failure) = blocking(move || store.collect()).await {
        tracing::warn!(%failure, "leftovers of a transfer stay until the next start");
    }
}
