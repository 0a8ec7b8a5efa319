//! Pulls managed plugins, which registries store like images but with their own config media type.

use super::super::config::{ImageConfig, RootFs};
use super::super::error::ImageError;
use super::super::manifest::{self, Manifest, ManifestDocument};
use super::super::store::Store;
use super::pull::Pull;
use super::{blocking, report};
use crate::progress::ProgressSender;
use serde::Deserialize;
use skep_model::image::Reference;
use skep_model::{Error, Result, Timestamp};
use skep_registry::{Access, Client, Digest, Registries, RegistryAuth, RegistryError, RegistryResult, tag_or_digest};
use std::sync::Arc;

pub(crate) const PLUGIN_CONFIG: &str = "application/vnd.docker.plugin.v1+json";

/// A plugin that has been pulled into the store.
#[derive(Debug, Clone)]
pub(crate) struct PulledPlugin {
    /// The ID of the image that holds the plugin's root file system.
    pub(crate) image: Digest,
    /// The plugin's `config.json` as stored in the registry.
    pub(crate) config: Vec<u8>,
}

/// Fetches only a plugin's config, to show its required privileges before it is pulled.
pub(crate) async fn config(
    registries: &Registries,
    reference: &Reference,
    auth: Option<&RegistryAuth>,
) -> Result<Vec<u8>> {
    let look = async {
        let client = Client::open(&registries.origin(reference).await, reference, auth, Access::Pull).await?;
        let found = client.manifest(&tag_or_digest(reference)).await?;
        client.fetch_small_blob(&manifest_of_plugin(&found.body)?.config.digest).await
    };
    look.await.map_err(|failure: RegistryError| failure.into_pull_error(reference))
}

/// Pulls a plugin's layers into the store as an image that `image ls` does not show.
pub(crate) async fn pull(
    store: &Arc<Store>,
    registries: &Registries,
    reference: &Reference,
    auth: Option<&RegistryAuth>,
    progress: &ProgressSender,
    now: Timestamp,
) -> Result<PulledPlugin> {
    let pull = Pull { store, reference, platform: None, is_named: false, nearer: None, progress, now };
    let bring = async {
        let client = Arc::new(Client::open(&registries.origin(reference).await, reference, auth, Access::Pull).await?);
        let word = tag_or_digest(reference);
        let found = client.manifest(&word).await?;
        report(progress, Some(&word), &format!("Pulling from {}", reference.repository), 0, 0).await?;
        report(progress, None, &format!("Digest: {}", found.digest), 0, 0).await?;
        let manifest = manifest_of_plugin(&found.body)?;
        let config = client.fetch_small_blob(&manifest.config.digest).await?;
        let diff_ids = parse_diff_ids(&config)?;
        if diff_ids.len() != manifest.layers.len() {
            return Err(ImageError::Config("a plugin's config and manifest disagree about its layers".into()).into());
        }
        let _pins = pull.download_layers(&client, &manifest.layers, &diff_ids).await?;
        let store = Arc::clone(store);
        let blob = image_config(diff_ids)?;
        let image = blocking(move || store.add_image(&blob, None, Vec::new(), now)).await?;
        Ok(PulledPlugin { image, config })
    };
    let outcome: RegistryResult<PulledPlugin> = bring.await;
    if outcome.is_err() {
        super::collect_leftovers(store).await;
    }
    outcome.map_err(|failure| failure.into_pull_error(reference))
}

fn manifest_of_plugin(body: &[u8]) -> RegistryResult<Manifest> {
    match manifest::parse(body)? {
        ManifestDocument::Image(manifest) if manifest.config.media_type == PLUGIN_CONFIG => Ok(manifest),
        _ => Err(RegistryError::Other(Error::invalid("target is not a plugin: it may be an image, for docker pull"))),
    }
}

/// Returns the diff IDs listed in a plugin's config.
fn parse_diff_ids(config: &[u8]) -> RegistryResult<Vec<Digest>> {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Config {
        rootfs: RootFs,
    }
    let config: Config = serde_json::from_slice(config).map_err(|error| ImageError::Config(error.to_string()))?;
    Ok(config.rootfs.diff_ids)
}

/// Builds the config of the image that a plugin runs from.
fn image_config(diff_ids: Vec<Digest>) -> RegistryResult<Vec<u8>> {
    let image = ImageConfig {
        architecture: skep_model::image::host_architecture().to_owned(),
        os: "linux".to_owned(),
        // The comment is all that distinguishes it from a normal image with the same layers.
        comment: super::super::PLUGIN_COMMENT.to_owned(),
        rootfs: RootFs { kind: "layers".to_owned(), diff_ids },
        ..ImageConfig::default()
    };
    Ok(image.to_blob()?)
}
