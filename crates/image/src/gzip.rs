//! Writes a layer's gzip blob and hashes it at the same time.

use super::error::{ImageError, ImageResult};
use flate2::write::GzEncoder;
use skep_registry::HashingStream;
use std::fs::File;
use std::io::BufWriter;
use std::path::Path;

/// The gzip level for layers. It favours speed, because a user is waiting.
pub(crate) const GZIP_LEVEL: u32 = 1;
const FILE_BUFFER_BYTES: usize = 256 * 1024;

/// A gzip file being written, hashed as it goes.
pub(crate) type GzipBlobWriter = GzEncoder<HashingStream<BufWriter<File>>>;

pub(crate) fn create_gzip_blob(path: &Path) -> ImageResult<GzipBlobWriter> {
    let file = File::create(path).map_err(ImageError::wrap_file_error("making", path))?;
    let file = BufWriter::with_capacity(FILE_BUFFER_BYTES, file);
    Ok(GzEncoder::new(HashingStream::new(file), flate2::Compression::new(GZIP_LEVEL)))
}
