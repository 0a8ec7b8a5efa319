//! Pulls images from a registry (`docker pull`).

use super::super::config::ImageConfig;
use super::super::error::ImageError;
use super::super::index;
use super::super::manifest::{self, Manifest, ManifestOrList, Platform};
use super::super::peer_transfer::{ImageConfigAndManifests, PeerLayerSource};
use super::super::store::{ContentStore, GcProtectionGuard};
use super::download::download_config;
use super::known_manifests::fetch_manifest;
use super::layers::fetch_layers;
use super::{remove_transfer_leftovers, report_progress, run_on_blocking_pool};
use crate::progress::ProgressSender;
use futures_util::future::BoxFuture;
use skep_model::image::ImageReference;
use skep_model::{Error, Result, Timestamp};
use skep_registry::{
    Digest, FetchedManifest, RegistryAuth, RegistryClient, RegistryEndpoint, RegistryError, RegistryResult,
    RegistrySettings, RequestedRepositoryScope, chain_ids, tag_or_digest,
};
use std::sync::Arc;
use std::time::Duration;

/// The precision of an image's pull time. Pruning counts in hours, and recording the time takes two disk syncs.
const PULL_TIME_PRECISION: Duration = Duration::from_secs(60);

/// The parameters of one image pull.
pub(crate) struct ImagePull<'a> {
    pub(crate) store: &'a Arc<ContentStore>,
    pub(crate) reference: &'a ImageReference,
    pub(crate) platform: Option<Platform>,
    /// Whether to tag the pulled image with the requested reference, moving that tag from any local image that has it.
    pub(crate) is_named: bool,
    pub(crate) nearer: Option<&'a dyn PeerLayerSource>,
    pub(crate) progress: &'a ProgressSender,
    pub(crate) now: Timestamp,
}

/// A failed pull, for a caller that tries again by itself.
#[derive(Debug)]
pub struct PullFailure {
    pub error: Error,
    /// How long the registry has asked to wait, or zero.
    pub retry_after: Duration,
}

impl From<Error> for PullFailure {
    fn from(error: Error) -> Self {
        Self { error, retry_after: Duration::ZERO }
    }
}

/// Pulls an image, trying mirrors first, and returns its ID.
pub(crate) fn pull_image<'a>(
    pull: ImagePull<'a>,
    registries: &'a RegistrySettings,
    auth: Option<&'a RegistryAuth>,
) -> BoxFuture<'a, Result<Digest, PullFailure>> {
    Box::pin(async move {
        let store = pull.store;
        let reference = pull.reference;
        for mirror in registries.mirror_endpoints(reference) {
            // Credentials are for the registry, not for its mirrors.
            match pull.pull_from_registry_or_mirror(&mirror, None).await {
                Ok(id) => return Ok(id),
                Err(RegistryError::Cancelled) => return Err(Error::from(RegistryError::Cancelled).into()),
                Err(failure) => {
                    tracing::warn!(mirror = mirror.place, %failure, "a request to a registry mirror failed")
                }
            }
        }
        let outcome = pull.pull_from_registry_or_mirror(&registries.endpoint_for_image(reference).await, auth).await;
        if outcome.is_err() {
            remove_transfer_leftovers(store).await;
        }
        outcome.map_err(|failure| PullFailure {
            retry_after: failure.retry_after(),
            error: failure.into_pull_error(reference),
        })
    })
}

impl ImagePull<'_> {
    async fn pull_from_registry_or_mirror(
        &self,
        endpoint: &RegistryEndpoint,
        auth: Option<&RegistryAuth>,
    ) -> RegistryResult<Digest> {
        let client =
            Arc::new(RegistryClient::open(endpoint, self.reference, auth, RequestedRepositoryScope::Pull).await?);
        let word = tag_or_digest(self.reference);
        let found = fetch_manifest(self.store, &client, &word).await?;
        let status = format!("Pulling from {}", self.reference.repository);
        report_progress(self.progress, Some(&word), &status, 0, 0).await?;
        let top = found.digest.clone();
        let mut bodies = vec![found.body.clone()];
        let manifest = self.resolve_platform_manifest(&client, found, &mut bodies).await?;
        let id = manifest.config.digest.clone();
        if self.store.index().image_if_complete(&id).is_none() {
            self.download_image(&client, &manifest, &bodies).await?;
        } else {
            self.update_last_pulled_time(&id).await;
            let config = self.store.index().image(&id).map(|image| Arc::clone(&image.config));
            if let Some(Err(mismatch)) = config.map(|config| self.check_platform(&config)) {
                report_progress(self.progress, None, &format!("WARNING: {mismatch}"), 0, 0).await?;
            }
        }
        let is_changed = !self.is_named || self.set_tag_and_digest_refs(&id, &top, bodies).await?;
        let name = self.reference.to_familiar_string();
        let status = match is_changed {
            true => format!("Status: Downloaded newer image for {name}"),
            false => format!("Status: Image is up to date for {name}"),
        };
        report_progress(self.progress, None, &format!("Digest: {top}"), 0, 0).await?;
        report_progress(self.progress, None, &status, 0, 0).await?;
        Ok(id)
    }

    /// Refreshes an existing image's pull time, which protects it from automatic pruning. A failure, such as a full
    /// disk, is only logged.
    async fn update_last_pulled_time(&self, id: &Digest) {
        let recorded = self.store.index().image(id).map(|image| image.record.added_at);
        if recorded.is_some_and(|at| self.now.duration_since(at) < PULL_TIME_PRECISION) {
            return;
        }
        let store = Arc::clone(self.store);
        let id = id.clone();
        let now = self.now;
        let note = move |index: &mut index::ImageIndex| {
            index.set_image_added_time(&id, now);
            Ok::<(), ImageError>(())
        };
        if let Err(failure) = run_on_blocking_pool(move || store.update_index(note)).await {
            tracing::warn!(%failure, "cannot record the time of a pull");
        }
    }

    /// Returns the image manifest for the platform being pulled. If `found` is a manifest list, the matching manifest
    /// is fetched, and its raw bytes are appended to `bodies`.
    async fn resolve_platform_manifest(
        &self,
        client: &RegistryClient,
        mut found: FetchedManifest,
        bodies: &mut Vec<Vec<u8>>,
    ) -> RegistryResult<Manifest> {
        let platform = self.platform.clone().map_or_else(|| Platform::parse(""), Ok)?;
        for _ in 0..manifest::NESTING_MAX {
            let list = match manifest::parse_manifest_or_list(&found.body)? {
                ManifestOrList::Image(manifest) => return require_image_manifest(manifest),
                ManifestOrList::List(list) => list,
            };
            let missing =
                || Error::not_found(format!("no matching manifest for {platform} in the manifest list entries"));
            let chosen = list.best_match_for_platform(&platform).ok_or_else(missing)?;
            found = fetch_manifest(self.store, client, &chosen.digest.to_string()).await?;
            bodies.push(found.body.clone());
        }
        Err(manifest::nesting_error().into())
    }

    /// Downloads the config and layers and adds the image to the store.
    async fn download_image(
        &self,
        client: &Arc<RegistryClient>,
        manifest: &Manifest,
        bodies: &[Vec<u8>],
    ) -> RegistryResult<()> {
        let blob = download_config(client, &manifest.config.digest).await?;
        let config = ImageConfig::parse(&blob)?;
        self.check_platform(&config)?;
        let diff_ids = &config.rootfs.diff_ids;
        if diff_ids.len() != manifest.layers.len() {
            return Err(ImageError::Config(format!(
                "{} layers in the config, {} in the manifest",
                diff_ids.len(),
                manifest.layers.len()
            ))
            .into());
        }
        let _brought: Vec<GcProtectionGuard> =
            chain_ids(diff_ids).iter().map(|chain_id| self.store.protect_from_gc(chain_id)).collect();
        if let Some(nearer) = self.nearer {
            nearer
                .fetch_layers(&ImageConfigAndManifests {
                    config: blob.clone(),
                    manifests: bodies.to_vec(),
                    diff_ids: diff_ids.clone(),
                })
                .await;
        }
        let _pins = fetch_layers(self.store, client, &manifest.layers, diff_ids, self.progress).await?;
        let store = Arc::clone(self.store);
        let now = self.now;
        run_on_blocking_pool(move || store.add_image(&blob, None, Vec::new(), now)).await?;
        Ok(())
    }

    /// Checks the image's architecture if a platform was requested explicitly.
    fn check_platform(&self, config: &ImageConfig) -> RegistryResult<()> {
        let Some(platform) = &self.platform else { return Ok(()) };
        if config.architecture == platform.architecture || config.architecture.is_empty() {
            return Ok(());
        }
        Err(RegistryError::Other(Error::not_found(format!(
            "image with reference {} was found but does not match the specified platform: \
             wanted {}/{}, actual: {}/{}",
            self.reference.to_familiar_string(),
            platform.os,
            platform.architecture,
            config.os,
            config.architecture
        ))))
    }

    /// Points the tag and digest references at the image. Returns whether anything changed.
    async fn set_tag_and_digest_refs(
        &self,
        id: &Digest,
        top: &Digest,
        manifests: Vec<Vec<u8>>,
    ) -> RegistryResult<bool> {
        let mut names = vec![ImageReference {
            registry: self.reference.registry.clone(),
            repository: self.reference.repository.clone(),
            tag: None,
            digest: Some(top.to_string()),
        }];
        if self.reference.digest.is_none() {
            names.push(index::normalize_reference(self.reference.clone()));
        }
        let index = self.store.index();
        if names.iter().all(|name| index.image_id_for_reference(name) == Some(id)) {
            return Ok(false);
        }
        let store = Arc::clone(self.store);
        let id = id.clone();
        let now = self.now;
        run_on_blocking_pool(move || {
            store.store_manifests(&id, &manifests, |index| {
                names.into_iter().for_each(|name| index.set_reference(name, &id, now))
            })
        })
        .await?;
        Ok(true)
    }
}

/// Rejects manifests of non-image artifacts and of images with foreign layers.
fn require_image_manifest(manifest: Manifest) -> RegistryResult<Manifest> {
    let kind = manifest.config.media_type.as_str();
    if !matches!(kind, "" | "application/octet-stream" | manifest::DOCKER_CONFIG | manifest::OCI_CONFIG) {
        let why = format!("encountered remote \"{kind}\" when fetching: it is not a container image");
        return Err(RegistryError::Other(Error::invalid(why)));
    }
    if let Some(layer) = manifest.layers.iter().find(|layer| layer.media_type.contains("foreign")) {
        let why = format!("layer {} is kept outside of the registry, which is not supported", layer.digest);
        return Err(RegistryError::Other(Error::invalid(why)));
    }
    Ok(manifest)
}
