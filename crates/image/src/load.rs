//! Implements `docker load` for Docker archives (`manifest.json`) and OCI layouts (`index.json`).
//!
//! Entries arrive in any order, usually layers before the manifest. Layers are therefore unpacked as they arrive and
//! attached to their parents at the end; other entries go to numbered temporary files. Names in the archive are used
//! only as map keys, never as paths.

use super::config::ImageConfig;
use super::decompress::{self, Compression};
use super::error::{ImageError, ImageResult};
use super::index::{self, LayerRecord};
use super::layer::{OriginalTarStorageMode, UnpackedLayer};
use super::manifest::{
    self, Descriptor, DockerArchiveManifestEntry, Manifest, ManifestList, ManifestOrList, NAME_ANNOTATION, Platform,
    REF_NAME_ANNOTATION,
};
use super::store::{self, ContentStore, GcProtectionGuard, TemporaryPath};
use super::tar_metadata_limit::TarHeaderLimitedReader;
use crate::progress::{Progress, ProgressSender};
use skep_fs::disk_space::GuardedImageFile;
use skep_model::Timestamp;
use skep_model::image::ImageReference;
use skep_registry::{Digest, HashingStream, JSON_BYTES_MAX};
use std::cell::Cell;
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufWriter, Cursor, Read, Write};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use tokio::sync::mpsc::error::TrySendError;

/// Maximum number of entries in an image archive. This is ample, because each layer and image needs only a few.
const ENTRIES_MAX: usize = 100_000;
/// Maximum length of a chain of links in an archive.
const LINKS_MAX: usize = 16;
/// The archive directory that holds blobs by digest.
const BLOBS: &str = "blobs/sha256";
const TAR_HEADER_BYTES: usize = 512;
/// The magic bytes that distinguish a tar from a JSON document or a compressed layer.
const TAR_MAGIC: &[u8] = b"ustar";
const TAR_MAGIC_AT: usize = 257;

/// A stored layer and the guard that protects it from garbage collection.
type GcProtectedLayer = (Arc<LayerRecord>, GcProtectionGuard);

/// Loads all images of an archive. Returns their names, or the IDs of unnamed ones. Blocking.
pub(crate) fn load_image_archive(
    store: &Arc<ContentStore>,
    stream: impl Read,
    progress: &ProgressSender,
    now: Timestamp,
) -> ImageResult<Vec<String>> {
    let archive = ExtractedArchive::extract(store, stream)?;
    let mut work = ImageLoader { store, archive: &archive, progress, now, pins: Vec::new() };
    let mut loaded = Vec::new();
    let outcome = archive.list_images().and_then(|images| {
        images.iter().try_for_each(|image| {
            loaded.extend(work.load_image(image)?);
            Ok(())
        })
    });
    drop(work);
    // The archive also pins layers.
    drop(archive);
    // Images loaded so far stay; layers and blobs of an image that failed do not.
    store.collect_garbage()?;
    outcome.map(|()| loaded)
}

/// An image archive extracted to temporary files.
struct ExtractedArchive {
    /// Entries by normalized name.
    files: HashMap<PathBuf, ArchiveEntry>,
    _directory: TemporaryPath,
}

enum ArchiveEntry {
    Content(ArchiveEntryContent),
    Link(PathBuf),
}

enum ArchiveEntryContent {
    File {
        path: PathBuf,
        digest: Digest,
    },
    /// A layer that has been unpacked but not yet assigned to an image.
    Layer {
        diff_id: Digest,
        unpacked: Cell<Option<UnpackedLayer>>,
    },
    /// A layer that was not unpacked, because the store already has one with the same diff ID, possibly on top of a
    /// different parent.
    Known {
        diff_id: Digest,
        _pins: Vec<GcProtectionGuard>,
    },
}

/// One image of an archive, independent of the archive's format.
struct ImageToLoad {
    config: PathBuf,
    layers: Vec<PathBuf>,
    names: Vec<String>,
    parent: Option<Digest>,
}

impl ExtractedArchive {
    fn extract(store: &Arc<ContentStore>, stream: impl Read) -> ImageResult<Self> {
        let directory = store.new_temp_path();
        std::fs::create_dir(directory.path()).map_err(ImageError::wrap_file_error("making", directory.path()))?;
        let (compression, stream) = decompress::detect_compression(stream)?;
        let (stream, meter) = TarHeaderLimitedReader::new(decompress::decompressing_reader(compression, stream)?);
        let mut tar = tar::Archive::new(stream);
        let mut files = HashMap::new();
        meter.begin_entry_metadata();
        for entry in tar.entries().map_err(ImageError::Tar)? {
            let mut entry = entry.map_err(ImageError::Tar)?;
            meter.begin_entry_content();
            if files.len() == ENTRIES_MAX {
                return Err(ImageError::Limit(format!("the archive has more than {ENTRIES_MAX} files")));
            }
            let name = normalize_entry_name(&entry.path().map_err(ImageError::Tar)?)?;
            let stored = match entry.header().entry_type() {
                tar::EntryType::Regular | tar::EntryType::Continuous => {
                    let path = directory.path().join(files.len().to_string());
                    let content = match find_already_stored_layer(store, &name) {
                        Some(stored_layer) => stored_layer,
                        None => extract_archive_entry(store, &mut entry, path)?,
                    };
                    Some(ArchiveEntry::Content(content))
                }
                kind @ (tar::EntryType::Symlink | tar::EntryType::Link) => {
                    let target = entry.link_name().map_err(ImageError::Tar)?.unwrap_or_default();
                    let base = name.parent().filter(|_| kind == tar::EntryType::Symlink);
                    let target = base.map_or_else(|| target.to_path_buf(), |base| base.join(&target));
                    Some(ArchiveEntry::Link(normalize_entry_name(&target)?))
                }
                _ => None,
            };
            if let Some(stored) = stored {
                files.insert(name, stored);
            }
            io::copy(&mut entry, &mut io::sink()).map_err(ImageError::Tar)?;
            meter.begin_entry_metadata();
        }
        Ok(Self { files, _directory: directory })
    }

    fn find_entry(&self, name: &Path) -> ImageResult<&ArchiveEntryContent> {
        let mut at = name;
        for _ in 0..LINKS_MAX {
            match self.files.get(at) {
                Some(ArchiveEntry::Content(content)) => return Ok(content),
                Some(ArchiveEntry::Link(target)) => at = target,
                None => return Err(ImageError::Archive(format!("\"{}\" is missing", name.display()))),
            }
        }
        Err(ImageError::Archive(format!("\"{}\" has too many levels of links", name.display())))
    }

    fn read_json(&self, name: &Path) -> ImageResult<Vec<u8>> {
        let ArchiveEntryContent::File { path, .. } = self.find_entry(name)? else {
            return Err(ImageError::Archive(format!("\"{}\" is a tar", name.display())));
        };
        let file = File::open(path).map_err(ImageError::wrap_file_error("opening", path))?;
        store::read_with_size_limit(file, JSON_BYTES_MAX)
            .map_err(|e| ImageError::Archive(format!("\"{}\": {e}", name.display())))
    }

    fn list_images(&self) -> ImageResult<Vec<ImageToLoad>> {
        let docker = Path::new("manifest.json");
        let oci = Path::new("index.json");
        if self.files.contains_key(docker) {
            let bad = |e: serde_json::Error| ImageError::Archive(format!("manifest.json: {e}"));
            let images: Vec<DockerArchiveManifestEntry> =
                serde_json::from_slice(&self.read_json(docker)?).map_err(bad)?;
            return images.into_iter().map(image_from_docker_manifest).collect();
        }
        if !self.files.contains_key(oci) {
            return Err(ImageError::Archive("it has neither a manifest.json nor an index.json".into()));
        }
        let ManifestOrList::List(list) = manifest::parse_manifest_or_list(&self.read_json(oci)?)? else {
            return Err(ImageError::Archive("index.json is not an index".into()));
        };
        let mut wanted = Vec::new();
        for descriptor in &list.manifests {
            wanted.extend(self.read_oci_image(descriptor)?);
        }
        Ok(wanted)
    }

    fn read_oci_image(&self, descriptor: &Descriptor) -> ImageResult<Option<ImageToLoad>> {
        let Some(manifest) = self.resolve_oci_manifest(descriptor)? else { return Ok(None) };
        let annotation = |key: &str| descriptor.annotations.get(key);
        let whole = annotation(REF_NAME_ANNOTATION).filter(|name| name.contains([':', '/']));
        Ok(Some(ImageToLoad {
            config: blob_path_in_archive(&manifest.config.digest),
            layers: manifest.layers.iter().map(|layer| blob_path_in_archive(&layer.digest)).collect(),
            names: annotation(NAME_ANNOTATION).or(whole).cloned().into_iter().collect(),
            parent: None,
        }))
    }

    /// Resolves `descriptor` through any nested OCI indexes to the manifest for the host's platform. Returns `None` if
    /// that manifest does not describe an image.
    fn resolve_oci_manifest(&self, descriptor: &Descriptor) -> ImageResult<Option<Manifest>> {
        let mut at = descriptor.clone();
        for _ in 0..manifest::NESTING_MAX {
            match manifest::parse_manifest_or_list(&self.read_json(&blob_path_in_archive(&at.digest))?)? {
                ManifestOrList::Image(manifest) => return Ok(is_image_manifest(&manifest).then_some(manifest)),
                ManifestOrList::List(list) => match self.choose_platform_manifest(&list)? {
                    Some(chosen) => at = chosen.clone(),
                    None => return Ok(None),
                },
            }
        }
        Err(manifest::nesting_error())
    }

    /// Chooses among the manifests present in the archive, preferring the host's platform.
    fn choose_platform_manifest<'a>(&self, list: &'a ManifestList) -> ImageResult<Option<&'a Descriptor>> {
        let here = Platform::parse("").map_err(ImageError::Model)?;
        let present = |descriptor: &&Descriptor| self.files.contains_key(&blob_path_in_archive(&descriptor.digest));
        let chosen = list.best_match_for_platform(&here).filter(present);
        Ok(chosen.or_else(|| list.manifests.iter().find(|d| d.platform.is_none() && present(d))))
    }
}

/// Whether a manifest describes an image rather than an attestation or another artifact.
fn is_image_manifest(manifest: &Manifest) -> bool {
    matches!(manifest.config.media_type.as_str(), "" | manifest::OCI_CONFIG | manifest::DOCKER_CONFIG)
}

fn image_from_docker_manifest(image: DockerArchiveManifestEntry) -> ImageResult<ImageToLoad> {
    Ok(ImageToLoad {
        config: normalize_entry_name(Path::new(&image.config))?,
        layers: image.layers.iter().map(|layer| normalize_entry_name(Path::new(layer))).collect::<ImageResult<_>>()?,
        names: image.repo_tags,
        parent: image.parent.and_then(|id| Digest::parse(&id).ok()),
    })
}

fn blob_path_in_archive(digest: &Digest) -> PathBuf {
    Path::new(BLOBS).join(digest.hex())
}

/// Normalizes an entry's name by resolving `.` and `..`.
fn normalize_entry_name(name: &Path) -> ImageResult<PathBuf> {
    let mut clean = PathBuf::new();
    for component in name.components() {
        match component {
            Component::Normal(part) => clean.push(part),
            Component::ParentDir if !clean.pop() => return Err(ImageError::EscapesRoot(name.display().to_string())),
            Component::ParentDir | Component::CurDir | Component::RootDir | Component::Prefix(_) => {}
        }
    }
    Ok(clean)
}

/// If an archive entry is named `blobs/sha256/<hex>` and the store already has a layer with that diff ID, returns the
/// layer, so that the entry need not be unpacked.
///
/// Only the name is compared. The stored layer is used even if the entry's content has a different digest.
fn find_already_stored_layer(store: &Arc<ContentStore>, name: &Path) -> Option<ArchiveEntryContent> {
    let hex = name.strip_prefix(BLOBS).ok()?.to_str()?;
    let diff_id = Digest::parse(&format!("sha256:{hex}")).ok()?;
    let (_, pins) = store.find_layer_by_diff_id(&diff_id)?;
    Some(ArchiveEntryContent::Known { diff_id, _pins: pins })
}

fn extract_archive_entry(
    store: &Arc<ContentStore>,
    entry: &mut tar::Entry<'_, impl Read>,
    path: PathBuf,
) -> ImageResult<ArchiveEntryContent> {
    let expected = entry.size();
    let mut start = Vec::with_capacity(TAR_HEADER_BYTES);
    entry.take(TAR_HEADER_BYTES as u64).read_to_end(&mut start).map_err(ImageError::Tar)?;
    let is_tar = start.get(TAR_MAGIC_AT..).is_some_and(|rest| rest.starts_with(TAR_MAGIC));
    let stream = Cursor::new(start).chain(entry);
    let (content, count) = if is_tar {
        let unpacked = store.unpack_tar(stream, OriginalTarStorageMode::Split)?;
        let diff_id = unpacked.diff_id.clone();
        let count = unpacked.tar_size;
        (ArchiveEntryContent::Layer { diff_id, unpacked: Cell::new(Some(unpacked)) }, count)
    } else {
        write_to_temp_file(stream, path)?
    };
    if count != expected {
        return Err(ImageError::Tar(io::ErrorKind::UnexpectedEof.into()));
    }
    Ok(content)
}

fn write_to_temp_file(mut stream: impl Read, path: PathBuf) -> ImageResult<(ArchiveEntryContent, u64)> {
    let file = File::create(&path).map_err(ImageError::wrap_file_error("making", &path))?;
    let mut out = HashingStream::new(BufWriter::with_capacity(128 * 1024, GuardedImageFile::from(file)));
    io::copy(&mut stream, &mut out).map_err(ImageError::Tar)?;
    let (mut file, digest, count) = out.finish();
    file.flush().map_err(ImageError::wrap_file_error("writing", &path))?;
    Ok((ArchiveEntryContent::File { path, digest }, count))
}

/// Loads the images of one archive into the store.
struct ImageLoader<'a> {
    store: &'a Arc<ContentStore>,
    archive: &'a ExtractedArchive,
    progress: &'a ProgressSender,
    now: Timestamp,
    pins: Vec<GcProtectionGuard>,
}

impl ImageLoader<'_> {
    /// Loads one image and returns its names, or its ID if it has none.
    fn load_image(&mut self, wanted: &ImageToLoad) -> ImageResult<Vec<String>> {
        let blob = self.archive.read_json(&wanted.config)?;
        let config = ImageConfig::parse(&blob)?;
        let expected = config.rootfs.diff_ids.len();
        let got = wanted.layers.len();
        if expected != got {
            return Err(ImageError::Archive(format!(
                "invalid manifest, layers length mismatch: expected {expected}, got {got}"
            )));
        }
        let names = wanted.names.iter().map(|name| ImageReference::parse(name).map(index::normalize_reference));
        let names: Vec<ImageReference> = names.collect::<Result<_, _>>()?;
        let mut chain: Option<Digest> = None;
        for (layer, diff_id) in wanted.layers.iter().zip(&config.rootfs.diff_ids) {
            self.load_layer(layer, diff_id, chain.as_ref())?;
            chain = Some(Digest::chain_id(chain.as_ref(), diff_id));
        }
        let parent = wanted.parent.clone().filter(|parent| self.store.index().image(parent).is_some());
        let id = Digest::compute(&blob);
        self.report_reassigned_tags(&names, &id)?;
        self.store.add_image(&blob, parent, names.clone(), self.now)?;
        if names.is_empty() {
            self.report_progress(Progress::Stream(format!("Loaded image ID: {id}\n")))?;
            return Ok(vec![id.to_string()]);
        }
        let names: Vec<String> = names.iter().map(ImageReference::to_familiar_string).collect();
        for name in &names {
            self.report_progress(Progress::Stream(format!("Loaded image: {name}\n")))?;
        }
        Ok(names)
    }

    fn load_layer(&mut self, name: &Path, diff_id: &Digest, parent: Option<&Digest>) -> ImageResult<()> {
        let chain_id = Digest::chain_id(parent, diff_id);
        let work_lock = self.store.per_digest_mutex(&chain_id);
        let _turn = work_lock.blocking_lock();
        self.pins.push(self.store.protect_from_gc(&chain_id));
        if self.store.index().layer(&chain_id).is_some() {
            return Ok(());
        }
        let (layer, pin) = match self.archive.find_entry(name)? {
            ArchiveEntryContent::File { path, digest } => self.load_layer_from_file(path, digest, diff_id, parent)?,
            ArchiveEntryContent::Layer { diff_id: actual, unpacked } => match unpacked.take() {
                Some(unpacked) => self.store.add_unpacked_layer(unpacked, parent, Some(diff_id))?,
                None => self.copy_stored_layer(actual, diff_id, parent)?,
            },
            ArchiveEntryContent::Known { diff_id: actual, .. } => self.copy_stored_layer(actual, diff_id, parent)?,
        };
        self.pins.push(pin);
        self.try_report_progress(diff_id, layer.tar_size, layer.tar_size)
    }

    /// Adds a layer from an archive entry that was saved to the temporary file `path`, because it is compressed or was
    /// not recognised as a tar.
    fn load_layer_from_file(
        &mut self,
        path: &Path,
        digest: &Digest,
        diff_id: &Digest,
        parent: Option<&Digest>,
    ) -> ImageResult<GcProtectedLayer> {
        let open = || File::open(path).map_err(ImageError::wrap_file_error("opening", path));
        let file = open()?;
        let total = file.metadata().map_err(ImageError::wrap_file_error("reading", path))?.len();
        self.try_report_progress(diff_id, 0, total)?;
        let (compression, stream) = decompress::detect_compression(file)?;
        if compression == Compression::Plain {
            return self.store.add_layer_from_tar(stream, parent, Some(diff_id), OriginalTarStorageMode::Split);
        }
        self.pins.push(self.store.protect_from_gc(digest));
        self.link_into_blob_store(path, digest)?;
        self.store.add_layer_from_blob(open()?, digest, total, parent, diff_id)
    }

    /// Adds a layer on top of `parent` by copying a stored layer that has the same content but a different parent.
    fn copy_stored_layer(
        &self,
        actual: &Digest,
        expected: &Digest,
        parent: Option<&Digest>,
    ) -> ImageResult<GcProtectedLayer> {
        if actual != expected {
            return Err(ImageError::DigestMismatch { expected: expected.to_string(), actual: actual.to_string() });
        }
        let found = self.store.find_layer_by_diff_id(actual);
        let (layer, _pins) = found.ok_or_else(|| ImageError::Archive(format!("the layer {actual} disappeared")))?;
        self.store.copy_layer_with_new_parent(&layer, parent)
    }

    /// Adds a compressed layer file to the blob store. It is hard-linked rather than moved, because another image of
    /// the archive may still need it.
    fn link_into_blob_store(&self, path: &Path, digest: &Digest) -> ImageResult<()> {
        if self.store.has_blob(digest) {
            return Ok(());
        }
        let link = self.store.new_temp_path();
        std::fs::hard_link(path, link.path()).map_err(ImageError::wrap_file_error("linking", path))?;
        self.store.move_blob_into_store(link.path(), digest)
    }

    fn report_reassigned_tags(&self, names: &[ImageReference], id: &Digest) -> ImageResult<()> {
        let index = self.store.index();
        for name in names {
            if let Some(old) = index.image_id_for_reference(name).filter(|old| *old != id) {
                self.report_progress(Progress::Stream(format!(
                    "The image {} already exists, renaming the old one with ID {old} to empty string\n",
                    name.to_familiar_string()
                )))?;
            }
        }
        Ok(())
    }

    /// Reports a layer's load progress without blocking, so that a slow client does not delay other operations that
    /// wait for the same layer.
    fn try_report_progress(&self, diff_id: &Digest, current: u64, total: u64) -> ImageResult<()> {
        let id = Some(diff_id.short_hex().to_owned());
        let status = Progress::Status { id, status: "Loading layer".into(), current, total };
        match self.progress.try_send(status) {
            Ok(()) | Err(TrySendError::Full(_)) => Ok(()),
            Err(TrySendError::Closed(_)) => Err(ImageError::Cancelled),
        }
    }

    fn report_progress(&self, progress: Progress) -> ImageResult<()> {
        self.progress.blocking_send(progress).map_err(|_| ImageError::Cancelled)
    }
}

#[cfg(test)]
#[path = "load_tests.rs"]
mod tests;
