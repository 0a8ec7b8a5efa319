//! Creates a layer from a tar stream, hashing, unpacking and optionally compressing it in one pass.

use super::decompress::{self, Compression};
use super::error::{ImageError, ImageResult};
use super::gzip::{GzipBlobWriter, create_gzip_blob};
use super::index::{BlobRecord, LayerRecord};
use super::store::{self, ContentStore, GcProtectionGuard, TemporaryPath};
use super::tar_split::{self, OriginalTarRecorder, WHOLE_FILE_NAME};
use super::{tar_packer, unpack};
use skep_registry::{Digest, HashingStream};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::ScopedJoinHandle;

const PIPE_BUFFER_BYTES: usize = 64 * 1024;
const COPY_BUFFER_BYTES: usize = 256 * 1024;

/// How a layer's original tar is preserved alongside its unpacked content.
pub(crate) enum OriginalTarStorageMode {
    /// Nothing but the unpacked directory is stored, because packing it again reproduces the original tar.
    Directory,
    /// The compressed tar is already in the blob store.
    Blob(BlobRecord),
    /// Compress and store the tar while reading it, because a tar that another tool wrote cannot be rebuilt from the
    /// directory alone.
    Compress,
    /// Store only the tar's headers and padding (tar-split data), from which the tar can be rebuilt together with the
    /// unpacked files.
    Split,
}

/// An unpacked layer whose parent is not known yet. Its files are removed on drop.
pub(crate) struct UnpackedLayer {
    directory: TemporaryPath,
    pub(crate) diff_id: Digest,
    pub(crate) tar_size: u64,
    size: u64,
    kept: StoredOriginalTar,
}

/// The data from which an unpacked layer's tar is rebuilt.
enum StoredOriginalTar {
    Directory,
    Split,
    /// A blob in the store.
    Blob(BlobRecord),
    /// A compressed copy of the whole tar. It is still in the layer's directory and has yet to be moved to the blob
    /// store.
    Whole(BlobRecord),
}

impl ContentStore {
    /// Unpacks an uncompressed tar as a layer on top of `parent`. `expected` is its diff ID, if known. Also returns a
    /// guard that protects the layer from garbage collection, to be held until an image uses it. Blocking.
    pub(crate) fn add_layer_from_tar(
        self: &Arc<Self>,
        tar: impl Read,
        parent: Option<&Digest>,
        expected: Option<&Digest>,
        keep: OriginalTarStorageMode,
    ) -> ImageResult<(Arc<LayerRecord>, GcProtectionGuard)> {
        self.add_unpacked_layer(self.unpack_tar(tar, keep)?, parent, expected)
    }

    /// Unpacks an uncompressed layer tar into a temporary directory. Pass the result to
    /// [`ContentStore::add_unpacked_layer`] to store it. Blocking.
    pub(crate) fn unpack_tar(&self, tar: impl Read, keep: OriginalTarStorageMode) -> ImageResult<UnpackedLayer> {
        let directory = self.new_temp_path();
        let diff = directory.path().join("diff");
        std::fs::create_dir_all(&diff).map_err(ImageError::wrap_file_error("making", &diff))?;
        store::make_world_readable(&diff)?;
        let recorder = match keep {
            OriginalTarStorageMode::Directory | OriginalTarStorageMode::Blob(_) => None,
            OriginalTarStorageMode::Compress => Some(OriginalTarRecorder::new_gzip_recorder(directory.path())?),
            OriginalTarStorageMode::Split => Some(OriginalTarRecorder::new_tar_split(directory.path())?),
        };
        let mut reader = HashingStream::new(tar);
        let unpacked = unpack::unpack_and_record_tar(&mut reader, &diff, recorder.as_ref())?;
        let (_, diff_id, tar_size) = reader.finish();
        let kept = match (keep, recorder) {
            (OriginalTarStorageMode::Blob(blob), _) => StoredOriginalTar::Blob(blob),
            (_, None) => StoredOriginalTar::Directory,
            (_, Some(recorder)) => match recorder.finish().map_err(ImageError::wrap_io_error("keeping the tar"))? {
                None => StoredOriginalTar::Split,
                Some(whole) => {
                    StoredOriginalTar::Whole(finish_gzip_blob(whole, &directory.path().join(WHOLE_FILE_NAME))?)
                }
            },
        };
        Ok(UnpackedLayer { directory, diff_id, tar_size, size: unpacked.size, kept })
    }

    /// Adds an unpacked tar to the store as the layer on top of `parent`; see [`ContentStore::add_layer_from_tar`].
    /// Blocking.
    pub(crate) fn add_unpacked_layer(
        self: &Arc<Self>,
        unpacked: UnpackedLayer,
        parent: Option<&Digest>,
        expected: Option<&Digest>,
    ) -> ImageResult<(Arc<LayerRecord>, GcProtectionGuard)> {
        let UnpackedLayer { directory, diff_id, tar_size, size, kept } = unpacked;
        if let Some(expected) = expected.filter(|expected| **expected != diff_id) {
            return Err(ImageError::DigestMismatch { expected: expected.to_string(), actual: diff_id.to_string() });
        }
        let chain_id = Digest::chain_id(parent, &diff_id);
        let mut blob_pin = None;
        let (blob, tar_split) = match kept {
            StoredOriginalTar::Directory => (None, false),
            StoredOriginalTar::Split => (None, true),
            StoredOriginalTar::Blob(blob) => (Some(blob), false),
            StoredOriginalTar::Whole(blob) => {
                blob_pin = Some(self.protect_from_gc(&blob.digest));
                self.move_blob_into_store(&directory.path().join(WHOLE_FILE_NAME), &blob.digest)?;
                (Some(blob), false)
            }
        };
        let pin = self.protect_from_gc(&chain_id);
        let layer = LayerRecord { chain_id: chain_id.clone(), diff_id, size, tar_size, blob, tar_split };
        self.move_layer_into_store(directory.path(), layer)?;
        drop(blob_pin);
        let layer = self.index().layer(&chain_id).cloned();
        layer.map(|layer| (layer, pin)).ok_or_else(|| ImageError::Config(format!("layer {chain_id} disappeared")))
    }

    /// Adds a layer from a tar stream of unknown compression and digest; see [`ContentStore::add_layer_from_tar`].
    pub(crate) fn decompress_and_add_layer(
        self: &Arc<Self>,
        stream: impl Read,
        parent: Option<&Digest>,
        expected: Option<&Digest>,
    ) -> ImageResult<(Arc<LayerRecord>, GcProtectionGuard)> {
        let (compression, stream) = decompress::detect_compression(stream)?;
        self.add_layer_from_tar(
            decompress::decompressing_reader(compression, stream)?,
            parent,
            expected,
            OriginalTarStorageMode::Compress,
        )
    }

    /// Unpacks a compressed layer from the blob store. `content` reads the blob. Blocking.
    pub(crate) fn add_layer_from_blob(
        self: &Arc<Self>,
        content: impl Read,
        blob: &Digest,
        size: u64,
        parent: Option<&Digest>,
        expected: &Digest,
    ) -> ImageResult<(Arc<LayerRecord>, GcProtectionGuard)> {
        let (compression, stream) = decompress::detect_compression(content)?;
        let keep = match compression {
            Compression::Plain | Compression::Xz | Compression::Bzip2 => OriginalTarStorageMode::Compress,
            Compression::Gzip => OriginalTarStorageMode::Blob(BlobRecord { digest: blob.clone(), size, zstd: false }),
            Compression::Zstd => OriginalTarStorageMode::Blob(BlobRecord { digest: blob.clone(), size, zstd: true }),
        };
        self.add_layer_from_tar(decompress::decompressing_reader(compression, stream)?, parent, Some(expected), keep)
    }

    /// Copies an overlay upper directory to a new layer on top of `parent`, excluding the paths in `without`. Blocking.
    pub(crate) fn add_layer_from_upper_dir(
        self: &Arc<Self>,
        upper: &Path,
        without: BTreeSet<PathBuf>,
        parent: Option<&Digest>,
    ) -> ImageResult<(Arc<LayerRecord>, GcProtectionGuard)> {
        pipe_between_threads(
            |out| tar_packer::pack_layer_excluding_paths(upper, without, out).map(drop),
            |tar| self.add_layer_from_tar(tar, parent, None, OriginalTarStorageMode::Directory),
        )
    }

    /// Finds a layer with this diff ID, whatever its parent layer. Also returns guards that protect the layer and its
    /// blob from garbage collection.
    pub(crate) fn find_layer_by_diff_id(
        self: &Arc<Self>,
        diff_id: &Digest,
    ) -> Option<(Arc<LayerRecord>, Vec<GcProtectionGuard>)> {
        self.index().layers_with_diff_id(diff_id).find_map(|layer| {
            let mut pins = vec![self.protect_from_gc(&layer.chain_id)];
            // The layer may have been removed before it was pinned.
            let layer = self.index().layer(&layer.chain_id).cloned()?;
            pins.extend(layer.blob.as_ref().map(|blob| self.protect_from_gc(&blob.digest)));
            Some((layer, pins))
        })
    }

    /// Creates a layer with the same content as `layer`, but on top of the layer `parent`. Blocking.
    pub(crate) fn copy_layer_with_new_parent(
        self: &Arc<Self>,
        layer: &LayerRecord,
        parent: Option<&Digest>,
    ) -> ImageResult<(Arc<LayerRecord>, GcProtectionGuard)> {
        let keep = match &layer.blob {
            _ if layer.tar_split => OriginalTarStorageMode::Split,
            Some(blob) => OriginalTarStorageMode::Blob(blob.clone()),
            None => OriginalTarStorageMode::Directory,
        };
        pipe_between_threads(
            |out| self.write_layer_tar(layer, out),
            |tar| self.add_layer_from_tar(tar, parent, Some(&layer.diff_id), keep),
        )
    }

    /// Returns a layer's compressed blob, creating and storing it if needed. Blocking.
    pub(crate) fn ensure_compressed_blob(
        self: &Arc<Self>,
        layer: &LayerRecord,
    ) -> ImageResult<(BlobRecord, GcProtectionGuard)> {
        if let Some(blob) = &layer.blob {
            return Ok((blob.clone(), self.protect_from_gc(&blob.digest)));
        }
        let temporary = self.new_temp_path();
        let mut encoder = create_gzip_blob(temporary.path())?;
        self.write_layer_tar(layer, &mut encoder)?;
        let blob = finish_gzip_blob(encoder, temporary.path())?;
        let pin = self.protect_from_gc(&blob.digest);
        self.move_blob_into_store(temporary.path(), &blob.digest)?;
        self.update_layer(LayerRecord { blob: Some(blob.clone()), ..layer.clone() })?;
        Ok((blob, pin))
    }

    /// Writes a layer's uncompressed tar (`tar_size` bytes) and verifies its digest. Blocking.
    pub(crate) fn write_layer_tar(&self, layer: &LayerRecord, out: impl Write) -> ImageResult<()> {
        // With a buffer as its target, `io::copy` reads files in blocks of that size instead of 8 KiB.
        let buffered = BufWriter::with_capacity(COPY_BUFFER_BYTES, HashingStream::new(out));
        let flushed = self.write_layer_tar_unverified(layer, buffered)?.into_inner();
        let flushed = flushed.map_err(|error| ImageError::wrap_io_error("writing the layer")(error.into_error()))?;
        let (_, diff_id, _) = flushed.finish();
        verify_layer_diff_id(layer, diff_id)
    }

    /// Writes a layer's uncompressed tar to `out` without checking its digest, so the recipient must do that. Blocking.
    pub(crate) fn write_layer_tar_unverified<W: Write>(&self, layer: &LayerRecord, mut out: W) -> ImageResult<W> {
        match &layer.blob {
            _ if layer.tar_split => {
                let path = self.layer_path(&layer.chain_id);
                tar_split::reassemble_tar(&path, &mut out).map_err(ImageError::wrap_file_error("reading", &path))?;
            }
            None => out = tar_packer::pack_layer(&self.layer_diff_dir(&layer.chain_id), out)?,
            Some(blob) => {
                let path = self.blob_path(&blob.digest);
                let file = File::open(&path).map_err(ImageError::wrap_file_error("opening", &path))?;
                let (compression, stream) = decompress::detect_compression(file)?;
                let mut content = decompress::decompressing_reader(compression, stream)?;
                io::copy(&mut content, &mut out).map_err(ImageError::wrap_file_error("reading", &path))?;
            }
        }
        Ok(out)
    }
}

/// Finishes a gzip file and returns its blob record.
fn finish_gzip_blob(encoder: GzipBlobWriter, path: &Path) -> ImageResult<BlobRecord> {
    let (mut file, digest, size) = encoder.finish().map_err(ImageError::wrap_file_error("compressing", path))?.finish();
    file.flush().map_err(ImageError::wrap_file_error("compressing", path))?;
    Ok(BlobRecord { digest, size, zstd: false })
}

fn verify_layer_diff_id(layer: &LayerRecord, actual: Digest) -> ImageResult<()> {
    if actual == layer.diff_id {
        return Ok(());
    }
    Err(ImageError::DigestMismatch { expected: layer.diff_id.to_string(), actual: actual.to_string() })
}

/// Runs `write` on another thread and pipes its output to `read`.
fn pipe_between_threads<T>(
    write: impl FnOnce(&mut BufWriter<io::PipeWriter>) -> ImageResult<()> + Send,
    read: impl FnOnce(&mut dyn Read) -> ImageResult<T>,
) -> ImageResult<T> {
    let (reader, writer) = io::pipe().map_err(ImageError::wrap_io_error("making a pipe"))?;
    std::thread::scope(|scope| {
        let packer = scope.spawn(move || {
            let mut out = BufWriter::with_capacity(PIPE_BUFFER_BYTES, writer);
            write(&mut out)?;
            out.flush().map_err(ImageError::wrap_io_error("writing the layer"))
        });
        let tar = TarPipeReader { pipe: reader, packer: Some(packer), failure: None };
        let mut tar = io::BufReader::with_capacity(PIPE_BUFFER_BYTES, tar);
        let outcome = read(&mut tar);
        // Prefer the packer's error, which is the cause of the reader's.
        tar.into_inner().failure.map_or(outcome, Err)
    })
}

/// Reads a tar that another thread is packing. Reports EOF only if the packer succeeded.
struct TarPipeReader<'scope> {
    pipe: io::PipeReader,
    packer: Option<ScopedJoinHandle<'scope, ImageResult<()>>>,
    failure: Option<ImageError>,
}

impl Read for TarPipeReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.pipe.read(buffer)?;
        if count > 0 || buffer.is_empty() {
            return Ok(count);
        }
        match self.packer.take().map(ScopedJoinHandle::join) {
            None | Some(Ok(Ok(()))) => Ok(0),
            Some(Ok(Err(error))) => {
                self.failure = Some(error);
                Err(io::Error::other("the directory could not be packed"))
            }
            Some(Err(_)) => Err(io::Error::other("the packing thread panicked")),
        }
    }
}
