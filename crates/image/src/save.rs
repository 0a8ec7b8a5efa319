//! Implements `docker save`, writing one archive that is both a Docker archive and an OCI layout.
//!
//! All sizes are known in advance, so the archive is streamed without temporary files.

use super::error::{ImageError, ImageResult};
use super::index::{ImageIndex, LayerRecord, StoredImage};
use super::manifest::{
    Descriptor, DockerArchiveManifestEntry, Manifest, ManifestList, NAME_ANNOTATION, OCI_CONFIG, OCI_INDEX, OCI_LAYER,
    OCI_MANIFEST, Platform, REF_NAME_ANNOTATION, new_descriptor,
};
use super::store::{ContentStore, GcProtectionGuard};
use bytes::Bytes;
use serde::Serialize;
use skep_fs::dedicated_thread;
use skep_model::image::ImageReference;
use skep_model::{Error, Result};
use skep_registry::Digest;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use tokio::io::AsyncRead;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::StreamReader;

const CHUNK_BYTES: usize = 64 * 1024;
/// Capacity of the queue of chunks waiting for the reader.
const CHUNKS_AHEAD: usize = 8;
const LAYOUT: &[u8] = br#"{"imageLayoutVersion":"1.0.0"}"#;

/// The images and layers that `docker save` writes, protected from garbage collection meanwhile.
pub(crate) struct ImagesToSave {
    images: Vec<(Arc<StoredImage>, BTreeSet<ImageReference>)>,
    layers: BTreeMap<Digest, Arc<LayerRecord>>,
    /// If set, the images are saved as one multi-platform image with these names.
    list: Option<BTreeSet<ImageReference>>,
    _pins: Vec<GcProtectionGuard>,
}

/// Resolves the names to save. A repository without a tag means all of its tags.
pub(crate) fn resolve_images_to_save(store: &Arc<ContentStore>, names: &[String]) -> Result<ImagesToSave> {
    let index = store.index();
    let mut images: Vec<(Arc<StoredImage>, BTreeSet<ImageReference>)> = Vec::new();
    for name in names {
        for (image, tag) in find_images(&index, name)? {
            let at = images.iter().position(|(known, _)| known.id == image.id).unwrap_or_else(|| {
                images.push((image, BTreeSet::new()));
                images.len() - 1
            });
            images[at].1.extend(tag);
        }
    }
    let mut pins = Vec::new();
    let mut layers = BTreeMap::new();
    for (image, _) in &images {
        pins.push(store.protect_from_gc(&image.id));
        for chain_id in image.chain.iter() {
            pins.push(store.protect_from_gc(chain_id));
            let layer = store.index().layer(chain_id).cloned();
            let layer = layer.ok_or_else(|| Error::not_found(format!("No such image: {}", image.id)))?;
            pins.extend(layer.blob.as_ref().map(|blob| store.protect_from_gc(&blob.digest)));
            layers.insert(layer.diff_id.clone(), layer);
        }
    }
    Ok(ImagesToSave { images, layers, list: None, _pins: pins })
}

impl ImagesToSave {
    /// Replaces the names under which the image is saved. For use when exactly one image is being saved.
    pub(crate) fn with_tag_overrides(mut self, names: BTreeSet<ImageReference>) -> Self {
        if let [(_, own)] = self.images.as_mut_slice() {
            *own = names;
        }
        self
    }

    /// Makes the archive hold the images as one multi-platform image with the given `names`. The image for the host's
    /// platform is put first, because `docker load` does not read manifest lists.
    pub(crate) fn into_manifest_list(mut self, names: BTreeSet<ImageReference>) -> Result<Self> {
        let here = Platform::parse("")?;
        if let Some(number) =
            self.images.iter().position(|(image, _)| Platform::from_image_config(&image.config) == here)
        {
            self.images.swap(0, number);
        }
        self.list = Some(names);
        Ok(self)
    }
}

fn find_images(index: &ImageIndex, name: &str) -> Result<Vec<(Arc<StoredImage>, Option<ImageReference>)>> {
    let reference = ImageReference::parse(name).ok();
    if let Some(repository) = reference.as_ref().filter(|r| r.tag.is_none() && r.digest.is_none()) {
        let same = |tag: &&ImageReference| {
            tag.digest.is_none() && (&tag.registry, &tag.repository) == (&repository.registry, &repository.repository)
        };
        let tagged: Vec<_> = index
            .images()
            .flat_map(|image| image.names.iter().filter(same).map(|tag| (Arc::clone(image), Some(tag.clone()))))
            .collect();
        if !tagged.is_empty() {
            return Ok(tagged);
        }
    }
    let image = index.find(name)?;
    let by_name = reference.filter(|_| !ImageIndex::is_id_prefix(image, name)).filter(|r| r.tag.is_some());
    Ok(vec![(Arc::clone(image), by_name.map(super::index::normalize_reference))])
}

/// Starts writing the archive and returns its reader. A failure surfaces as a read error.
pub(crate) fn stream_archive(store: Arc<ContentStore>, plan: ImagesToSave) -> Box<dyn AsyncRead + Send + Unpin> {
    let (sender, receiver) = mpsc::channel(CHUNKS_AHEAD);
    let failed = sender.clone();
    let started = dedicated_thread::spawn("image", move || {
        let out = BufWriter::with_capacity(CHUNK_BYTES, ChannelWriter(sender.clone()));
        if let Err(error) = write_archive(&store, &plan, out) {
            // Sending fails only if the reader is gone, which is then the error itself.
            let _ = sender.blocking_send(Err(io::Error::other(error.to_string())));
        }
    });
    if let Err(error) = started {
        // Cannot fail: the channel is still empty, and its receiver is alive.
        let _ = failed.try_send(Err(error));
    }
    Box::new(StreamReader::new(ReceiverStream::new(receiver)))
}

/// A writer that sends its data to a channel.
struct ChannelWriter(mpsc::Sender<io::Result<Bytes>>);

impl Write for ChannelWriter {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let chunk = Bytes::copy_from_slice(data);
        self.0.blocking_send(Ok(chunk)).map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?;
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The file `repositories` of Docker's first archive format, which scripts read to learn an archive's names. It maps
/// repositories to tags, and those to the top layer's digest.
type TopLayersByTag = BTreeMap<String, BTreeMap<String, String>>;

fn write_archive(store: &ContentStore, plan: &ImagesToSave, out: impl Write) -> ImageResult<()> {
    let mut archive = ImageArchiveWriter { tar: tar::Builder::new(out) };
    for (diff_id, layer) in &plan.layers {
        archive.write_layer(store, diff_id, layer)?;
    }
    let mut list = ManifestList { schema_version: 2, media_type: OCI_INDEX.into(), manifests: Vec::new() };
    let mut images = Vec::new();
    let mut repositories = TopLayersByTag::new();
    for (image, tags) in &plan.images {
        let config = store.read_json_blob(&image.id)?;
        archive.write_file(&blob_path_in_archive(&image.id), &config)?;
        let manifest = oci_manifest(plan, image, config.len() as u64);
        let body = to_json(&manifest)?;
        let digest = Digest::compute(&body);
        archive.write_file(&blob_path_in_archive(&digest), &body)?;
        let found = new_descriptor(OCI_MANIFEST, &digest, body.len() as u64);
        if plan.list.is_some() {
            list.manifests.push(Descriptor { platform: Some(Platform::from_image_config(&image.config)), ..found });
        } else {
            list.manifests.extend(oci_index_entries(&found, tags));
        }
        if plan.list.is_some() && !images.is_empty() {
            continue;
        }
        let names = plan.list.as_ref().unwrap_or(tags);
        for name in names {
            if let Some((tag, top)) = name.tag.clone().zip(image.config.rootfs.diff_ids.last()) {
                repositories.entry(name.familiar_name()).or_default().insert(tag, top.hex().to_owned());
            }
        }
        images.push(DockerArchiveManifestEntry {
            config: blob_path_in_archive(&image.id),
            repo_tags: names.iter().map(ImageReference::to_familiar_string).collect(),
            layers: image.config.rootfs.diff_ids.iter().map(blob_path_in_archive).collect(),
            parent: None,
        });
    }
    if let Some(names) = &plan.list {
        let body = to_json(&list)?;
        let digest = Digest::compute(&body);
        archive.write_file(&blob_path_in_archive(&digest), &body)?;
        list.manifests = oci_index_entries(&new_descriptor(OCI_INDEX, &digest, body.len() as u64), names);
    }
    archive.write_file("index.json", &to_json(&list)?)?;
    archive.write_file("manifest.json", &to_json(&images)?)?;
    archive.write_file("oci-layout", LAYOUT)?;
    if !repositories.is_empty() {
        archive.write_file("repositories", &to_json(&repositories)?)?;
    }
    let failed = ImageError::wrap_io_error("writing the archive");
    let mut out = archive.tar.into_inner().map_err(failed)?;
    out.flush().map_err(ImageError::wrap_io_error("writing the archive"))
}

fn oci_manifest(plan: &ImagesToSave, image: &StoredImage, config_size: u64) -> Manifest {
    let size = |diff_id| plan.layers.get(diff_id).map_or(0, |layer| layer.tar_size);
    let diff_ids = image.config.rootfs.diff_ids.iter();
    Manifest {
        schema_version: 2,
        media_type: OCI_MANIFEST.into(),
        config: new_descriptor(OCI_CONFIG, &image.id, config_size),
        layers: diff_ids.map(|diff_id| new_descriptor(OCI_LAYER, diff_id, size(diff_id))).collect(),
    }
}

/// Returns one OCI index entry per tag, or a single unnamed entry.
fn oci_index_entries(found: &Descriptor, tags: &BTreeSet<ImageReference>) -> Vec<Descriptor> {
    let entry = |annotations| Descriptor { annotations, ..found.clone() };
    if tags.is_empty() {
        return vec![entry(BTreeMap::new())];
    }
    let named = |tag: &ImageReference| {
        let whole = super::index::format_canonical_reference(tag);
        let short = tag.tag.clone().unwrap_or_default();
        entry([(NAME_ANNOTATION.to_owned(), whole), (REF_NAME_ANNOTATION.to_owned(), short)].into())
    };
    tags.iter().map(named).collect()
}

fn blob_path_in_archive(digest: &Digest) -> String {
    format!("blobs/sha256/{}", digest.hex())
}

fn to_json(value: &impl Serialize) -> ImageResult<Vec<u8>> {
    serde_json::to_vec(value).map_err(|e| ImageError::Archive(e.to_string()))
}

struct ImageArchiveWriter<W: Write> {
    tar: tar::Builder<W>,
}

impl<W: Write> ImageArchiveWriter<W> {
    fn write_file(&mut self, name: &str, content: &[u8]) -> ImageResult<()> {
        let mut header = tar_header(content.len() as u64);
        self.tar.append_data(&mut header, name, content).map_err(ImageError::wrap_io_error("writing the archive"))
    }

    fn write_layer(&mut self, store: &ContentStore, diff_id: &Digest, layer: &LayerRecord) -> ImageResult<()> {
        let failed = || ImageError::wrap_io_error::<io::Error>("writing the archive");
        let mut header = tar_header(layer.tar_size);
        header.set_path(blob_path_in_archive(diff_id)).map_err(failed())?;
        header.set_cksum();
        // The builder needs a reader but our content comes from a writer, so it gets only the header.
        self.tar.append(&header, io::empty()).map_err(failed())?;
        let out = self.tar.get_mut();
        store.write_layer_tar(layer, &mut *out)?;
        let padding = layer.tar_size.next_multiple_of(512) - layer.tar_size;
        out.write_all(&vec![0; padding as usize]).map_err(failed())
    }
}

fn tar_header(size: u64) -> tar::Header {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(tar::EntryType::Regular);
    header.set_size(size);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header
}
