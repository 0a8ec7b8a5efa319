//! Sends an image to another node, and receives one.
//!
//! The sender begins with the image's config and the manifests that it was pulled by. The receiver then asks for
//! each layer that it lacks by its number, and gets it compressed. It believes nothing: the config must have the
//! image's id, each layer the digest in the config, and the manifests must lead from a registry's digest to that id.

use super::config::ImageConfig;
use super::digest::{Digest, chain_ids};
use super::error::{ImageError, ImageResult};
use super::index::{Index, LayerRecord, stored_form};
use super::layer::Keep;
use super::manifest::{self, Document, Platform};
use super::store::{JSON_BYTES_MAX, Store};
use super::{ImageStore, PLUGIN_COMMENT, compress, for_client, frames, save};
use crate::patient::Patient;
use skep_model::image::Reference;
use skep_model::inventory::HeldImage;
use skep_model::{Result, Timestamp};
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

/// Faster than most networks between nodes, and halves a usual layer.
const ZSTD_LEVEL: i32 = 1;
const BUFFER_BYTES: usize = 256 * 1024;
/// An image is pulled by a list and a manifest, under a few names.
const MANIFESTS_MAX: usize = 16;
/// A sender reads its own disk, and has no reason to pause for longer.
const SENDER_SILENCE_MAX: Duration = Duration::from_secs(15);

/// An image that another node offers.
#[derive(Debug, Clone)]
pub struct Offered {
    pub id: String,
    /// The name by which it is wanted. A digest in it must be proven, unless the sender `is_trusted`.
    pub name: String,
    pub is_trusted: bool,
}

impl ImageStore {
    /// Lists the images that containers can be made of, as the swarm's leader is told them.
    pub fn inventory(&self) -> Vec<HeldImage> {
        let index = self.store.index();
        let images = index.images().filter(|image| image.config.comment != PLUGIN_COMMENT);
        let held = images.filter(|image| index.whole_image(&image.id).is_some()).map(|image| {
            let config = &image.config;
            let content = serde_json::to_vec(&(&config.architecture, &config.rootfs.diff_ids, &config.config));
            HeldImage {
                id: image.id.to_string(),
                content: content.map_or_else(|_| image.id.clone(), |content| Digest::of(&content)).to_string(),
                names: image.names.iter().map(Reference::familiar).collect(),
                named_at: image.record.last_tag_time,
                size: image.chain.iter().filter_map(|id| index.layer(id)).map(|layer| layer.size).sum(),
            }
        });
        held.collect()
    }

    /// Serves one image, and no other, until the receiver ends the stream.
    pub async fn send(&self, id: &str, stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> Result<()> {
        let (store, id) = (Arc::clone(&self.store), Digest::parse(id)?);
        let pinned = save::plan(&store, &[id.to_string()])?;
        let mut stream = Patient::new(stream);
        let _cancel = stream.cancel.clone().drop_guard();
        for_client(move || {
            let _pinned = pinned;
            send(&store, &id, &mut stream)
        })
        .await
    }

    /// Takes an image from [`ImageStore::send`]. Whole layers of a transfer that fails stay for the next sender,
    /// until [`ImageStore::collect`].
    pub async fn receive(
        &self,
        offered: Offered,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> Result<()> {
        let (store, mut stream) = (Arc::clone(&self.store), Patient::new(stream));
        stream.silence_max = SENDER_SILENCE_MAX;
        let _cancel = stream.cancel.clone().drop_guard();
        for_client(move || receive(&store, &offered, stream)).await
    }

    /// Removes the layers that no image uses.
    pub async fn collect(&self) -> Result<()> {
        let store = Arc::clone(&self.store);
        for_client(move || store.collect().map(drop)).await
    }
}

fn broken(error: io::Error) -> ImageError {
    ImageError::Io { what: "the transfer broke off", source: error }
}

fn send(store: &Store, id: &Digest, stream: &mut (impl Read + Write)) -> ImageResult<()> {
    let index = store.index();
    let image = index.find(&id.to_string())?;
    let manifests = image.record.manifests.iter().filter_map(|digest| store.read_json_blob(digest).ok());
    let documents = [store.read_json_blob(id)?].into_iter().chain(manifests.take(MANIFESTS_MAX)).chain([Vec::new()]);
    documents.into_iter().try_for_each(|document| frames::write(stream, &document)).map_err(broken)?;
    stream.flush().map_err(broken)?;
    // The stream's end is the receiver's way to say that it has all.
    while let Ok(number) = frames::read_number(stream) {
        let layer = image.chain.get(number as usize).and_then(|chain_id| index.layer(chain_id));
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
    store.write_tar(layer, BufWriter::with_capacity(BUFFER_BYTES, &mut encoder))?;
    encoder.finish().map(drop).map_err(broken)
}

fn receive(store: &Arc<Store>, offered: &Offered, stream: impl Read + Write) -> ImageResult<()> {
    let mut stream = BufReader::with_capacity(BUFFER_BYTES, stream);
    let (id, name) = (Digest::parse(&offered.id)?, Reference::parse(&offered.name)?.with_default_tag());
    let blob = frames::read(&mut stream, JSON_BYTES_MAX).map_err(broken)?;
    if Digest::of(&blob) != id {
        return Err(ImageError::DigestMismatch { expected: id.to_string(), actual: Digest::of(&blob).to_string() });
    }
    let documents = std::iter::repeat_with(|| frames::read(&mut stream, JSON_BYTES_MAX).map_err(broken));
    let documents = documents.take(MANIFESTS_MAX + 1).take_while(|read| !read.as_ref().is_ok_and(Vec::is_empty));
    let mut manifests: Vec<Vec<u8>> = documents.collect::<ImageResult<_>>()?;
    let proven: Vec<Digest> =
        manifests.iter().map(|body| Digest::of(body)).filter(|top| leads_to(&manifests, top, &id)).collect();
    manifests.retain(|body| proven.contains(&Digest::of(body)));
    if let Some(digest) = name.digest.as_deref().filter(|_| !offered.is_trusted)
        && !proven.contains(&Digest::parse(digest)?)
    {
        return Err(ImageError::Config(format!("the sender has no manifest that leads from {digest} to {id}")));
    }

    let diff_ids = ImageConfig::parse(&blob)?.rootfs.diff_ids;
    let chain = chain_ids(&diff_ids);
    let _pins: Vec<_> = chain.iter().map(|chain_id| store.pin(chain_id)).collect();
    for (number, (chain_id, diff_id)) in chain.iter().zip(&diff_ids).enumerate() {
        if store.index().layer(chain_id).is_some() {
            continue;
        }
        let asked = stream.get_mut().write_all(&(number as u32).to_be_bytes());
        asked.and_then(|()| stream.get_mut().flush()).map_err(broken)?;
        let mut layer = frames::Reader::new(&mut stream);
        let (compression, compressed) = compress::detect(&mut layer)?;
        let below = number.checked_sub(1).map(|below| &chain[below]);
        store.add_tar(compress::decoder(compression, compressed)?, below, Some(diff_id), Keep::Split)?;
        io::copy(&mut layer, &mut io::sink()).map_err(broken)?;
    }
    store.add_image(&blob, None, Vec::new(), Timestamp::NEVER)?;
    store.keep_manifests(&id, &manifests, |index| name_copy(index, &id, name))
}

/// Whether the manifest or list `top` means the image `id` on this machine.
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

/// Names a copy. It takes no tag from an image that somebody built, loaded or pulled here, and gets no time of
/// naming, by which the swarm tells copies from builds.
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
