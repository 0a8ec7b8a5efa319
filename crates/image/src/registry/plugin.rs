//! Pulls managed plugins, which registries store like images but with their own config media type.

use super::super::config::{ImageConfig, RootFs};
use super::super::error::ImageError;
use super::super::manifest::{self, Manifest, ManifestOrList};
use super::super::store::ContentStore;
use super::layers::fetch_layers;
use super::{report_progress, run_on_blocking_pool};
use crate::progress::ProgressSender;
use serde::Deserialize;
use skep_model::image::ImageReference;
use skep_model::{Error, Result, Timestamp};
use skep_registry::{
    Digest, RegistryAuth, RegistryClient, RegistryError, RegistryResult, RegistrySettings, RequestedRepositoryScope,
    tag_or_digest,
};
use std::sync::Arc;

pub(crate) const PLUGIN_CONFIG: &str = "application/vnd.docker.plugin.v1+json";

/// A plugin that has been pulled into the store.
#[derive(Debug, Clone)]
pub struct PulledPlugin {
    /// The ID of the image that holds the plugin's root file system.
    pub image: Digest,
    /// The plugin's `config.json` as stored in the registry.
    pub config: Vec<u8>,
}

/// Fetches only a plugin's config, to show its required privileges before it is pulled.
pub(crate) async fn fetch_plugin_config(
    registries: &RegistrySettings,
    reference: &ImageReference,
    auth: Option<&RegistryAuth>,
) -> Result<Vec<u8>> {
    let look = async {
        let client = RegistryClient::open(
            &registries.endpoint_for_image(reference).await,
            reference,
            auth,
            RequestedRepositoryScope::Pull,
        )
        .await?;
        let found = client.fetch_manifest(&tag_or_digest(reference)).await?;
        client.fetch_small_blob(&parse_plugin_manifest(&found.body)?.config.digest).await
    };
    look.await.map_err(|failure: RegistryError| failure.into_pull_error(reference))
}

/// Pulls a plugin's layers into the store as an image that `image ls` does not show.
pub(crate) async fn pull_plugin(
    store: &Arc<ContentStore>,
    registries: &RegistrySettings,
    reference: &ImageReference,
    auth: Option<&RegistryAuth>,
    progress: &ProgressSender,
    now: Timestamp,
) -> Result<PulledPlugin> {
    let bring = async {
        let client = Arc::new(
            RegistryClient::open(
                &registries.endpoint_for_image(reference).await,
                reference,
                auth,
                RequestedRepositoryScope::Pull,
            )
            .await?,
        );
        let word = tag_or_digest(reference);
        let found = client.fetch_manifest(&word).await?;
        report_progress(progress, Some(&word), &format!("Pulling from {}", reference.repository), 0, 0).await?;
        report_progress(progress, None, &format!("Digest: {}", found.digest), 0, 0).await?;
        let manifest = parse_plugin_manifest(&found.body)?;
        let config = client.fetch_small_blob(&manifest.config.digest).await?;
        let diff_ids = parse_diff_ids(&config)?;
        if diff_ids.len() != manifest.layers.len() {
            return Err(ImageError::Config("a plugin's config and manifest disagree about its layers".into()).into());
        }
        let _pins = fetch_layers(store, &client, &manifest.layers, &diff_ids, progress).await?;
        let store = Arc::clone(store);
        let blob = build_plugin_image_config(diff_ids)?;
        let image = run_on_blocking_pool(move || store.add_image(&blob, None, Vec::new(), now)).await?;
        Ok(PulledPlugin { image, config })
    };
    let outcome: RegistryResult<PulledPlugin> = bring.await;
    if outcome.is_err() {
        super::remove_transfer_leftovers(store).await;
    }
    outcome.map_err(|failure| failure.into_pull_error(reference))
}

fn parse_plugin_manifest(body: &[u8]) -> RegistryResult<Manifest> {
    match manifest::parse_manifest_or_list(body)? {
        ManifestOrList::Image(manifest) if manifest.config.media_type == PLUGIN_CONFIG => Ok(manifest),
        _ => Err(RegistryError::Other(Error::invalid("target is not a plugin: it may be an image, for docker pull"))),
    }
}

/// Returns the diff IDs listed in a plugin's config.
fn parse_diff_ids(config: &[u8]) -> RegistryResult<Vec<Digest>> {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct PluginRootfsConfig {
        rootfs: RootFs,
    }
    let config: PluginRootfsConfig =
        serde_json::from_slice(config).map_err(|error| ImageError::Config(error.to_string()))?;
    Ok(config.rootfs.diff_ids)
}

/// Builds the config of the image that a plugin runs from.
fn build_plugin_image_config(diff_ids: Vec<Digest>) -> RegistryResult<Vec<u8>> {
    let image = ImageConfig {
        architecture: skep_model::image::host_architecture().to_owned(),
        os: "linux".to_owned(),
        // The comment is all that distinguishes it from a normal image with the same layers.
        comment: super::super::PLUGIN_COMMENT.to_owned(),
        rootfs: RootFs { kind: "layers".to_owned(), diff_ids },
        ..ImageConfig::default()
    };
    Ok(image.to_json_blob()?)
}
