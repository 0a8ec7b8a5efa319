//! Creates images on this host by import, build or commit.

use super::config::{ConfigHistoryEntry, DefaultContainerConfig, ImageConfig, RootFs};
use super::error::{ImageError, ImageResult};
use super::index::{self, StoredImage};
use super::manifest::Platform;
use super::store::ContentStore;
use super::{NewImage, NewLayer};
use skep_model::container::ContainerConfig;
use skep_model::image::ImageReference;
use skep_model::{Error, Timestamp};
use skep_registry::Digest;
use std::io::Read;
use std::sync::Arc;

/// The digest of a tar without entries.
const EMPTY_DIFF_ID: &str = "sha256:5f70bf18a086007016e948b04aed3b82103a36bea41755b6cddfaf10ace3c6ef";

pub(super) const ROOTFS_KIND: &str = "layers";

/// The digest algorithms. An image cannot be named after one, because `name:tag` would then look like a digest.
const DIGEST_ALGORITHMS: [&str; 3] = ["sha256", "sha384", "sha512"];

/// Parses a name to tag an image with, adding the default tag if it has none. A name with a digest is rejected.
pub(crate) fn parse_tag(text: &str) -> Result<ImageReference, Error> {
    let reference = ImageReference::parse(text)?;
    if reference.digest.is_some() {
        return Err(Error::invalid("refusing to create a tag with a digest reference"));
    }
    if DIGEST_ALGORITHMS.contains(&reference.familiar_name().as_str()) {
        return Err(Error::invalid("refusing to create an ambiguous tag using digest algorithm as name"));
    }
    Ok(index::normalize_reference(reference))
}

/// Creates a single-layer image from a tar stream and returns its ID.
pub(crate) fn import_rootfs_tar(
    store: &Arc<ContentStore>,
    tar: impl Read,
    name: Option<ImageReference>,
    message: String,
    (config, platform): (&ContainerConfig, &Platform),
    created: Timestamp,
    now: Timestamp,
) -> ImageResult<String> {
    let (layer, _pin) = store.decompress_and_add_layer(tar, None, None)?;
    let image = ImageConfig {
        architecture: platform.architecture.clone(),
        os: platform.os.clone(),
        variant: platform.variant.clone(),
        comment: message.clone(),
        config: DefaultContainerConfig::from_container_config(config),
        created: Some(created.to_rfc3339()),
        history: vec![ConfigHistoryEntry {
            created: Some(created.to_rfc3339()),
            comment: message,
            ..ConfigHistoryEntry::default()
        }],
        rootfs: RootFs { kind: ROOTFS_KIND.to_owned(), diff_ids: vec![layer.diff_id.clone()] },
        ..ImageConfig::default()
    };
    store.add_image(&image.to_json_blob()?, None, name.into_iter().collect(), now).map(|id| id.to_string())
}

/// Creates an image by adding the config and optional layer in `change` on top of its parent image. Returns the new
/// image's ID.
pub(crate) fn commit_image(store: &Arc<ContentStore>, change: &NewImage) -> ImageResult<String> {
    let index = store.index();
    let parent = change.parent.as_deref().map(|id| index.find_including_retained(id)).transpose()?;
    let mut image = parent_or_empty_config(parent, &change.platform)?;
    apply_config_and_history(&mut image, change);
    let held = change
        .layer
        .as_ref()
        .map(|layer| append_layer_to_config(&mut image, parent.and_then(|p| p.chain.last()), layer));
    let held = held.transpose()?;
    if image.rootfs.diff_ids.len() > 1 && change.layer.as_ref().is_some_and(|layer| layer.diff_id == EMPTY_DIFF_ID) {
        // A step that changes no file must not count against the limit of layers.
        image.rootfs.diff_ids.pop();
        image.history.last_mut().expect("the step has just been added").empty_layer = true;
    }
    let parent_id = parent.filter(|parent| !parent.record.is_retained).map(|parent| parent.id.clone());
    let id = store.add_image(&image.to_json_blob()?, parent_id, Vec::new(), change.created)?;
    if let Some(chain_id) = held {
        store.unpin(&chain_id);
    }
    Ok(id.to_string())
}

/// Finds the stored layer that has `diff_id` and lies directly on top of the layers of the image `parent`. The layer is
/// protected from garbage collection until [`commit_image`] uses it.
pub(crate) fn find_layer_and_protect_from_gc(
    store: &Arc<ContentStore>,
    parent: Option<&str>,
    diff_id: &str,
) -> Result<NewLayer, Error> {
    let below = match parent {
        Some(name) => store.index().find(name)?.chain.last().cloned(),
        None => None,
    };
    let diff = Digest::parse(diff_id)?;
    let chain_id = Digest::chain_id(below.as_ref(), &diff);
    // Pin first, so that the layer cannot be removed between the lookup and its use.
    store.add_gc_protection(&chain_id);
    match store.index().layer(&chain_id) {
        Some(layer) => Ok(NewLayer { diff_id: diff_id.to_owned(), size: layer.size }),
        None => {
            store.unpin(&chain_id);
            Err(Error::not_found(format!("layer {chain_id} is not in the store")))
        }
    }
}

/// Atomically creates one image for each of `changes`, which alter only the config, and returns their IDs. The first
/// image is based on the parent that it names, and each later image on the one before it.
pub(crate) fn commit_image_chain(store: &Arc<ContentStore>, changes: &[NewImage]) -> ImageResult<Vec<String>> {
    let index = store.index();
    let parent = changes.first().and_then(|change| change.parent.as_deref());
    let parent = parent.map(|id| index.find(id)).transpose()?;
    let mut image = parent_or_empty_config(parent, changes.first().map_or("", |change| &change.platform))?;
    let mut blobs = Vec::new();
    for change in changes {
        if change.layer.is_some() {
            return Err(ImageError::Config("a chain of settings has no layers".to_owned()));
        }
        apply_config_and_history(&mut image, change);
        blobs.push(image.to_json_blob()?);
    }
    let ids = store.add_image_chain(&blobs, parent.map(|parent| parent.id.clone()))?;
    Ok(ids.iter().map(Digest::to_string).collect())
}

fn parent_or_empty_config(parent: Option<&Arc<StoredImage>>, platform: &str) -> ImageResult<ImageConfig> {
    if let Some(parent) = parent {
        return Ok((*parent.config).clone());
    }
    let platform = Platform::parse(platform).map_err(|error| ImageError::Config(error.message))?;
    Ok(ImageConfig {
        architecture: platform.architecture,
        os: platform.os,
        variant: platform.variant,
        rootfs: RootFs { kind: ROOTFS_KIND.to_owned(), diff_ids: Vec::new() },
        ..ImageConfig::default()
    })
}

/// Copies the container config and history entry from `change` into `image`. Any layer in `change` must be added
/// separately.
fn apply_config_and_history(image: &mut ImageConfig, change: &NewImage) {
    let created = Some(change.created.to_rfc3339());
    image.config = DefaultContainerConfig::from_container_config(&change.config);
    image.author.clone_from(&change.author);
    image.comment.clone_from(&change.comment);
    image.created.clone_from(&created);
    image.history.push(ConfigHistoryEntry {
        created,
        created_by: change.created_by.clone(),
        author: change.author.clone(),
        comment: change.comment.clone(),
        empty_layer: change.layer.is_none(),
    });
}

/// Appends `layer` to an image's config and returns its chain ID. `below` is the chain ID of the layer underneath. The
/// layer must already be in the store, still protected from garbage collection.
fn append_layer_to_config(image: &mut ImageConfig, below: Option<&Digest>, layer: &NewLayer) -> ImageResult<Digest> {
    let diff_id = Digest::parse(&layer.diff_id)?;
    let chain_id = Digest::chain_id(below, &diff_id);
    image.rootfs.diff_ids.push(diff_id);
    if image.rootfs.diff_ids.len() > super::config::LAYERS_MAX {
        return Err(ImageError::Config("max depth exceeded".to_owned()));
    }
    Ok(chain_id)
}
