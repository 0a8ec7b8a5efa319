//! Partial blob downloads, left by a disconnected client or a stopped daemon. The next pull of the same blob resumes
//! them. Unused ones are removed after a day.

use super::error::{ImageError, ImageResult};
use skep_fs::disk_space::GuardedImageFile;
use skep_registry::{Digest, HashingStream};
use std::fs::File;
use std::io::{BufWriter, Read};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

const DIRECTORY: &str = "partial";
/// How long a partial download is kept.
const AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
const BUFFER_BYTES: usize = 256 * 1024;

/// Writes and hashes a blob during its download.
pub(crate) type DownloadWriter = HashingStream<BufWriter<GuardedImageFile>>;

/// Returns the path of a blob's partial download below the store's root.
pub(crate) fn partial_download_path(root: &Path, digest: &Digest) -> PathBuf {
    root.join(DIRECTORY).join(digest.hex())
}

/// Moves a fully downloaded blob that no image uses into the directory of partial downloads, so that retrying the
/// interrupted pull does not download it again.
pub(crate) fn keep_blob_for_pull_retry(root: &Path, blob: &Path) -> ImageResult<()> {
    let directory = root.join(DIRECTORY);
    std::fs::create_dir_all(&directory).map_err(ImageError::wrap_file_error("making", &directory))?;
    let Some(name) = blob.file_name() else { return Ok(()) };
    std::fs::rename(blob, directory.join(name)).map_err(ImageError::wrap_file_error("moving", blob))
}

/// Removes expired partial downloads. Failures are retried next time.
pub(crate) fn remove_expired_downloads(root: &Path, now: SystemTime) {
    for entry in std::fs::read_dir(root.join(DIRECTORY)).into_iter().flatten().flatten() {
        let modified = entry.metadata().and_then(|metadata| metadata.modified());
        let is_old = modified.is_ok_and(|at| now.duration_since(at).is_ok_and(|age| age > AGE_MAX));
        if is_old && let Err(error) = std::fs::remove_file(entry.path()) {
            tracing::warn!(%error, "cannot remove a partial download");
        }
    }
}

/// Opens a partial download for resuming. Starts from scratch if there is none or it exceeds `size`.
pub(crate) fn open_for_resume(path: &Path, size: u64) -> ImageResult<DownloadWriter> {
    let failed = |step| ImageError::wrap_file_error(step, path);
    if let Some(directory) = path.parent() {
        std::fs::create_dir_all(directory).map_err(failed("making"))?;
    }
    // The file is missing unless an earlier download was interrupted.
    let known = std::fs::metadata(path).map(|metadata| metadata.len()).unwrap_or_default();
    if known == 0 || known > size {
        return start_download(path);
    }
    let mut file = File::options().read(true).append(true).open(path).map_err(failed("opening"))?;
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut writer = HashingStream::new(BufWriter::with_capacity(
        BUFFER_BYTES,
        GuardedImageFile::from(file.try_clone().map_err(failed("opening"))?),
    ));
    loop {
        let count = file.read(&mut buffer).map_err(failed("reading"))?;
        if count == 0 {
            return Ok(writer);
        }
        writer.hash_already_transferred_bytes(&buffer[..count]);
    }
}

/// Starts a download from scratch, truncating any partial file.
pub(crate) fn start_download(path: &Path) -> ImageResult<DownloadWriter> {
    let file = File::create(path).map_err(ImageError::wrap_file_error("making", path))?;
    Ok(HashingStream::new(BufWriter::with_capacity(BUFFER_BYTES, GuardedImageFile::from(file))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn a_download_goes_on_where_it_ended() {
        let dir = tempfile::tempdir().unwrap();
        let file = partial_download_path(dir.path(), &Digest::compute(b"whole"));
        let mut first = open_for_resume(&file, 5).unwrap();
        first.write_all(b"who").unwrap();
        drop(first);
        let mut second = open_for_resume(&file, 5).unwrap();
        assert_eq!(second.byte_count(), 3);
        second.write_all(b"le").unwrap();
        second.flush().unwrap();
        assert_eq!(second.finish().1, Digest::compute(b"whole"));
        assert_eq!(std::fs::read(&file).unwrap(), b"whole");
        assert_eq!(open_for_resume(&file, 4).unwrap().byte_count(), 0, "longer than the blob can be");
    }

    #[test]
    fn old_beginnings_go() {
        let dir = tempfile::tempdir().unwrap();
        let file = partial_download_path(dir.path(), &Digest::compute(b"x"));
        drop(open_for_resume(&file, 1).unwrap());
        let now = SystemTime::now();
        remove_expired_downloads(dir.path(), now);
        assert!(file.exists());
        remove_expired_downloads(dir.path(), now + AGE_MAX + Duration::from_secs(60));
        assert!(!file.exists());
    }
}
