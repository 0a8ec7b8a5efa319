//! Content-addressed images: blobs, layers, references, registries, archives.
//!
//! Below `<data root>/image`: `blobs/sha256/<hex>` (configs, manifests, compressed
//! layers as pulled), `layers/<chain id>/diff` (unpacked, shared by images, read-only) with
//! `tar-split.zst` beside it (what else is in the tar of a loaded layer), `tmp/` (never
//! referenced, emptied at start), `repositories.json`.

pub(crate) mod archive_stream;
pub(crate) mod attributes;
pub(crate) mod compress;
mod config;
mod create;
mod digest;
mod error;
mod files;
pub(crate) mod frames;
mod gzip;
mod history;
mod index;
mod layer;
mod load;
mod manifest;
pub(crate) mod meter;
mod open;
pub(crate) mod pack;
mod pack_header;
mod pack_io;
mod pack_sparse;
mod partial;
mod peer;
mod registry;
mod remove;
mod save;
pub(crate) mod sparse;
mod store;
mod tar_split;
pub(crate) mod tree;
pub(crate) mod unpack;
pub(crate) mod unpack_volume;
pub(crate) mod whiteout;

use crate::config::EngineConfig;
use crate::own_thread;
use crate::progress::ProgressSender;
pub(crate) use error::{ImageError, ImageResult};
pub use files::ImageFiles;
pub use manifest::is_for;
pub(crate) use manifest::{Platform, foreign_platform};
pub(crate) use pack::is_opaque;
pub use peer::{Described, Duplex, Granted, LayerSource, Offered};
use registry::Registries;
pub(crate) use registry::plugin::PulledPlugin;
pub use remove::InUse;
use skep_model::container::ContainerConfig;
use skep_model::image::{HistoryEntry, ImageInfo, Reference};
use skep_model::{Error, Result, Timestamp};
use skep_os::now;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use store::Store;
pub(crate) use store::Temporary;
use tokio::io::AsyncRead;
use tokio_util::io::SyncIoBridge;

/// Marks the images that managed plugins run from. They are not for containers of users.
pub(crate) const PLUGIN_COMMENT: &str = "root filesystem of a managed plugin";

/// Credentials for one registry.
#[derive(Clone, Default)]
pub struct RegistryAuth {
    pub username: String,
    pub password: String,
    pub identity_token: String,
}

impl std::fmt::Debug for RegistryAuth {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RegistryAuth { .. }")
    }
}

/// One effect of `rmi`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Removed {
    Untagged(String),
    Deleted(String),
}

/// A layer made here: by the builder or by commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewLayer {
    /// `sha256:` of the uncompressed tar.
    pub diff_id: String,
    pub size: u64,
}

/// A change to an image config that makes a new image on top of a parent.
#[derive(Debug, Clone)]
pub struct NewImage {
    /// Image id to build on; `None` is scratch.
    pub parent: Option<String>,
    /// The platform of an image without a parent, as `os/architecture`; empty is this machine's.
    pub platform: String,
    /// `None` for a step that changes only the config.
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
    store: Arc<Store>,
    registries: Arc<Mutex<Arc<Registries>>>,
}

impl ImageStore {
    /// Opens or makes the store; drops half-made blobs and layers.
    pub async fn open(config: &EngineConfig) -> Result<Self> {
        let root = config.data_root.join("image");
        let store = blocking(move || {
            partial::purge(&root, std::time::SystemTime::now());
            Store::open(root)
        })
        .await?;
        let registries = Registries {
            insecure: config.insecure_registries.clone(),
            mirrors: config.registry_mirrors.clone(),
            certificates: config.registry_certificates.clone(),
            transfers: config.transfers,
        };
        Ok(Self { store: Arc::new(store), registries: Arc::new(Mutex::new(Arc::new(registries))) })
    }

    /// From now on `insecure` registries may show any certificate or none, and `mirrors` are asked before
    /// Docker's.
    /// What is on its way goes on as it began.
    pub fn set_registries(&self, insecure: &[String], mirrors: &[String]) {
        let mut present = self.registries.lock().unwrap_or_else(PoisonError::into_inner);
        let (insecure, mirrors) = (insecure.to_vec(), mirrors.to_vec());
        *present = Arc::new(Registries { insecure, mirrors, ..Registries::clone(&present) });
    }

    fn registries(&self) -> Arc<Registries> {
        self.registries.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// A name in `tmp/`, to be made a file or directory; removed with the handle.
    pub(crate) fn temporary(&self) -> Temporary {
        self.store.temporary()
    }

    /// Where the store lives.
    pub fn root(&self) -> &Path {
        self.store.root()
    }

    /// By reference, id, `sha256:id` or unique id prefix. `No such image: x` otherwise.
    pub fn resolve(&self, name: &str) -> Result<ImageInfo> {
        let index = self.store.index();
        index.find(name).map(|image| index.info(image))
    }

    /// All images, newest first, without those of plugins.
    pub fn list(&self) -> Vec<ImageInfo> {
        let index = self.store.index();
        let images = index.images().filter(|image| image.config.comment != PLUGIN_COMMENT);
        let mut images: Vec<ImageInfo> = images.map(|image| index.info(image)).collect();
        images.sort_by_key(|image| std::cmp::Reverse(image.created));
        images
    }

    /// Ids of the images that plugins run from.
    pub(crate) fn of_plugins(&self) -> Vec<String> {
        let index = self.store.index();
        let images = index.images().filter(|image| image.config.comment == PLUGIN_COMMENT);
        images.map(|image| image.id.to_string()).collect()
    }

    /// Bytes of all layers of all images, each counted once.
    pub(crate) fn layer_bytes(&self) -> u64 {
        let index = self.store.index();
        let chains: std::collections::BTreeSet<_> = index.images().flat_map(|image| image.chain.iter()).collect();
        chains.into_iter().filter_map(|chain_id| index.layer(chain_id)).map(|layer| layer.size).sum()
    }

    /// Newest entry first.
    pub fn history(&self, name: &str) -> Result<Vec<HistoryEntry>> {
        let index = self.store.index();
        index.find(name).map(|image| history::history(&index, image))
    }

    /// Unpacked layer directories, topmost first: overlayfs's `lowerdir` order.
    pub fn layer_dirs(&self, image_id: &str) -> Result<Vec<PathBuf>> {
        let index = self.store.index();
        let image = index.find(image_id)?;
        if image.chain.is_empty() {
            return Ok(vec![self.store.empty_path()]);
        }
        Ok(image.chain.iter().rev().map(|chain_id| self.store.diff_path(chain_id)).collect())
    }

    /// Pulls and returns the image. Neither tag nor digest means `latest`.
    ///
    /// # Errors
    /// `manifest for x not found: ...` and `pull access denied for x, ...` are not-found errors.
    pub async fn pull(
        &self,
        reference: &str,
        platform: Option<&str>,
        auth: Option<RegistryAuth>,
        progress: ProgressSender,
    ) -> Result<ImageInfo> {
        self.pull_as(reference, platform, true, None, auth, progress).await
    }

    /// [`ImageStore::pull`], of only those layers that `nearer` does not bring.
    pub async fn pull_rest(
        &self,
        reference: &str,
        nearer: Option<&dyn LayerSource>,
        auth: Option<RegistryAuth>,
        progress: ProgressSender,
    ) -> Result<ImageInfo> {
        self.pull_as(reference, None, true, nearer, auth, progress).await
    }

    /// [`ImageStore::pull`]; unless `is_named`, the reference stays with the image that has it here.
    pub(crate) async fn pull_as(
        &self,
        reference: &str,
        platform: Option<&str>,
        is_named: bool,
        nearer: Option<&dyn LayerSource>,
        auth: Option<RegistryAuth>,
        progress: ProgressSender,
    ) -> Result<ImageInfo> {
        let reference = &Reference::parse(reference)?.with_default_tag();
        let platform = platform.filter(|text| !text.is_empty()).map(Platform::parse).transpose()?;
        let pull = registry::Pull {
            store: &self.store,
            reference,
            platform,
            is_named,
            nearer,
            progress: &progress,
            now: now(),
        };
        let id = registry::pull(pull, &self.registries(), auth.as_ref()).await?;
        self.resolve(&id.to_string())
    }

    /// Pushes a tag; layers made here are compressed first, once.
    pub async fn push(&self, reference: &str, auth: Option<RegistryAuth>, progress: ProgressSender) -> Result<()> {
        self.push_images(reference, &[], auth, progress).await
    }

    /// [`ImageStore::push`]; `images`, one for each platform, become a list that the tag names in the registry.
    pub async fn push_images(
        &self,
        reference: &str,
        images: &[String],
        auth: Option<RegistryAuth>,
        progress: ProgressSender,
    ) -> Result<()> {
        let reference = Reference::parse(reference)?.with_default_tag();
        let what = (&reference, images);
        registry::push(&self.store, &self.registries(), what, auth.as_ref(), &progress, now()).await
    }

    /// The `config.json` of a plugin in a registry.
    pub(crate) async fn plugin_config(&self, reference: &Reference, auth: Option<&RegistryAuth>) -> Result<Vec<u8>> {
        registry::plugin::config(&self.registries(), reference, auth).await
    }

    pub(crate) async fn pull_plugin(
        &self,
        reference: &Reference,
        auth: Option<&RegistryAuth>,
        progress: &ProgressSender,
    ) -> Result<PulledPlugin> {
        registry::plugin::pull(&self.store, &self.registries(), reference, auth, progress, now()).await
    }

    /// `plugin` is the image it runs from, and its `config.json`.
    pub(crate) async fn push_plugin(
        &self,
        reference: &Reference,
        plugin: (&str, Vec<u8>),
        auth: Option<&RegistryAuth>,
        progress: &ProgressSender,
    ) -> Result<()> {
        registry::push_plugin(&self.store, &self.registries(), reference, plugin, auth, progress).await
    }

    /// Whether a registry (`host[:port]` or URL) takes the credentials.
    ///
    /// # Errors
    /// `Unauthenticated` when it does not; others when it cannot be asked.
    pub async fn login(&self, server: &str, auth: &RegistryAuth) -> Result<()> {
        registry::login(&self.registries(), server, auth).await
    }

    /// Digest and platforms (os, architecture) of a remote reference, without pulling.
    pub async fn remote_digest(&self, reference: &str, auth: Option<RegistryAuth>) -> Result<RemoteDescriptor> {
        let reference = Reference::parse(reference)?.with_default_tag();
        registry::remote_digest(&self.registries(), &reference, auth.as_ref()).await
    }

    /// All tags that a registry has of a repository.
    pub async fn remote_tags(&self, repository: &str, auth: Option<RegistryAuth>) -> Result<Vec<String>> {
        registry::remote_tags(&self.registries(), &Reference::parse(repository)?, auth.as_ref()).await
    }

    /// `docker import`: a root filesystem tar becomes a one-layer image. Returns its id.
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
        let name = reference.map(create::tag_name).transpose()?;
        let store = Arc::clone(&self.store);
        let reader = SyncIoBridge::new(tar);
        let message = message.to_owned();
        for_client(move || create::import(&store, reader, name, message, (&config, &platform), created, now())).await
    }

    /// `docker load`: a docker archive or an OCI layout. Reports Docker's `Loaded image: x`
    /// lines itself; gives the names, or ids of images without one.
    pub async fn load(
        &self,
        tar: impl AsyncRead + Send + Unpin + 'static,
        progress: ProgressSender,
    ) -> Result<Vec<String>> {
        let store = Arc::clone(&self.store);
        let reader = SyncIoBridge::new(tar);
        for_client(move || load::load(&store, reader, &progress, now())).await
    }

    /// `docker save`: an archive that is both a docker archive and an OCI layout.
    /// A failure on the way is an error of the reading.
    pub async fn save(&self, names: &[String]) -> Result<Box<dyn AsyncRead + Send + Unpin>> {
        let plan = save::plan(&self.store, names)?;
        Ok(save::stream(Arc::clone(&self.store), plan))
    }

    /// [`ImageStore::save`] of one image under other names than it has here. Several images are one for as many
    /// platforms.
    pub async fn save_as(&self, images: &[String], names: &[String]) -> Result<Box<dyn AsyncRead + Send + Unpin>> {
        let names = names.iter().map(|name| create::tag_name(name)).collect::<Result<_>>()?;
        let plan = save::plan(&self.store, images)?;
        let plan = if images.len() > 1 { plan.listed(names)? } else { plan.named(names) };
        Ok(save::stream(Arc::clone(&self.store), plan))
    }

    /// Gives an image one more name, taking the name from another image if need be. Blocking, shortly.
    pub fn tag(&self, name: &str, target: &str) -> Result<()> {
        let target = create::tag_name(target)?;
        self.store.change(|index| {
            let id = index.find_any(name)?.id.clone();
            index.set_reference(target, &id, now());
            Ok(())
        })
    }

    /// `in_use` answers which containers (id, running) use an image id. Blocking: removes files.
    pub fn remove(
        &self,
        name: &str,
        force: bool,
        in_use: &dyn Fn(&str) -> Vec<(String, bool)>,
    ) -> Result<Vec<Removed>> {
        remove::remove(&self.store, name, force, in_use)
    }

    /// [`ImageStore::remove`] that leaves the untagged images below.
    pub(crate) fn remove_alone(&self, name: &str, force: bool, in_use: InUse<'_>) -> Result<Vec<Removed>> {
        remove::remove_alone(&self.store, name, force, in_use)
    }

    /// Removes all of these that nothing stands against.
    pub(crate) fn prune(&self, names: &[String], in_use: InUse<'_>) -> Result<Vec<Removed>> {
        remove::prune(&self.store, names, in_use)
    }

    /// Stores a directory's content (an overlay upper directory, whiteouts included) as a layer.
    pub async fn commit_dir(&self, parent_image: Option<&str>, upper: &Path) -> Result<NewLayer> {
        self.commit_without(parent_image, upper, BTreeSet::new()).await
    }

    /// [`ImageStore::commit_dir`] that leaves out some paths, relative to `upper`.
    pub(crate) async fn commit_without(
        &self,
        parent_image: Option<&str>,
        upper: &Path,
        without: BTreeSet<PathBuf>,
    ) -> Result<NewLayer> {
        let store = Arc::clone(&self.store);
        let parent = match parent_image {
            Some(name) => store.index().find(name)?.chain.last().cloned(),
            None => None,
        };
        let upper = upper.to_owned();
        blocking(move || {
            let (layer, _pin) = store.add_directory(&upper, without, parent.as_ref())?;
            // Until `commit_image`, which lets go of it, or the next start.
            store.hold(&layer.chain_id);
            Ok(NewLayer { diff_id: layer.diff_id.to_string(), size: layer.size })
        })
        .await
    }

    /// A layer of another image for [`ImageStore::commit_image`], on top of the same layers.
    pub(crate) fn reuse_layer(&self, parent_image: Option<&str>, diff_id: &str) -> Result<NewLayer> {
        create::reuse_layer(&self.store, parent_image, diff_id)
    }

    /// Makes an image of a parent and a change. Returns its id (`sha256:...`).
    pub async fn commit_image(&self, image: NewImage) -> Result<String> {
        let store = Arc::clone(&self.store);
        blocking(move || create::commit(&store, &image)).await
    }

    /// Makes images of changes to the config alone, each on top of the one before and the
    /// first on its own parent. All or none. Returns their ids in order.
    pub async fn commit_chain(&self, images: Vec<NewImage>) -> Result<Vec<String>> {
        let store = Arc::clone(&self.store);
        blocking(move || create::commit_chain(&store, &images)).await
    }
}

/// Runs work on what a client sends.
async fn for_client<T: Send + 'static>(work: impl FnOnce() -> ImageResult<T> + Send + 'static) -> Result<T> {
    match own_thread::start("image", work)?.await {
        Ok(outcome) => outcome.map_err(Error::from),
        Err(_) => Err(Error::internal("the image store's work was stopped")),
    }
}

/// Runs file work where it may block.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> ImageResult<T> + Send + 'static) -> Result<T> {
    match tokio::task::spawn_blocking(work).await {
        Ok(outcome) => outcome.map_err(Error::from),
        Err(e) => Err(Error::internal(format!("the image store's work was stopped: {e}"))),
    }
}

/// A registry's description of a reference.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemoteDescriptor {
    pub media_type: String,
    pub digest: String,
    pub size: u64,
    /// (architecture, os)
    pub platforms: Vec<(String, String)>,
}

#[cfg(fuzzing)]
pub(crate) fn fuzz_documents(bytes: &[u8]) {
    if let Ok(manifest::Document::List(list)) = manifest::parse(bytes) {
        let _ = manifest::Platform::parse("linux/arm64/v8").map(|wanted| list.choose(&wanted).is_some());
    }
    let _ = config::ImageConfig::parse(bytes);
    let _ = index::IndexFile::parse(bytes);
    if let Ok(text) = std::str::from_utf8(bytes) {
        let _ = Reference::parse(text);
        let _ = digest::Digest::parse(text);
        let _ = manifest::Platform::parse(text);
    }
}

#[cfg(fuzzing)]
#[expect(clippy::expect_used, reason = "a fuzzer ends at what it does not expect")]
pub(crate) fn fuzz_layer(bytes: &[u8]) {
    let place = tempfile::tempdir_in("/dev/shm").expect("a folder of memory");
    let root = place.path().join("root");
    std::fs::create_dir(&root).expect("an empty folder");
    if let Ok((compression, stream)) = compress::detect(bytes)
        && let Ok(content) = compress::decoder(compression, stream)
    {
        // What compresses well would fill memory with nothing.
        let _ = unpack::unpack(std::io::Read::take(content, 1 << 20), &root);
    }
    let beside = std::fs::read_dir(place.path()).expect("the folder is there").count();
    assert_eq!(beside, 1, "a layer left its folder");
}
