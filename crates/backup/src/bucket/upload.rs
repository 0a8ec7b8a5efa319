//! S3 multipart uploads. An object appears in the bucket only once its upload is completed.

use super::S3Bucket;
use super::transport::S3Error;
use http::StatusCode;
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path;
use object_store::{MultipartId, ObjectStoreExt};
use skep_model::{Error, Result};

const PART_BYTES_MIN: u64 = 8 << 20;
/// The part size of a multipart upload whose total size is unknown. With S3's limit of 10,000 parts, this allows
/// objects of up to 625 GiB.
const PART_BYTES_DEFAULT: usize = 64 << 20;
const PARTS_MAX: u64 = 10_000;
/// The factor by which a volume's size is multiplied when choosing the upload's part size. The margin is needed because
/// the archive can be larger than the volume, and the volume may grow while it is read.
const SIZE_MARGIN_FACTOR: u64 = 2;

/// A multipart upload in progress. Dropping it aborts the upload.
pub(crate) struct MultipartUpload {
    bucket: S3Bucket,
    path: Path,
    id: MultipartId,
    is_open: bool,
    /// The size in bytes of every part but the last. It is fixed because some S3 servers require parts of equal size.
    part_bytes: usize,
    parts: Vec<PartId>,
    buffer: Vec<u8>,
    written_bytes: u64,
}

impl S3Bucket {
    pub(crate) async fn begin_upload(&self, name: &str) -> Result<MultipartUpload> {
        let path = self.object_path(name)?;
        let id = self.store.create_multipart(&path).await.map_err(|error| self.convert_object_store_error(&error))?;
        Ok(MultipartUpload {
            bucket: self.clone(),
            path,
            id,
            is_open: true,
            part_bytes: PART_BYTES_DEFAULT,
            parts: Vec::new(),
            buffer: Vec::new(),
            written_bytes: 0,
        })
    }

    /// Completes multipart uploads whose parts have all been sent, so that their objects appear in the bucket. If one
    /// fails, the objects already completed are deleted to avoid a partial backup, provided that the credentials allow
    /// deletion.
    pub(crate) async fn complete_uploads(&self, uploads: Vec<MultipartUpload>) -> Result<()> {
        let mut published = Vec::new();
        for mut upload in uploads {
            let parts = std::mem::take(&mut upload.parts);
            if let Err(error) = self.store.complete_multipart(&upload.path, &upload.id, parts).await
                && !self.was_completed(&upload, &error).await
            {
                self.delete_completed_uploads(&published).await;
                return Err(self.convert_object_store_error(&error));
            }
            upload.is_open = false;
            published.push(upload.path.clone());
            if self.has_lost(&upload).await {
                self.delete_completed_uploads(&published).await;
                return Err(Error::unavailable(format!(
                    "the bucket has accepted {}, but has not kept it: check the bucket and any proxy before it",
                    upload.path
                )));
            }
        }
        Ok(())
    }

    /// Whether the object of a completed upload is missing or has another size. Keys that may only write cannot tell.
    async fn has_lost(&self, upload: &MultipartUpload) -> bool {
        match self.store.head(&upload.path).await {
            Ok(object) => object.size != upload.written_bytes,
            Err(error) => {
                let status = S3Error::from_object_store_error(&error).status;
                tracing::debug!(key = %upload.path, ?status, "cannot read the size of a new backup");
                status == Some(StatusCode::NOT_FOUND)
            }
        }
    }

    /// If the response to a completion is lost, its retry finds no upload.
    async fn was_completed(&self, upload: &MultipartUpload, error: &object_store::Error) -> bool {
        S3Error::from_object_store_error(error).code == "NoSuchUpload"
            && self.store.head(&upload.path).await.is_ok_and(|object| object.size == upload.written_bytes)
    }

    async fn delete_completed_uploads(&self, paths: &[Path]) {
        for path in paths {
            if let Err(error) = self.store.delete(path).await {
                let error = self.convert_object_store_error(&error);
                tracing::warn!(key = %path, %error, "cannot remove a part of a failed backup");
            }
        }
    }

    async fn abort_upload(&self, path: &Path, id: &MultipartId) {
        if let Err(error) = self.store.abort_multipart(path, id).await {
            tracing::warn!(key = %path, error = %self.convert_object_store_error(&error), "cannot abort an upload");
        }
    }
}

impl MultipartUpload {
    /// Chooses the part size for the archive of a volume of about `bytes` bytes. Call this before the first write.
    pub(crate) fn set_expected_size(&mut self, bytes: u64) {
        self.part_bytes = choose_part_size(bytes);
    }

    pub(crate) async fn write(&mut self, mut data: &[u8]) -> Result<()> {
        self.written_bytes += data.len() as u64;
        while !data.is_empty() {
            let (taken, rest) = data.split_at(data.len().min(self.part_bytes - self.buffer.len()));
            self.buffer.extend_from_slice(taken);
            data = rest;
            if self.buffer.len() == self.part_bytes {
                self.flush().await?;
            }
        }
        Ok(())
    }

    /// Uploads the buffered data as one part. Only the last part may be short, so call this only at the end.
    pub(crate) async fn flush(&mut self) -> Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        if self.parts.len() as u64 == PARTS_MAX {
            return Err(Error::invalid(format!(
                "{} needs more than {PARTS_MAX} parts: back up to a directory",
                self.path
            )));
        }
        let content = std::mem::take(&mut self.buffer).into();
        let part = self.bucket.store.put_part(&self.path, &self.id, self.parts.len(), content).await;
        self.parts.push(part.map_err(|error| self.bucket.convert_object_store_error(&error))?);
        Ok(())
    }

    pub(super) async fn abort(mut self) {
        self.bucket.abort_upload(&self.path, &self.id).await;
        self.is_open = false;
    }
}

impl Drop for MultipartUpload {
    /// Aborts an unfinished upload, for example when a loss of leadership cancels the backup. If the daemon exits
    /// first, the next backup aborts it.
    fn drop(&mut self) {
        let Some(runtime) = tokio::runtime::Handle::try_current().ok().filter(|_| self.is_open) else { return };
        let bucket = self.bucket.clone();
        let path = self.path.clone();
        let id = self.id.clone();
        runtime.spawn(async move { bucket.abort_upload(&path, &id).await });
    }
}

pub(super) fn choose_part_size(content_bytes: u64) -> usize {
    let needed = content_bytes.saturating_mul(SIZE_MARGIN_FACTOR).div_ceil(PARTS_MAX);
    usize::try_from(needed.max(PART_BYTES_MIN).next_multiple_of(1 << 20)).unwrap_or(usize::MAX)
}
