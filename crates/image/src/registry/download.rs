//! Downloads one layer, resuming after interruptions, and verifies it before adding it to the blob store.

use super::super::error::{ImageError, ImageResult};
use super::super::manifest::Descriptor;
use super::super::partial_downloads::{self, DownloadWriter};
use super::super::store::{ContentStore, GcProtectionGuard};
use super::{report_progress, run_on_blocking_pool, run_on_dedicated_thread, try_report_progress};
use crate::progress::ProgressSender;
use bytes::Bytes;
use reqwest::StatusCode;
use skep_registry::{Digest, RegistryClient, RegistryError, RegistryResult, read_chunk};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// Maximum total attempts per layer, even if each one makes a little progress.
const ATTEMPTS_TOTAL_MAX: u32 = 100;
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(15);
/// Capacity of the queue of chunks received but not yet written.
const CHUNKS_AHEAD: usize = 32;
/// Maximum number of progress reports per layer.
const REPORTS_PER_LAYER: u64 = 100;
const REPORT_BYTES_MIN: u64 = 256 * 1024;

/// Returns the back-off before attempt number `attempt`, counted from 1.
pub(crate) fn retry_delay(attempt: u32) -> Duration {
    BACKOFF_MIN.saturating_mul(1 << attempt.min(10)).min(BACKOFF_MAX)
}

/// Fetches an image's config, with as many attempts as a layer gets.
pub(super) async fn download_config(client: &RegistryClient, digest: &Digest) -> RegistryResult<Vec<u8>> {
    for attempt in 1..client.transfers.attempts_max {
        match client.fetch_small_blob(digest).await {
            Err(failure) if failure.is_transient() => {
                tokio::time::sleep(retry_delay(attempt).max(failure.retry_after())).await
            }
            outcome => return outcome,
        }
    }
    client.fetch_small_blob(digest).await
}

/// A message to the thread that writes a downloading blob to disk.
enum BlobWriterMessage {
    Data(Bytes),
    /// The registry is sending the blob from the beginning instead of resuming, so the data written so far must be
    /// discarded.
    Restart,
}

/// Downloads a blob unless the store already has it. Returns a guard that protects the blob from garbage collection.
pub(crate) async fn download_blob(
    store: Arc<ContentStore>,
    client: Arc<RegistryClient>,
    layer: Descriptor,
    progress: ProgressSender,
) -> RegistryResult<GcProtectionGuard> {
    let id = layer.digest.short_hex().to_owned();
    let work_lock = store.per_digest_mutex(&layer.digest);
    // If another pull is fetching the same blob, wait for it and reuse the result.
    let turn = work_lock.lock().await;
    let pin = store.protect_from_gc(&layer.digest);
    if !store.has_blob(&layer.digest) {
        let path = partial_downloads::partial_download_path(store.root_dir(), &layer.digest);
        let resumed = resume_download(&client, &layer, &path, &id, &progress).await?;
        if let Err(error) = resumed.verify(&layer) {
            remove_partial_file(path.clone()).await;
            if resumed.began_at == 0 {
                return Err(error.into());
            }
            // The resumed part may have been corrupt, so retry from scratch.
            let restarted = resume_download(&client, &layer, &path, &id, &progress).await?;
            if let Err(error) = restarted.verify(&layer) {
                remove_partial_file(path).await;
                return Err(error.into());
            }
        }
        try_report_progress(&progress, &id, "Verifying Checksum", 0, 0)?;
        let path = partial_downloads::partial_download_path(store.root_dir(), &layer.digest);
        let store = Arc::clone(&store);
        let digest = layer.digest.clone();
        run_on_blocking_pool(move || store.move_blob_into_store(&path, &digest)).await?;
    }
    drop(turn);
    report_progress(&progress, Some(&id), "Download complete", 0, 0).await?;
    Ok(pin)
}

/// The result of a download.
struct DownloadedBlob {
    digest: Digest,
    size: u64,
    /// The offset at which the download was resumed.
    began_at: u64,
}

impl DownloadedBlob {
    fn verify(&self, layer: &Descriptor) -> ImageResult<()> {
        verify_digest_and_size(layer, self.digest.clone(), self.size)
    }
}

/// Downloads the rest of a blob into the partial file at `path`. On failure the file is kept for the next attempt to
/// resume, unless its content is known to be wrong.
async fn resume_download(
    client: &RegistryClient,
    layer: &Descriptor,
    path: &Path,
    id: &str,
    progress: &ProgressSender,
) -> RegistryResult<DownloadedBlob> {
    let file = path.to_owned();
    let size = layer.size;
    let out = run_on_blocking_pool(move || partial_downloads::open_for_resume(&file, size)).await?;
    let began_at = out.byte_count();
    let (sender, receiver) = mpsc::channel(CHUNKS_AHEAD);
    let file = path.to_owned();
    let writer = run_on_dedicated_thread(move || write_chunks_to_file(&file, out, receiver));
    let fetcher = async {
        let outcome = fetch_blob_with_retries(client, layer, id, &sender, progress, began_at).await;
        drop(sender);
        outcome
    };
    let (fetched, written) = tokio::join!(fetcher, writer);
    // Prefer the write error: in that case the fetch error only says that the channel closed.
    let written = written.and_then(|written| fetched.map(|()| written));
    match written {
        Ok((digest, size)) => Ok(DownloadedBlob { digest, size, began_at }),
        Err(failure) => {
            if matches!(failure, RegistryError::Content(_)) {
                remove_partial_file(path.to_owned()).await;
            }
            Err(failure)
        }
    }
}

async fn remove_partial_file(path: PathBuf) {
    // A leftover file fails its digest check later or expires after a day.
    let _ = tokio::task::spawn_blocking(move || std::fs::remove_file(path)).await;
}

fn verify_digest_and_size(layer: &Descriptor, actual: Digest, size: u64) -> ImageResult<()> {
    if actual != layer.digest {
        return Err(ImageError::DigestMismatch { expected: layer.digest.to_string(), actual: actual.to_string() });
    }
    if layer.size != 0 && size != layer.size {
        return Err(ImageError::Limit(format!("layer {actual}: {size} bytes instead of {}", layer.size)));
    }
    Ok(())
}

fn write_chunks_to_file(
    path: &Path,
    mut out: DownloadWriter,
    mut pieces: mpsc::Receiver<BlobWriterMessage>,
) -> ImageResult<(Digest, u64)> {
    while let Some(piece) = pieces.blocking_recv() {
        match piece {
            BlobWriterMessage::Data(data) => {
                out.write_all(&data).map_err(ImageError::wrap_file_error("writing", path))?
            }
            BlobWriterMessage::Restart => out = partial_downloads::start_download(path)?,
        }
    }
    out.flush().map_err(ImageError::wrap_file_error("writing", path))?;
    let (_, digest, size) = out.finish();
    Ok((digest, size))
}

/// Fetches the whole blob, reconnecting and resuming if necessary.
async fn fetch_blob_with_retries(
    client: &RegistryClient,
    layer: &Descriptor,
    id: &str,
    pieces: &mpsc::Sender<BlobWriterMessage>,
    progress: &ProgressSender,
    began_at: u64,
) -> RegistryResult<()> {
    let mut received = began_at;
    let mut attempt = 0;
    let mut tries = 0;
    while received < layer.size || layer.size == 0 {
        let before = received;
        tries += 1;
        let Err(failure) = try_fetch_blob(client, layer, id, pieces, progress, &mut received).await else {
            return Ok(());
        };
        attempt = if received > before { 1 } else { attempt + 1 };
        if !failure.is_transient() || attempt >= client.transfers.attempts_max || tries >= ATTEMPTS_TOTAL_MAX {
            return Err(failure);
        }
        let pause = retry_delay(attempt).max(failure.retry_after());
        tracing::info!(layer = id, %failure, attempt, "a layer download was interrupted and will be resumed");
        try_report_progress(progress, id, &format!("Retrying in {} seconds", pause.as_secs().max(1)), 0, 0)?;
        tokio::time::sleep(pause).await;
    }
    Ok(())
}

async fn try_fetch_blob(
    client: &RegistryClient,
    layer: &Descriptor,
    id: &str,
    pieces: &mpsc::Sender<BlobWriterMessage>,
    progress: &ProgressSender,
    received: &mut u64,
) -> RegistryResult<()> {
    let closed = |_| RegistryError::from(ImageError::Limit("the layer could not be written".into()));
    let mut response = client.request_blob(&layer.digest, *received).await?;
    if *received > 0 && response.status() != StatusCode::PARTIAL_CONTENT {
        *received = 0;
        pieces.send(BlobWriterMessage::Restart).await.map_err(closed)?;
    }
    // The blob's total size according to the registry, if it states one.
    let offered = response.content_length().map(|length| length + *received);
    let step = (layer.size / REPORTS_PER_LAYER).max(REPORT_BYTES_MIN);
    let mut reported = 0;
    let place = format!("blob {}", layer.digest);
    loop {
        let chunk = tokio::select! {
            chunk = read_chunk(&mut response, &place) => chunk?,
            // Stop promptly, because another pull may be waiting for this layer.
            () = progress.closed() => return Err(RegistryError::Cancelled),
        };
        let Some(data) = chunk else { break };
        *received += data.len() as u64;
        if *received > layer.size {
            let why = format!("layer {}: more than the {} bytes it should have", layer.digest, layer.size);
            return Err(ImageError::Limit(why).into());
        }
        pieces.send(BlobWriterMessage::Data(data)).await.map_err(closed)?;
        if *received >= reported + step {
            reported = *received;
            try_report_progress(progress, id, "Downloading", *received, layer.size)?;
        }
    }
    if *received < layer.size && offered == Some(*received) {
        let why =
            format!("layer {}: the registry has {received} bytes, the manifest says {}", layer.digest, layer.size);
        return Err(ImageError::Limit(why).into());
    }
    if *received < layer.size {
        return Err(RegistryError::Unreachable(format!("layer {}: the connection was closed early", layer.digest)));
    }
    Ok(())
}
