//! The content-addressed image store: blobs, layers, references, registries and archives.
//!
//! Layout below `<data root>/image`:
//!
//! * `blobs/sha256/<hex>`: configs, manifests and compressed layers as pulled
//! * `layers/<chain id>/diff`: unpacked read-only layers, shared by images
//! * `layers/<chain id>/tar-split.zst`: the rest of a loaded layer's tar
//! * `tmp/`: unreferenced files, emptied at startup
//! * `repositories.json`: the index
//!
//! [`ImageStore`] is the entry point. The modules that pack, unpack and walk directory trees are public, because build
//! contexts, volumes and `docker cp` use the same archives as layers.

pub mod archive_stream;
pub mod binfmt_emulators;
mod config;
mod create;
pub mod decompress;
pub mod dir_walk;
mod error;
#[cfg(fuzzing)]
pub mod fuzzing;
mod gzip;
mod history;
mod index;
mod layer;
mod load;
mod manifest;
mod merged_filesystem;
mod open_and_repair;
mod partial_downloads;
mod peer_transfer;
pub mod progress;
mod registry;
mod remove;
mod save;
pub mod sparse_tar_reader;
mod sparse_tar_writer;
mod store;
pub mod tar_attributes;
mod tar_header;
mod tar_io_adapters;
pub mod tar_metadata_limit;
pub mod tar_packer;
mod tar_split;
pub mod unpack;
pub mod unpack_volume;
mod whiteout;

use crate::progress::ProgressSender;
pub use error::{ImageError, ImageResult};
pub use manifest::matches_platform;
pub use manifest::{Platform, non_host_platform_or_empty};
pub use merged_filesystem::MountedImages;
pub use peer_transfer::{
    ContentAllowedForPeer, ImageConfigAndManifests, ImageOfferedByPeer, PeerConnection, PeerLayerSource,
};
pub use registry::PullFailure;
pub use registry::plugin::PulledPlugin;
pub use remove::ContainersUsingImageFn;
use skep_fs::dedicated_thread;
use skep_model::container::ContainerConfig;
use skep_model::image::{HistoryEntry, ImageInfo, ImageReference};
use skep_model::{Error, Result, Timestamp};
use skep_os::now;
pub use skep_registry::RegistryAuth;
use skep_registry::RegistrySettings;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use store::ContentStore;
pub use store::TemporaryPath;
pub use tar_packer::is_opaque_dir;
use tokio::io::AsyncRead;
use tokio_util::io::SyncIoBridge;

/// The value of an image's `comment` field that marks it as the root file system of a managed plugin. Such images are
/// not meant for users' containers.
pub const PLUGIN_COMMENT: &str = "root filesystem of a managed plugin";

/// One result of removing an image: an untagged name or a deleted ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UntaggedOrDeletedImage {
    Untagged(String),
    Deleted(String),
}

/// A layer created locally by the builder or by `commit`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewLayer {
    /// The `sha256:` digest of the uncompressed tar.
    pub diff_id: String,
    pub size: u64,
}

/// Describes a new image as a change on top of a parent.
#[derive(Debug, Clone)]
pub struct NewImage {
    /// The parent image's ID; `None` for `scratch`.
    pub parent: Option<String>,
    /// The platform of an image without a parent, as `os/architecture`; empty for the host's.
    pub platform: String,
    /// The new layer; `None` for a step that changes only the config.
    pub layer: Option<NewLayer>,
    pub config: ContainerConfig,
    pub created: Timestamp,
    pub created_by: String,
    pub comment: String,
    pub author: String,
}

/// The image store. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ImageStore {
    store: Arc<ContentStore>,
    registries: Arc<Mutex<Arc<RegistrySettings>>>,
}

impl ImageStore {
    /// Opens or creates the store below `data_root`, and removes incomplete blobs and layers.
    pub async fn open(data_root: &Path, registries: RegistrySettings) -> Result<Self> {
        let root = data_root.join("image");
        let store = run_on_blocking_pool(move || {
            partial_downloads::remove_expired_downloads(&root, std::time::SystemTime::now());
            ContentStore::open(root)
        })
        .await?;
        Ok(Self { store: Arc::new(store), registries: Arc::new(Mutex::new(Arc::new(registries))) })
    }

    /// Replaces the lists of insecure registries (no valid certificate required) and Docker Hub mirrors. Running
    /// transfers keep the previous settings.
    pub fn set_registry_config(&self, insecure: &[String], mirrors: &[String]) {
        let mut present = self.registries.lock().unwrap_or_else(PoisonError::into_inner);
        let insecure = insecure.to_vec();
        let mirrors = mirrors.to_vec();
        *present = Arc::new(RegistrySettings { insecure, mirrors, ..RegistrySettings::clone(&present) });
    }

    fn registry_config(&self) -> Arc<RegistrySettings> {
        self.registries.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns a unique path in `tmp/` for a file or directory, which is removed when the handle is dropped.
    pub fn new_temp_path(&self) -> TemporaryPath {
        self.store.new_temp_path()
    }

    /// Returns the store's root directory.
    pub fn root_dir(&self) -> &Path {
        self.store.root_dir()
    }

    /// Finds an image by reference, ID, `sha256:id` or unique ID prefix. Fails with `No such image: x`.
    pub fn resolve(&self, name: &str) -> Result<ImageInfo> {
        let index = self.store.index();
        index.find(name).map(|image| index.image_info(image))
    }

    /// Lists all images except those of plugins, newest first.
    pub fn list(&self) -> Vec<ImageInfo> {
        let index = self.store.index();
        let images = index.images().filter(|image| image.config.comment != PLUGIN_COMMENT);
        let mut images: Vec<ImageInfo> = images.map(|image| index.image_info(image)).collect();
        images.sort_by_key(|image| std::cmp::Reverse(image.created));
        images
    }

    /// Returns the IDs of the images that plugins run from.
    pub fn plugin_image_ids(&self) -> Vec<String> {
        let index = self.store.index();
        let images = index.images().filter(|image| image.config.comment == PLUGIN_COMMENT);
        images.map(|image| image.id.to_string()).collect()
    }

    /// Returns the total size of all images' layers, counting shared layers once.
    pub fn total_layer_bytes(&self) -> u64 {
        let index = self.store.index();
        let chains: std::collections::BTreeSet<_> = index.images().flat_map(|image| image.chain.iter()).collect();
        chains.into_iter().filter_map(|chain_id| index.layer(chain_id)).map(|layer| layer.size).sum()
    }

    /// Returns an image's history, newest entry first.
    pub fn history(&self, name: &str) -> Result<Vec<HistoryEntry>> {
        let index = self.store.index();
        index.find(name).map(|image| history::image_history(&index, image))
    }

    /// Returns an image's unpacked layer directories, topmost first, as overlayfs expects for `lowerdir`.
    pub fn layer_dirs(&self, image_id: &str) -> Result<Vec<PathBuf>> {
        let index = self.store.index();
        let image = index.find_including_retained(image_id)?;
        if image.chain.is_empty() {
            return Ok(vec![self.store.empty_layer_dir()]);
        }
        Ok(image.chain.iter().rev().map(|chain_id| self.store.layer_diff_dir(chain_id)).collect())
    }

    /// Pulls and returns an image. A reference without a tag or digest means `latest`.
    ///
    /// # Errors
    /// `NotFound` if the registry lacks the image (`manifest for x not found: ...`) or denies access to it (`pull
    /// access denied for x, ...`).
    pub async fn pull(
        &self,
        reference: &str,
        platform: Option<&str>,
        auth: Option<RegistryAuth>,
        progress: ProgressSender,
    ) -> Result<ImageInfo> {
        self.pull_with_options(reference, platform, true, auth, progress).await
    }

    /// Pulls an image. As many layers as possible are fetched from `nearer`, a source such as another swarm node, and
    /// only the rest are downloaded from the registry.
    pub async fn pull_preferring_peer_layers(
        &self,
        reference: &str,
        nearer: Option<&dyn PeerLayerSource>,
        auth: Option<RegistryAuth>,
        progress: ProgressSender,
    ) -> Result<(), PullFailure> {
        let pull = registry::ImagePull {
            store: &self.store,
            reference: &ImageReference::parse(reference)?.with_default_tag(),
            platform: None,
            is_named: true,
            nearer,
            progress: &progress,
            now: now(),
        };
        registry::pull_image(pull, &self.registry_config(), auth.as_ref()).await.map(drop)
    }

    /// Pulls an image. If `is_named` is false, it is not tagged as `reference`, and a local image that already has this
    /// tag keeps it.
    pub async fn pull_with_options(
        &self,
        reference: &str,
        platform: Option<&str>,
        is_named: bool,
        auth: Option<RegistryAuth>,
        progress: ProgressSender,
    ) -> Result<ImageInfo> {
        let reference = &ImageReference::parse(reference)?.with_default_tag();
        let platform = platform.filter(|text| !text.is_empty()).map(Platform::parse).transpose()?;
        let pull = registry::ImagePull {
            store: &self.store,
            reference,
            platform,
            is_named,
            nearer: None,
            progress: &progress,
            now: now(),
        };
        let pulled = registry::pull_image(pull, &self.registry_config(), auth.as_ref()).await;
        self.resolve(&pulled.map_err(|failure| failure.error)?.to_string())
    }

    /// Pushes a tagged image. Locally created layers are compressed on their first push, and the result is kept for
    /// later pushes.
    pub async fn push(&self, reference: &str, auth: Option<RegistryAuth>, progress: ProgressSender) -> Result<()> {
        self.push_images(reference, &[], auth, progress).await
    }

    /// Pushes a tag. If `images` is not empty, pushes them as a manifest list with one image per platform.
    pub async fn push_images(
        &self,
        reference: &str,
        images: &[String],
        auth: Option<RegistryAuth>,
        progress: ProgressSender,
    ) -> Result<()> {
        let reference = ImageReference::parse(reference)?.with_default_tag();
        let what = (&reference, images);
        registry::push_tag(&self.store, &self.registry_config(), what, auth.as_ref(), &progress, now()).await
    }

    /// Fetches a plugin's `config.json` from a registry.
    pub async fn fetch_plugin_config(
        &self,
        reference: &ImageReference,
        auth: Option<&RegistryAuth>,
    ) -> Result<Vec<u8>> {
        registry::plugin::fetch_plugin_config(&self.registry_config(), reference, auth).await
    }

    pub async fn pull_plugin(
        &self,
        reference: &ImageReference,
        auth: Option<&RegistryAuth>,
        progress: &ProgressSender,
    ) -> Result<PulledPlugin> {
        registry::plugin::pull_plugin(&self.store, &self.registry_config(), reference, auth, progress, now()).await
    }

    /// Pushes a managed plugin to a registry. `plugin` holds the ID of the image with its root file system, and the
    /// content of its `config.json`.
    pub async fn push_plugin(
        &self,
        reference: &ImageReference,
        plugin: (&str, Vec<u8>),
        auth: Option<&RegistryAuth>,
        progress: &ProgressSender,
    ) -> Result<()> {
        registry::push_plugin(&self.store, &self.registry_config(), reference, plugin, auth, progress).await
    }

    /// Verifies credentials against a registry (`host[:port]` or URL).
    ///
    /// # Errors
    /// `Unauthenticated` if they are rejected; other kinds if the registry cannot be queried.
    pub async fn verify_registry_login(&self, server: &str, auth: &RegistryAuth) -> Result<()> {
        skep_registry::verify_credentials(&self.registry_config(), server, auth).await
    }

    /// Fetches the digest and platforms of a remote reference without pulling it.
    pub async fn fetch_remote_descriptor(
        &self,
        reference: &str,
        auth: Option<RegistryAuth>,
    ) -> Result<RegistryManifestSummary> {
        let reference = ImageReference::parse(reference)?.with_default_tag();
        registry::fetch_remote_descriptor(&self.store, &self.registry_config(), &reference, auth.as_ref()).await
    }

    /// Lists a repository's tags in its registry.
    pub async fn list_remote_tags(&self, repository: &str, auth: Option<RegistryAuth>) -> Result<Vec<String>> {
        registry::list_remote_tags(&self.registry_config(), &ImageReference::parse(repository)?, auth.as_ref()).await
    }

    /// Creates a single-layer image from a root file system tar (`docker import`) and returns its ID.
    pub async fn import(
        &self,
        tar: impl AsyncRead + Send + Unpin + 'static,
        reference: Option<&str>,
        message: &str,
        config: ContainerConfig,
        created: Timestamp,
        platform: Option<&str>,
    ) -> Result<String> {
        let platform = Platform::parse(platform.unwrap_or_default())?;
        let name = reference.map(create::parse_tag).transpose()?;
        let store = Arc::clone(&self.store);
        let reader = SyncIoBridge::new(tar);
        let message = message.to_owned();
        run_on_dedicated_thread(move || {
            create::import_rootfs_tar(&store, reader, name, message, (&config, &platform), created, now())
        })
        .await
    }

    /// Loads a Docker archive or an OCI layout (`docker load`) and reports `Loaded image: x` lines. Returns the names,
    /// or the IDs of unnamed images.
    pub async fn load(
        &self,
        tar: impl AsyncRead + Send + Unpin + 'static,
        progress: ProgressSender,
    ) -> Result<Vec<String>> {
        let store = Arc::clone(&self.store);
        let reader = SyncIoBridge::new(tar);
        run_on_dedicated_thread(move || load::load_image_archive(&store, reader, &progress, now())).await
    }

    /// Streams an archive that is both a Docker archive and an OCI layout (`docker save`). Later failures surface as
    /// read errors.
    pub async fn save(&self, names: &[String]) -> Result<Box<dyn AsyncRead + Send + Unpin>> {
        let plan = save::resolve_images_to_save(&self.store, names)?;
        Ok(save::stream_archive(Arc::clone(&self.store), plan))
    }

    /// Streams an image archive in which the image has the given `names` instead of its local tags. If `images` lists
    /// several, they are combined into one multi-platform image.
    pub async fn save_with_tag_overrides(
        &self,
        images: &[String],
        names: &[String],
    ) -> Result<Box<dyn AsyncRead + Send + Unpin>> {
        let names = names.iter().map(|name| create::parse_tag(name)).collect::<Result<_>>()?;
        let plan = save::resolve_images_to_save(&self.store, images)?;
        let plan = if images.len() > 1 { plan.into_manifest_list(names)? } else { plan.with_tag_overrides(names) };
        Ok(save::stream_archive(Arc::clone(&self.store), plan))
    }

    /// Adds a tag to an image, moving it from another image if necessary. Blocks briefly.
    pub fn tag(&self, name: &str, target: &str) -> Result<()> {
        let target = create::parse_tag(target)?;
        self.store.update_index(|index| {
            let id = index.find_image_including_damaged(name)?.id.clone();
            index.set_reference(target, &id, now());
            Ok(())
        })
    }

    /// Removes or untags an image. `in_use` returns the containers (ID, is running) that use an image ID. Blocks while
    /// files are deleted.
    pub fn remove(
        &self,
        name: &str,
        force: bool,
        in_use: &dyn Fn(&str) -> Vec<(String, bool)>,
    ) -> Result<Vec<UntaggedOrDeletedImage>> {
        remove::remove_image_or_tag(&self.store, name, force, in_use)
    }

    /// Removes an image like [`ImageStore::remove`], but keeps its untagged parents.
    pub fn remove_image_keeping_parents(
        &self,
        name: &str,
        force: bool,
        in_use: ContainersUsingImageFn<'_>,
    ) -> Result<Vec<UntaggedOrDeletedImage>> {
        remove::remove_image_keeping_parents(&self.store, name, force, in_use)
    }

    /// Whether an image was removed by force and is still kept for a stopped container.
    pub fn has_retained_images(&self) -> bool {
        self.store.index().retained_image_ids().next().is_some()
    }

    /// Deletes the images that were kept for containers that no longer exist. Blocks while files are deleted.
    pub fn release_retained_images(&self, in_use: ContainersUsingImageFn<'_>) -> Result<()> {
        remove::release_retained_images(&self.store, in_use)
    }

    /// Removes the named images, skipping those that cannot be removed.
    pub fn prune(&self, names: &[String], in_use: ContainersUsingImageFn<'_>) -> Result<Vec<UntaggedOrDeletedImage>> {
        remove::prune_images(&self.store, names, in_use)
    }

    /// Stores a directory's content (an overlay upper directory, whiteouts included) as a layer.
    pub async fn commit_upper_dir(&self, parent_image: Option<&str>, upper: &Path) -> Result<NewLayer> {
        self.commit_upper_dir_excluding_paths(parent_image, upper, BTreeSet::new()).await
    }

    /// Stores a directory as a layer like [`ImageStore::commit_upper_dir`], excluding the paths in `without` (relative
    /// to `upper`).
    pub async fn commit_upper_dir_excluding_paths(
        &self,
        parent_image: Option<&str>,
        upper: &Path,
        without: BTreeSet<PathBuf>,
    ) -> Result<NewLayer> {
        let store = Arc::clone(&self.store);
        let parent = match parent_image {
            Some(name) => store.index().find_including_retained(name)?.chain.last().cloned(),
            None => None,
        };
        let upper = upper.to_owned();
        run_on_blocking_pool(move || {
            let (layer, _pin) = store.add_layer_from_upper_dir(&upper, without, parent.as_ref())?;
            // Pin the layer until `commit_image` releases it or the daemon restarts.
            store.add_gc_protection(&layer.chain_id);
            Ok(NewLayer { diff_id: layer.diff_id.to_string(), size: layer.size })
        })
        .await
    }

    /// Finds the stored layer with this `diff_id` that lies directly on top of the layers of `parent_image`. The result
    /// can be passed to [`ImageStore::commit_image`].
    pub fn find_layer_to_reuse(&self, parent_image: Option<&str>, diff_id: &str) -> Result<NewLayer> {
        create::find_layer_and_protect_from_gc(&self.store, parent_image, diff_id)
    }

    /// Creates an image by adding a config and an optional layer on top of a parent image. Returns its ID
    /// (`sha256:...`).
    pub async fn commit_image(&self, image: NewImage) -> Result<String> {
        let store = Arc::clone(&self.store);
        run_on_blocking_pool(move || create::commit_image(&store, &image)).await
    }

    /// Atomically creates several images that alter only the config, and returns their IDs in order. The first image is
    /// based on the parent that it names, and each later image on the one before it.
    pub async fn commit_image_chain(&self, images: Vec<NewImage>) -> Result<Vec<String>> {
        let store = Arc::clone(&self.store);
        run_on_blocking_pool(move || create::commit_image_chain(&store, &images)).await
    }
}

/// Runs `work` on a dedicated thread. This is for work that reads from an API client and so may block for a long time.
async fn run_on_dedicated_thread<T: Send + 'static>(
    work: impl FnOnce() -> ImageResult<T> + Send + 'static,
) -> Result<T> {
    match dedicated_thread::spawn("image", work)?.await {
        Ok(outcome) => outcome.map_err(Error::from),
        Err(_) => Err(Error::internal("an image store operation was interrupted")),
    }
}

/// Runs file work on the blocking thread pool.
async fn run_on_blocking_pool<T: Send + 'static>(work: impl FnOnce() -> ImageResult<T> + Send + 'static) -> Result<T> {
    match tokio::task::spawn_blocking(work).await {
        Ok(outcome) => outcome.map_err(Error::from),
        Err(e) => Err(Error::internal(format!("an image store operation was interrupted: {e}"))),
    }
}

/// The manifest digest and platforms that a registry reports for an image reference.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistryManifestSummary {
    pub media_type: String,
    pub digest: String,
    pub size: u64,
    /// The supported platforms, as (architecture, os).
    pub platforms: Vec<(String, String)>,
}
