//! Transfers images between nodes.
//!
//! The sender starts with the image's config and the manifests it was pulled with. The receiver then requests each
//! missing layer by index and gets it compressed. The receiver verifies everything: the config against the image ID,
//! each layer against the config, and the manifests as a path from a registry digest to that ID.
//!
//! A node that is pulling an image can also fetch layers that another node has as part of a different image. In that
//! case the receiver sends the config and manifests first, to prove that the layers belong to an image it may have.

use super::config::ImageConfig;
use super::digest::{Digest, chain_ids};
use super::error::{ImageError, ImageResult};
use super::index::{Image, Index, LayerRecord, stored_form};
use super::layer::Keep;
use super::manifest::{self, Document, Platform};
use super::store::{JSON_BYTES_MAX, Store};
use super::{ImageStore, PLUGIN_COMMENT, compress, for_client, frames, save};
use crate::patient::Patient;
use async_trait::async_trait;
use skep_model::image::Reference;
use skep_model::inventory::{HeldImage, LayerKey};
use skep_model::{Result, Timestamp};
use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

/// The zstd level for transfers: faster than most networks between nodes, and it halves a typical layer.
const ZSTD_LEVEL: i32 = 1;
const BUFFER_BYTES: usize = 256 * 1024;
/// Maximum number of manifests per image. A pull uses one list and one manifest for each of a few names.
const MANIFESTS_MAX: usize = 16;
/// The receiver's idle timeout. A sender only reads its own disk, so it has no reason to pause longer.
const SENDER_SILENCE_MAX: Duration = Duration::from_secs(15);

/// A connection to another node.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// An image that another node offers.
#[derive(Debug, Clone)]
pub struct Offered {
    pub id: String,
    /// The name under which the image is requested. A digest in it must be proven unless the sender `is_trusted`.
    pub name: String,
    pub is_trusted: bool,
}

/// The content that another node is allowed to fetch from this store.
#[derive(Debug, Clone, Copy)]
pub enum Granted<'a> {
    /// A whole image, given by its ID.
    Image(&'a str),
    /// The layers of the image with this registry digest.
    LayersOf(&'a str),
}

/// The config, manifests and diff IDs of an image being pulled.
#[derive(Debug, Clone)]
pub struct Described {
    pub(super) config: Vec<u8>,
    pub(super) manifests: Vec<Vec<u8>>,
    pub(super) diff_ids: Vec<Digest>,
}

/// A source of layers that is closer than the registry, such as another node.
#[async_trait]
pub trait LayerSource: Send + Sync {
    /// Fetches as many layers as it can through [`ImageStore::receive_layers`]. The pull downloads the rest.
    async fn bring(&self, image: &Described);
}

impl ImageStore {
    /// Lists all layers, including those of pulls in progress.
    pub fn layer_keys(&self) -> Vec<LayerKey> {
        self.store.index().chain_ids().map(key).collect()
    }

    /// Lists the layers of an image that are not in the store, bottom first.
    pub fn missing_layers(&self, image: &Described) -> Vec<LayerKey> {
        let index = self.store.index();
        chain_ids(&image.diff_ids).iter().filter(|chain_id| index.layer(chain_id).is_none()).map(key).collect()
    }

    /// Lists the complete images in the store, in the form reported to the swarm's leader.
    pub fn inventory(&self) -> Vec<HeldImage> {
        let index = self.store.index();
        held(&index, index.images())
    }

    /// Returns when an image was last pulled, loaded, imported or committed here. A copy from another node yields
    /// `Timestamp::NEVER`.
    pub fn added_at(&self, id: &str) -> Timestamp {
        self.store.index().find_any(id).map_or(Timestamp::NEVER, |image| image.record.added_at)
    }

    /// Returns the [inventory](Self::inventory) entry of the image named `name`, if any.
    pub fn inventory_of(&self, name: &str) -> Vec<HeldImage> {
        let index = self.store.index();
        held(&index, index.find_reference(name).into_iter())
    }

    /// Serves the granted image or layers, and nothing else, until the receiver closes the stream.
    pub async fn send(&self, granted: Granted<'_>, stream: Box<dyn Duplex>) -> Result<()> {
        let (Granted::Image(digest) | Granted::LayersOf(digest)) = granted;
        let (store, digest) = (Arc::clone(&self.store), Digest::parse(digest)?);
        let is_whole = matches!(granted, Granted::Image(_));
        let pinned = is_whole.then(|| save::plan(&store, &[digest.to_string()])).transpose()?;
        let mut stream = Patient::new(stream);
        let _cancel = stream.cancel.clone().drop_guard();
        for_client(move || match pinned {
            Some(_pinned) => send(&store, &digest, &mut stream),
            None => send_layers_of(&store, &digest, &mut stream),
        })
        .await
    }

    /// Receives an image from [`ImageStore::send`]. If the transfer fails, complete layers are kept for the next sender
    /// until [`ImageStore::collect`] runs.
    pub async fn receive(&self, offered: Offered, stream: Box<dyn Duplex>) -> Result<()> {
        let (store, mut stream) = (Arc::clone(&self.store), Patient::new(stream));
        stream.silence_max = SENDER_SILENCE_MAX;
        let _cancel = stream.cancel.clone().drop_guard();
        for_client(move || receive(&store, &offered, stream)).await
    }

    /// Receives the layers of an image up to `top` from [`ImageStore::send`].
    pub async fn receive_layers(&self, image: &Described, top: LayerKey, stream: Box<dyn Duplex>) -> Result<()> {
        let (store, image, mut stream) = (Arc::clone(&self.store), image.clone(), Patient::new(stream));
        stream.silence_max = SENDER_SILENCE_MAX;
        let _cancel = stream.cancel.clone().drop_guard();
        for_client(move || receive_layers(&store, &image, top, stream)).await
    }

    /// Removes the layers that no image uses.
    pub async fn collect(&self) -> Result<()> {
        let store = Arc::clone(&self.store);
        for_client(move || store.collect().map(drop)).await
    }
}

fn held<'a>(index: &Index, images: impl Iterator<Item = &'a Arc<Image>>) -> Vec<HeldImage> {
    let images = images.filter(|image| image.config.comment != PLUGIN_COMMENT);
    let held = images.filter(|image| index.whole_image(&image.id).is_some()).map(|image| {
        let config = &image.config;
        let content = serde_json::to_vec(&(&config.architecture, &config.rootfs.diff_ids, &config.config));
        HeldImage {
            id: image.id.to_string(),
            content: content.map_or_else(|_| image.id.clone(), |content| Digest::of(&content)).to_string(),
            names: image.names.iter().map(Reference::familiar).collect(),
            named_at: image.record.last_tag_time,
            tagged_at: image.record.tagged_at.clone(),
            volumes: Some(config.config.to_model().volumes),
            size: image.chain.iter().filter_map(|id| index.layer(id)).map(|layer| layer.size).sum(),
        }
    });
    held.collect()
}

fn broken(error: io::Error) -> ImageError {
    ImageError::Io { what: "the transfer broke off", source: error }
}

fn key(chain_id: &Digest) -> LayerKey {
    LayerKey::from_str_radix(&chain_id.hex()[..16], 16).expect("a digest is hexadecimal")
}

fn write_description(stream: &mut impl Write, config: &[u8], manifests: &[Vec<u8>]) -> ImageResult<()> {
    let mut documents = [config].into_iter().chain(manifests.iter().take(MANIFESTS_MAX).map(Vec::as_slice));
    let written = documents.try_for_each(|document| frames::write(stream, document));
    written.and_then(|()| frames::write(stream, &[])).and_then(|()| stream.flush()).map_err(broken)
}

/// Reads a config and the manifests that resolve to it. Other manifests are dropped.
fn read_description(stream: &mut impl Read) -> ImageResult<(Vec<u8>, Vec<Vec<u8>>)> {
    let config = frames::read(stream, JSON_BYTES_MAX).map_err(broken)?;
    let documents = std::iter::repeat_with(|| frames::read(stream, JSON_BYTES_MAX).map_err(broken));
    let documents = documents.take(MANIFESTS_MAX + 1).take_while(|read| !read.as_ref().is_ok_and(Vec::is_empty));
    let (all, id): (Vec<Vec<u8>>, _) = (documents.collect::<ImageResult<_>>()?, Digest::of(&config));
    Ok((config, all.iter().filter(|body| leads_to(&all, &Digest::of(body), &id)).cloned().collect()))
}

/// Checks that `digest` matches one of the manifests returned by [`read_description`].
fn prove(digest: &Digest, config: &[u8], manifests: &[Vec<u8>]) -> ImageResult<()> {
    if manifests.iter().any(|body| Digest::of(body) == *digest) {
        return Ok(());
    }
    Err(ImageError::Config(format!("the node has no manifest that leads from {digest} to {}", Digest::of(config))))
}

fn send(store: &Store, id: &Digest, stream: &mut (impl Read + Write)) -> ImageResult<()> {
    let index = store.index();
    let image = index.find(&id.to_string())?;
    let manifests = image.record.manifests.iter().filter_map(|digest| store.read_json_blob(digest).ok());
    write_description(stream, &store.read_json_blob(id)?, &manifests.collect::<Vec<_>>())?;
    serve_layers(store, &image.chain, stream)
}

fn send_layers_of(store: &Arc<Store>, digest: &Digest, stream: &mut (impl Read + Write)) -> ImageResult<()> {
    let (config, manifests) = read_description(stream)?;
    prove(digest, &config, &manifests)?;
    let chain = chain_ids(&ImageConfig::parse(&config)?.rootfs.diff_ids);
    let _pins: Vec<_> = chain.iter().map(|chain_id| store.pin(chain_id)).collect();
    serve_layers(store, &chain, stream)
}

fn serve_layers(store: &Store, chain: &[Digest], stream: &mut (impl Read + Write)) -> ImageResult<()> {
    let index = store.index();
    // The receiver closes the stream when it has all layers.
    while let Ok(number) = frames::read_number(stream) {
        let layer = chain.get(number as usize).and_then(|chain_id| index.layer(chain_id));
        let layer = layer.ok_or_else(|| ImageError::Config(format!("there is no layer {number}")))?;
        let mut out = BufWriter::with_capacity(BUFFER_BYTES, frames::Writer(&mut *stream));
        write_layer(store, layer, &mut out)?;
        out.flush().map_err(broken)?;
        drop(out);
        frames::write(stream, &[]).and_then(|()| stream.flush()).map_err(broken)?;
    }
    Ok(())
}

fn write_layer(store: &Store, layer: &LayerRecord, out: &mut impl Write) -> ImageResult<()> {
    if let Some(blob) = &layer.blob {
        let path = store.blob_path(&blob.digest);
        let mut file = File::open(&path).map_err(ImageError::file("opening", &path))?;
        return io::copy(&mut file, out).map(drop).map_err(broken);
    }
    let mut encoder = zstd::stream::write::Encoder::new(out, ZSTD_LEVEL).map_err(broken)?;
    store.write_unchecked_tar(layer, BufWriter::with_capacity(BUFFER_BYTES, &mut encoder))?.flush().map_err(broken)?;
    encoder.finish().map(drop).map_err(broken)
}

fn receive(store: &Arc<Store>, offered: &Offered, mut stream: impl Read + Write) -> ImageResult<()> {
    let (id, name) = (Digest::parse(&offered.id)?, Reference::parse(&offered.name)?.with_default_tag());
    let (config, manifests) = read_description(&mut stream)?;
    if Digest::of(&config) != id {
        return Err(ImageError::DigestMismatch { expected: id.to_string(), actual: Digest::of(&config).to_string() });
    }
    if let Some(digest) = name.digest.as_deref().filter(|_| !offered.is_trusted) {
        prove(&Digest::parse(digest)?, &config, &manifests)?;
    }
    let diff_ids = ImageConfig::parse(&config)?.rootfs.diff_ids;
    let _pins: Vec<_> = chain_ids(&diff_ids).iter().map(|chain_id| store.pin(chain_id)).collect();
    take_layers(store, &diff_ids, &mut stream)?;
    store.add_image(&config, None, Vec::new(), Timestamp::NEVER)?;
    store.keep_manifests(&id, &manifests, |index| name_copy(index, &id, name))
}

/// Receives an image's missing layers up to `top`. The calling pull has already pinned them.
fn receive_layers(
    store: &Arc<Store>,
    image: &Described,
    top: LayerKey,
    mut stream: impl Read + Write,
) -> ImageResult<()> {
    write_description(&mut stream, &image.config, &image.manifests)?;
    let end = chain_ids(&image.diff_ids).iter().position(|chain_id| key(chain_id) == top);
    let end = end.ok_or_else(|| ImageError::Config("the sender's layer is none of this image".into()))?;
    take_layers(store, &image.diff_ids[..=end], &mut stream)
}

/// Requests and stores each of these layers that is missing.
fn take_layers(store: &Arc<Store>, diff_ids: &[Digest], stream: &mut (impl Read + Write)) -> ImageResult<()> {
    let chain = chain_ids(diff_ids);
    for (number, (chain_id, diff_id)) in chain.iter().zip(diff_ids).enumerate() {
        if store.index().layer(chain_id).is_some() {
            continue;
        }
        let asked = stream.write_all(&(number as u32).to_be_bytes());
        asked.and_then(|()| stream.flush()).map_err(broken)?;
        let mut layer = frames::Reader::new(&mut *stream);
        let (compression, compressed) = compress::detect(&mut layer)?;
        let below = number.checked_sub(1).map(|below| &chain[below]);
        store.add_tar(compress::decoder(compression, compressed)?, below, Some(diff_id), Keep::Split)?;
        io::copy(&mut layer, &mut io::sink()).map_err(broken)?;
    }
    Ok(())
}

/// Whether the manifest or list `top` resolves to the image `id` on the host's platform.
fn leads_to(manifests: &[Vec<u8>], top: &Digest, id: &Digest) -> bool {
    let find = |digest: &Digest| {
        manifests.iter().find(|body| Digest::of(body) == *digest).and_then(|body| manifest::parse(body).ok())
    };
    let document = match find(top) {
        Some(Document::List(list)) => Platform::parse("").ok().and_then(|here| find(&list.choose(&here)?.digest)),
        other => other,
    };
    matches!(document, Some(Document::Image(manifest)) if manifest.config.digest == *id)
}

/// Names an image copied from another node. It never takes a tag from an image built, loaded or pulled here, and gets
/// no tag time, which is how the swarm distinguishes copies from builds.
fn name_copy(index: &mut Index, id: &Digest, name: Reference) {
    let name = stored_form(name);
    let holder = index.reference(&name).and_then(|holder| index.image(holder));
    if name.digest.is_some() || !holder.is_some_and(|holder| holder.record.last_tag_time.is_set()) {
        let named_at = index.image(id).map_or(Timestamp::NEVER, |image| image.record.last_tag_time);
        index.set_reference(name, id, named_at);
    }
}

#[cfg(test)]
#[path = "peer_tests.rs"]
mod tests;
