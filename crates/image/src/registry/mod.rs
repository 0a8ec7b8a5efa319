//! Pulls images into the store and pushes them from it, with the client of [`skep_registry`].

mod download;
mod known_manifests;
mod layers;
pub(crate) mod plugin;
mod pull;
mod push;

pub use pull::PullFailure;
pub(crate) use pull::{ImagePull, pull_image};
pub(crate) use push::{push_plugin, push_tag};

use super::config::ImageConfig;
use super::manifest::{self, ManifestOrList};
use super::store::ContentStore;
use super::{ImageStore, RegistryAuth, RegistryManifestSummary};
use crate::progress::{Progress, ProgressSender};
use futures_util::future::BoxFuture;
use known_manifests::{ask_for_digest, fetch_manifest};
use skep_fs::dedicated_thread;
use skep_model::image::ImageReference;
use skep_model::{Error, Result};
use skep_registry::{
    RegistryClient, RegistryError, RegistryResult, RegistrySettings, RequestedRepositoryScope, tag_or_digest,
};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::mpsc::error::TrySendError;

impl ImageStore {
    /// Returns a tag's digest in its registry. Uses HEAD, which registries do not count as a pull.
    pub async fn fetch_tag_digest(&self, reference: &str, auth: Option<RegistryAuth>) -> Result<String> {
        let registries = self.registry_config();
        let reference = ImageReference::parse(reference)?.with_default_tag();
        let ask = |client, wanted| Box::pin(query_manifest_digest(client, wanted)) as BoxFuture<'static, _>;
        Box::pin(query_mirrors_then_registry(&registries, &reference, auth.as_ref(), ask)).await
    }

    /// Returns a tag's digest. Unless that is among `known`, the registry must also begin to send each of its layers.
    pub async fn fetch_digest_if_pullable(
        &self,
        reference: &str,
        known: &[String],
        auth: Option<RegistryAuth>,
    ) -> Result<String, PullFailure> {
        let registries = self.registry_config();
        let reference = ImageReference::parse(reference)?.with_default_tag();
        let ask = |client, wanted| {
            Box::pin(query_digest_and_layers(Arc::clone(&self.store), client, wanted, known.to_vec()))
                as BoxFuture<'static, _>
        };
        let found = Box::pin(query_endpoints(&registries, &reference, auth.as_ref(), ask)).await;
        found.map_err(|failure| PullFailure {
            retry_after: failure.retry_after(),
            error: failure.into_pull_error(&reference),
        })
    }

    /// Returns the paths of the `VOLUME` instructions of an image in its registry, without pulling its layers.
    pub async fn fetch_image_volume_paths(
        &self,
        reference: &str,
        auth: Option<RegistryAuth>,
    ) -> Result<BTreeSet<String>> {
        let registries = self.registry_config();
        let reference = ImageReference::parse(reference)?.with_default_tag();
        let ask = |client, wanted| {
            Box::pin(query_image_volume_paths(Arc::clone(&self.store), client, wanted)) as BoxFuture<'static, _>
        };
        Box::pin(query_mirrors_then_registry(&registries, &reference, auth.as_ref(), ask)).await
    }
}

/// Fetches a reference's descriptor without pulling it.
pub(crate) fn fetch_remote_descriptor<'a>(
    store: &'a Arc<ContentStore>,
    registries: &'a RegistrySettings,
    reference: &'a ImageReference,
    auth: Option<&'a RegistryAuth>,
) -> BoxFuture<'a, Result<RegistryManifestSummary>> {
    Box::pin(query_mirrors_then_registry(registries, reference, auth, move |client, wanted| {
        Box::pin(query_descriptor(Arc::clone(store), client, wanted))
    }))
}

/// Runs the manifest query `ask` against the mirrors and then the registry itself. A pull uses the same order, so the
/// query describes the image that a pull would get.
async fn query_mirrors_then_registry<T>(
    registries: &RegistrySettings,
    reference: &ImageReference,
    auth: Option<&RegistryAuth>,
    ask: impl Fn(RegistryClient, String) -> BoxFuture<'static, RegistryResult<T>>,
) -> Result<T> {
    query_endpoints(registries, reference, auth, ask).await.map_err(|failure| failure.into_pull_error(reference))
}

async fn query_endpoints<T>(
    registries: &RegistrySettings,
    reference: &ImageReference,
    auth: Option<&RegistryAuth>,
    ask: impl Fn(RegistryClient, String) -> BoxFuture<'static, RegistryResult<T>>,
) -> RegistryResult<T> {
    for mirror in registries.mirror_endpoints(reference) {
        // Credentials are for the registry, not for its mirrors.
        let asked = async {
            ask(
                RegistryClient::open(&mirror, reference, None, RequestedRepositoryScope::Pull).await?,
                tag_or_digest(reference),
            )
            .await
        };
        match asked.await {
            Ok(found) => return Ok(found),
            Err(failure) => tracing::warn!(mirror = mirror.place, %failure, "a request to a registry mirror failed"),
        }
    }
    let origin = registries.endpoint_for_image(reference).await;
    ask(RegistryClient::open(&origin, reference, auth, RequestedRepositoryScope::Pull).await?, tag_or_digest(reference))
        .await
}

/// Lists a repository's tags in its registry.
pub(crate) async fn list_remote_tags(
    registries: &RegistrySettings,
    reference: &ImageReference,
    auth: Option<&RegistryAuth>,
) -> Result<Vec<String>> {
    let ask = |client: RegistryClient, _| Box::pin(async move { client.list_tags().await }) as BoxFuture<'static, _>;
    Box::pin(query_mirrors_then_registry(registries, reference, auth, ask)).await
}

async fn query_manifest_digest(client: RegistryClient, wanted: String) -> RegistryResult<String> {
    match ask_for_digest(&client, &wanted).await? {
        Some(digest) => Ok(digest.to_string()),
        None => Ok(client.fetch_manifest(&wanted).await?.digest.to_string()),
    }
}

async fn query_descriptor(
    store: Arc<ContentStore>,
    client: RegistryClient,
    wanted: String,
) -> RegistryResult<RegistryManifestSummary> {
    let found = fetch_manifest(&store, &client, &wanted).await?;
    let platforms = match manifest::parse_manifest_or_list(&found.body)? {
        ManifestOrList::List(list) => list.manifests.into_iter().filter_map(|m| m.platform).collect(),
        ManifestOrList::Image(image) => {
            let config = ImageConfig::parse(&client.fetch_small_blob(&image.config.digest).await?)?;
            vec![manifest::Platform { architecture: config.architecture, os: config.os, ..Default::default() }]
        }
    };
    Ok(RegistryManifestSummary {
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

async fn query_digest_and_layers(
    store: Arc<ContentStore>,
    client: RegistryClient,
    wanted: String,
    known: Vec<String>,
) -> RegistryResult<String> {
    let digest = match ask_for_digest(&client, &wanted).await? {
        Some(digest) => digest.to_string(),
        None => client.fetch_manifest(&wanted).await?.digest.to_string(),
    };
    if !known.contains(&digest)
        && let Some(image) = query_image_manifest(&store, &client, digest.clone()).await?
    {
        client.fetch_small_blob(&image.config.digest).await?;
        for layer in &image.layers {
            // Only a GET reaches the CDN that has the layers.
            drop(client.request_blob(&layer.digest, 0).await?);
        }
    }
    Ok(digest)
}

async fn query_image_volume_paths(
    store: Arc<ContentStore>,
    client: RegistryClient,
    wanted: String,
) -> RegistryResult<BTreeSet<String>> {
    let Some(image) = query_image_manifest(&store, &client, wanted).await? else { return Ok(BTreeSet::new()) };
    let config = ImageConfig::parse(&client.fetch_small_blob(&image.config.digest).await?)?;
    Ok(config.config.to_container_config().volumes)
}

/// Returns the manifest for the host's platform, or for the first platform if the host's is missing.
async fn query_image_manifest(
    store: &Arc<ContentStore>,
    client: &RegistryClient,
    mut wanted: String,
) -> RegistryResult<Option<manifest::Manifest>> {
    let platform = manifest::Platform::parse("")?;
    for _ in 0..manifest::NESTING_MAX {
        match manifest::parse_manifest_or_list(&fetch_manifest(store, client, &wanted).await?.body)? {
            ManifestOrList::Image(image) => return Ok(Some(image)),
            ManifestOrList::List(list) => {
                match list.best_match_for_platform(&platform).or_else(|| list.manifests.first()) {
                    Some(chosen) => wanted = chosen.digest.to_string(),
                    None => return Ok(None),
                }
            }
        }
    }
    Err(manifest::nesting_error().into())
}

/// Sends a progress report. Fails with `Cancelled` if the receiver was dropped.
async fn report_progress(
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
fn try_report_progress(
    progress: &ProgressSender,
    id: &str,
    status: &str,
    current: u64,
    total: u64,
) -> RegistryResult<()> {
    let status = Progress::Status { id: Some(id.to_owned()), status: status.to_owned(), current, total };
    match progress.try_send(status) {
        Ok(()) | Err(TrySendError::Full(_)) => Ok(()),
        Err(TrySendError::Closed(_)) => Err(RegistryError::Cancelled),
    }
}

/// Runs a blocking operation of the image store on Tokio's blocking thread pool.
async fn run_on_blocking_pool<T: Send + 'static>(
    work: impl FnOnce() -> super::ImageResult<T> + Send + 'static,
) -> RegistryResult<T> {
    match tokio::task::spawn_blocking(work).await {
        Ok(outcome) => outcome.map_err(RegistryError::from),
        Err(e) => Err(RegistryError::Other(Error::internal(format!("an image store operation was interrupted: {e}")))),
    }
}

/// Runs `work` on a dedicated thread. This is for work that reads from a registry and so may block for a long time.
async fn run_on_dedicated_thread<T: Send + 'static>(
    work: impl FnOnce() -> super::ImageResult<T> + Send + 'static,
) -> RegistryResult<T> {
    let running = dedicated_thread::spawn("layer", work).map_err(|error| RegistryError::Other(error.into()))?;
    match running.await {
        Ok(outcome) => outcome.map_err(RegistryError::from),
        Err(_) => Err(RegistryError::Other(Error::internal("an image store operation was interrupted"))),
    }
}

/// Garbage-collects what an unfinished transfer left in the store. A failure is only logged.
async fn remove_transfer_leftovers(store: &Arc<ContentStore>) {
    let store = Arc::clone(store);
    if let Err(failure) = run_on_blocking_pool(move || store.collect_garbage()).await {
        tracing::warn!(%failure, "leftovers of a transfer stay until the next start");
    }
}
