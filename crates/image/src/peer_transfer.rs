//! Transfers images between nodes.
//!
//! The sender starts with the image's config and the manifests it was pulled with. The receiver then requests each
//! missing layer by index and gets it compressed. The receiver verifies that the config matches the image ID, that each
//! layer matches the config, and that the manifests link a registry digest to that ID.
//!
//! A node that is pulling an image can also fetch layers that another node has as part of a different image. In that
//! case the receiver sends the config and manifests first, to prove that the layers belong to an image that it is
//! allowed to fetch.

use super::config::ImageConfig;
use super::error::{ImageError, ImageResult};
use super::index::{ImageIndex, LayerRecord, StoredImage, normalize_reference};
use super::layer::OriginalTarStorageMode;
use super::manifest::{self, ManifestOrList, Platform};
use super::store::ContentStore;
use super::{ImageStore, PLUGIN_COMMENT, decompress, run_on_dedicated_thread, save};
use async_trait::async_trait;
use skep_framing::blocking as frames;
use skep_fs::timeout_stream::BlockingTimeoutStream;
use skep_model::image::{ImageReference, host_architecture};
use skep_model::node_images_and_volumes::{ChainIdPrefix, ImageOnNode};
use skep_model::{Result, Timestamp};
use skep_registry::{Digest, JSON_BYTES_MAX, chain_ids};
use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

/// The zstd level for layers sent between nodes. It compresses faster than most networks can transmit, and still halves
/// a typical layer.
const ZSTD_LEVEL: i32 = 1;
const BUFFER_BYTES: usize = 256 * 1024;
/// Maximum number of manifests sent with one image. This is ample, because each reference by which the image was pulled
/// adds at most two: a manifest list and a manifest.
const MANIFESTS_MAX: usize = 16;
/// How long a node that receives an image waits for more data. The timeout is short because the sending node only has
/// to read its own disk.
const SENDER_IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// A connection to another node.
pub trait PeerConnection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> PeerConnection for T {}

/// An image that another node offers.
#[derive(Debug, Clone)]
pub struct ImageOfferedByPeer {
    pub id: String,
    /// The image reference that this node asked for. If it contains a digest and `is_trusted` is not set, the manifests
    /// from the sending node must prove that the digest refers to the received image.
    pub name: String,
    pub is_trusted: bool,
}

/// The content that another node is allowed to fetch from this store.
#[derive(Debug, Clone, Copy)]
pub enum ContentAllowedForPeer<'a> {
    /// A whole image, given by its ID.
    Image(&'a str),
    /// The layers of the image with this registry digest.
    LayersOf(&'a str),
}

/// The config, manifests and diff IDs of an image being pulled.
#[derive(Debug, Clone)]
pub struct ImageConfigAndManifests {
    pub(super) config: Vec<u8>,
    pub(super) manifests: Vec<Vec<u8>>,
    pub(super) diff_ids: Vec<Digest>,
}

/// A source of layers that is closer than the registry, such as another node.
#[async_trait]
pub trait PeerLayerSource: Send + Sync {
    /// Fetches as many of the image's layers as this source can provide, and stores them with
    /// [`ImageStore::receive_layers`]. The caller downloads the rest from the registry.
    async fn fetch_layers(&self, image: &ImageConfigAndManifests);
}

impl ImageStore {
    /// Lists the chain IDs of all stored layers, each shortened to a prefix. Layers of pulls in progress are included.
    pub fn list_short_layer_chain_ids(&self) -> Vec<ChainIdPrefix> {
        self.store.index().chain_ids().map(abbreviate_chain_id).collect()
    }

    /// Lists the layers of an image that are not in the store, bottom first.
    pub fn missing_layers(&self, image: &ImageConfigAndManifests) -> Vec<ChainIdPrefix> {
        let index = self.store.index();
        chain_ids(&image.diff_ids)
            .iter()
            .filter(|chain_id| index.layer(chain_id).is_none())
            .map(abbreviate_chain_id)
            .collect()
    }

    /// Lists the complete images in the store, in the form reported to the swarm's leader.
    pub fn image_inventory(&self) -> Vec<ImageOnNode> {
        let index = self.store.index();
        describe_images_for_leader(&index, index.images())
    }

    /// Returns when an image was last pulled, loaded, imported or committed on this node. Returns `Timestamp::NEVER`
    /// for an image that was only copied from another node.
    pub fn image_added_time(&self, id: &str) -> Timestamp {
        self.store.index().find_image_including_damaged(id).map_or(Timestamp::NEVER, |image| image.record.added_at)
    }

    /// Describes the image `name` in the form reported to the swarm's leader, like [`Self::image_inventory`]. The
    /// result is empty if there is no such image.
    pub fn inventory_entries_for_image(&self, name: &str) -> Vec<ImageOnNode> {
        let index = self.store.index();
        describe_images_for_leader(&index, index.find_by_reference(name).into_iter())
    }

    /// Serves another node's requests on `stream` until that node closes it. Only the image or layers that `granted`
    /// names are served.
    pub async fn send_to_peer(
        &self,
        granted: ContentAllowedForPeer<'_>,
        stream: Box<dyn PeerConnection>,
    ) -> Result<()> {
        let (ContentAllowedForPeer::Image(digest) | ContentAllowedForPeer::LayersOf(digest)) = granted;
        let store = Arc::clone(&self.store);
        let digest = Digest::parse(digest)?;
        let is_whole = matches!(granted, ContentAllowedForPeer::Image(_));
        let pinned = is_whole.then(|| save::resolve_images_to_save(&store, &[digest.to_string()])).transpose()?;
        let mut stream = BlockingTimeoutStream::new(stream);
        let _cancel = stream.cancel.clone().drop_guard();
        run_on_dedicated_thread(move || match pinned {
            Some(_pinned) => send_image(&store, &digest, &mut stream),
            None => send_layers_of_image(&store, &digest, &mut stream),
        })
        .await
    }

    /// Receives an image from another node, which runs [`ImageStore::send_to_peer`]. If the transfer fails, the fully
    /// received layers are kept until [`ImageStore::remove_unused_layers`] runs, so that a retry with a different
    /// sender can skip them.
    pub async fn receive_from_peer(&self, offered: ImageOfferedByPeer, stream: Box<dyn PeerConnection>) -> Result<()> {
        let store = Arc::clone(&self.store);
        let mut stream = BlockingTimeoutStream::new(stream);
        stream.idle_timeout = SENDER_IDLE_TIMEOUT;
        let _cancel = stream.cancel.clone().drop_guard();
        run_on_dedicated_thread(move || receive_image(&store, &offered, stream)).await
    }

    /// Receives an image's layers, from the bottom layer up to the layer `top`, from another node that runs
    /// [`ImageStore::send_to_peer`].
    pub async fn receive_layers(
        &self,
        image: &ImageConfigAndManifests,
        top: ChainIdPrefix,
        stream: Box<dyn PeerConnection>,
    ) -> Result<()> {
        let store = Arc::clone(&self.store);
        let image = image.clone();
        let mut stream = BlockingTimeoutStream::new(stream);
        stream.idle_timeout = SENDER_IDLE_TIMEOUT;
        let _cancel = stream.cancel.clone().drop_guard();
        run_on_dedicated_thread(move || receive_layers(&store, &image, top, stream)).await
    }

    /// Removes the layers that no image uses.
    pub async fn remove_unused_layers(&self) -> Result<()> {
        let store = Arc::clone(&self.store);
        run_on_dedicated_thread(move || store.collect_garbage().map(drop)).await
    }
}

fn describe_images_for_leader<'a>(
    index: &ImageIndex,
    images: impl Iterator<Item = &'a Arc<StoredImage>>,
) -> Vec<ImageOnNode> {
    let images = images.filter(|image| image.config.comment != PLUGIN_COMMENT);
    let describe_images_for_leader = images.filter(|image| index.image_if_complete(&image.id).is_some()).map(|image| {
        let config = &image.config;
        let content = serde_json::to_vec(&(&config.architecture, &config.rootfs.diff_ids, &config.config));
        let is_native = config.architecture == host_architecture();
        ImageOnNode {
            id: image.id.to_string(),
            content: content.map_or_else(|_| image.id.clone(), |content| Digest::compute(&content)).to_string(),
            names: image.names.iter().map(ImageReference::to_familiar_string).collect(),
            named_at: image.record.last_tag_time,
            tagged_at: image.record.tagged_at.clone(),
            volumes: Some(config.config.to_container_config().volumes),
            native_architecture: if is_native { config.architecture.clone() } else { String::new() },
            size: image.chain.iter().filter_map(|id| index.layer(id)).map(|layer| layer.size).sum(),
        }
    });
    describe_images_for_leader.collect()
}

fn transfer_error(error: io::Error) -> ImageError {
    ImageError::Io { what: "the transfer was interrupted", source: error }
}

fn abbreviate_chain_id(chain_id: &Digest) -> ChainIdPrefix {
    ChainIdPrefix::from_str_radix(&chain_id.hex()[..16], 16).expect("a digest is hexadecimal")
}

fn write_config_and_manifests(stream: &mut impl Write, config: &[u8], manifests: &[Vec<u8>]) -> ImageResult<()> {
    let mut documents = [config].into_iter().chain(manifests.iter().take(MANIFESTS_MAX).map(Vec::as_slice));
    let written = documents.try_for_each(|document| frames::write_frame(stream, document));
    written.and_then(|()| frames::write_frame(stream, &[])).and_then(|()| stream.flush()).map_err(transfer_error)
}

/// Reads an image's config and manifests from another node. A manifest is dropped unless it refers to that config,
/// directly or through another manifest.
fn read_config_and_manifests(stream: &mut impl Read) -> ImageResult<(Vec<u8>, Vec<Vec<u8>>)> {
    let config = frames::read_frame(stream, JSON_BYTES_MAX).map_err(transfer_error)?;
    let documents = std::iter::repeat_with(|| frames::read_frame(stream, JSON_BYTES_MAX).map_err(transfer_error));
    let documents = documents.take(MANIFESTS_MAX + 1).take_while(|read| !read.as_ref().is_ok_and(Vec::is_empty));
    let (all, id): (Vec<Vec<u8>>, _) = (documents.collect::<ImageResult<_>>()?, Digest::compute(&config));
    Ok((
        config,
        all.iter().filter(|body| manifest_resolves_to_image(&all, &Digest::compute(body), &id)).cloned().collect(),
    ))
}

/// Checks that the registry digest `digest` belongs to the image with this `config`, by finding it among the digests of
/// `manifests`. This is sound only if `manifests` comes from [`read_config_and_manifests`], which drops the manifests
/// of other images.
fn verify_manifest_digest(digest: &Digest, config: &[u8], manifests: &[Vec<u8>]) -> ImageResult<()> {
    if manifests.iter().any(|body| Digest::compute(body) == *digest) {
        return Ok(());
    }
    Err(ImageError::Config(format!("the node has no manifest that leads from {digest} to {}", Digest::compute(config))))
}

fn send_image(store: &ContentStore, id: &Digest, stream: &mut (impl Read + Write)) -> ImageResult<()> {
    let index = store.index();
    let image = index.find(&id.to_string())?;
    let manifests = image.record.manifests.iter().filter_map(|digest| store.read_json_blob(digest).ok());
    write_config_and_manifests(stream, &store.read_json_blob(id)?, &manifests.collect::<Vec<_>>())?;
    serve_layers(store, &image.chain, stream)
}

fn send_layers_of_image(
    store: &Arc<ContentStore>,
    digest: &Digest,
    stream: &mut (impl Read + Write),
) -> ImageResult<()> {
    let (config, manifests) = read_config_and_manifests(stream)?;
    verify_manifest_digest(digest, &config, &manifests)?;
    let chain = chain_ids(&ImageConfig::parse(&config)?.rootfs.diff_ids);
    let _pins: Vec<_> = chain.iter().map(|chain_id| store.protect_from_gc(chain_id)).collect();
    serve_layers(store, &chain, stream)
}

fn serve_layers(store: &ContentStore, chain: &[Digest], stream: &mut (impl Read + Write)) -> ImageResult<()> {
    let index = store.index();
    // The receiver closes the stream when it has all layers.
    while let Ok(number) = frames::read_u32(stream) {
        let layer = chain.get(number as usize).and_then(|chain_id| index.layer(chain_id));
        let layer = layer.ok_or_else(|| ImageError::Config(format!("there is no layer {number}")))?;
        let mut out = BufWriter::with_capacity(BUFFER_BYTES, frames::LengthPrefixedWriter(&mut *stream));
        write_layer(store, layer, &mut out)?;
        out.flush().map_err(transfer_error)?;
        drop(out);
        frames::write_frame(stream, &[]).and_then(|()| stream.flush()).map_err(transfer_error)?;
    }
    Ok(())
}

fn write_layer(store: &ContentStore, layer: &LayerRecord, out: &mut impl Write) -> ImageResult<()> {
    if let Some(blob) = &layer.blob {
        let path = store.blob_path(&blob.digest);
        let mut file = File::open(&path).map_err(ImageError::wrap_file_error("opening", &path))?;
        return io::copy(&mut file, out).map(drop).map_err(transfer_error);
    }
    let mut encoder = zstd::stream::write::Encoder::new(out, ZSTD_LEVEL).map_err(transfer_error)?;
    store
        .write_layer_tar_unverified(layer, BufWriter::with_capacity(BUFFER_BYTES, &mut encoder))?
        .flush()
        .map_err(transfer_error)?;
    encoder.finish().map(drop).map_err(transfer_error)
}

fn receive_image(
    store: &Arc<ContentStore>,
    offered: &ImageOfferedByPeer,
    mut stream: impl Read + Write,
) -> ImageResult<()> {
    let id = Digest::parse(&offered.id)?;
    let name = ImageReference::parse(&offered.name)?.with_default_tag();
    let (config, manifests) = read_config_and_manifests(&mut stream)?;
    if Digest::compute(&config) != id {
        return Err(ImageError::DigestMismatch {
            expected: id.to_string(),
            actual: Digest::compute(&config).to_string(),
        });
    }
    if let Some(digest) = name.digest.as_deref().filter(|_| !offered.is_trusted) {
        verify_manifest_digest(&Digest::parse(digest)?, &config, &manifests)?;
    }
    let diff_ids = ImageConfig::parse(&config)?.rootfs.diff_ids;
    let _pins: Vec<_> = chain_ids(&diff_ids).iter().map(|chain_id| store.protect_from_gc(chain_id)).collect();
    fetch_missing_layers(store, &diff_ids, &mut stream)?;
    store.add_image(&config, None, Vec::new(), Timestamp::NEVER)?;
    store.store_manifests(&id, &manifests, |index| tag_image_received_from_peer(index, &id, name))
}

/// Receives an image's missing layers from another node, from the bottom layer up to the layer `top`. They are not
/// protected from garbage collection here, because the pull that calls this already does so.
fn receive_layers(
    store: &Arc<ContentStore>,
    image: &ImageConfigAndManifests,
    top: ChainIdPrefix,
    mut stream: impl Read + Write,
) -> ImageResult<()> {
    write_config_and_manifests(&mut stream, &image.config, &image.manifests)?;
    let end = chain_ids(&image.diff_ids).iter().position(|chain_id| abbreviate_chain_id(chain_id) == top);
    let end = end.ok_or_else(|| ImageError::Config("the sender's layer does not belong to this image".into()))?;
    fetch_missing_layers(store, &image.diff_ids[..=end], &mut stream)
}

/// Requests each layer in `diff_ids` that the store lacks from the node at the other end of `stream`, and stores it.
fn fetch_missing_layers(
    store: &Arc<ContentStore>,
    diff_ids: &[Digest],
    stream: &mut (impl Read + Write),
) -> ImageResult<()> {
    let chain = chain_ids(diff_ids);
    for (number, (chain_id, diff_id)) in chain.iter().zip(diff_ids).enumerate() {
        if store.index().layer(chain_id).is_some() {
            continue;
        }
        let asked = stream.write_all(&(number as u32).to_be_bytes());
        asked.and_then(|()| stream.flush()).map_err(transfer_error)?;
        let mut layer = frames::LengthPrefixedReader::new(&mut *stream);
        let (compression, compressed) = decompress::detect_compression(&mut layer)?;
        let below = number.checked_sub(1).map(|below| &chain[below]);
        store.add_layer_from_tar(
            decompress::decompressing_reader(compression, compressed)?,
            below,
            Some(diff_id),
            OriginalTarStorageMode::Split,
        )?;
        io::copy(&mut layer, &mut io::sink()).map_err(transfer_error)?;
    }
    Ok(())
}

/// Whether the manifest or manifest list with the digest `top` resolves to the image `id` for the host's platform. The
/// raw manifests are looked up by digest in `manifests`.
fn manifest_resolves_to_image(manifests: &[Vec<u8>], top: &Digest, id: &Digest) -> bool {
    let find = |digest: &Digest| {
        manifests
            .iter()
            .find(|body| Digest::compute(body) == *digest)
            .and_then(|body| manifest::parse_manifest_or_list(body).ok())
    };
    let mut document = find(top);
    for _ in 0..manifest::NESTING_MAX {
        let Some(ManifestOrList::List(list)) = &document else { break };
        document = Platform::parse("").ok().and_then(|here| find(&list.best_match_for_platform(&here)?.digest));
    }
    matches!(document, Some(ManifestOrList::Image(manifest)) if manifest.config.digest == *id)
}

/// Gives the tag `name` to an image copied from another node, unless an image that was built, loaded or pulled on this
/// node already has that tag.
///
/// No tagging time is recorded. The swarm relies on the absence of this time to tell a copied image from an original.
fn tag_image_received_from_peer(index: &mut ImageIndex, id: &Digest, name: ImageReference) {
    let name = normalize_reference(name);
    let holder = index.image_id_for_reference(&name).and_then(|holder| index.image(holder));
    if name.digest.is_some() || !holder.is_some_and(|holder| holder.record.last_tag_time.is_set()) {
        let named_at = index.image(id).map_or(Timestamp::NEVER, |image| image.record.last_tag_time);
        index.set_reference(name, id, named_at);
    }
}

#[cfg(test)]
#[path = "peer_transfer_tests.rs"]
mod tests;
