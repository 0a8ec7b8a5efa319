//! Downloads one layer, resuming after interruptions, and verifies it before adding it to the blob store.

use super::super::error::{ImageError, ImageResult};
use super::super::manifest::Descriptor;
use super::super::partial_downloads::{self, Writer};
use super::super::store::{Pin, Store};
use super::{blocking, on_registry_thread, report, try_report};
use crate::progress::ProgressSender;
use bytes::Bytes;
use reqwest::StatusCode;
use skep_registry::{Client, Digest, RegistryError, RegistryResult, read_chunk};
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
pub(crate) fn backoff(attempt: u32) -> Duration {
    BACKOFF_MIN.saturating_mul(1 << attempt.min(10)).min(BACKOFF_MAX)
}

/// A message to the thread that writes a downloading blob to disk.
enum WriterMessage {
    Data(Bytes),
    /// The registry is sending the blob from the beginning instead of resuming, so the data written so far must be
    /// discarded.
    Restart,
}

/// Downloads a blob unless the store already has it. The returned pin protects the blob from garbage collection.
pub(crate) async fn download(
    store: Arc<Store>,
    client: Arc<Client>,
    layer: Descriptor,
    progress: ProgressSender,
) -> RegistryResult<Pin> {
    let id = layer.digest.short().to_owned();
    let work_lock = store.work_lock(&layer.digest);
    // If another pull is fetching the same blob, wait for it and reuse the result.
    let turn = work_lock.lock().await;
    let pin = store.pin(&layer.digest);
    if !store.has_blob(&layer.digest) {
        let path = partial_downloads::path(store.root(), &layer.digest);
        let resumed = receive(&client, &layer, &path, &id, &progress).await?;
        if let Err(error) = resumed.check(&layer) {
            remove(path.clone()).await;
            if resumed.began_at == 0 {
                return Err(error.into());
            }
            // The resumed part may have been corrupt, so retry from scratch.
            let restarted = receive(&client, &layer, &path, &id, &progress).await?;
            if let Err(error) = restarted.check(&layer) {
                remove(path).await;
                return Err(error.into());
            }
        }
        try_report(&progress, &id, "Verifying Checksum", 0, 0)?;
        let path = partial_downloads::path(store.root(), &layer.digest);
        let store = Arc::clone(&store);
        let digest = layer.digest.clone();
        blocking(move || store.move_blob_into_store(&path, &digest)).await?;
    }
    drop(turn);
    report(&progress, Some(&id), "Download complete", 0, 0).await?;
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
    fn check(&self, layer: &Descriptor) -> ImageResult<()> {
        check(layer, self.digest.clone(), self.size)
    }
}

/// Downloads the rest of a blob into the partial file at `path`. On failure the file is kept for the next attempt to
/// resume, unless its content is known to be wrong.
async fn receive(
    client: &Client,
    layer: &Descriptor,
    path: &Path,
    id: &str,
    progress: &ProgressSender,
) -> RegistryResult<DownloadedBlob> {
    let file = path.to_owned();
    let size = layer.size;
    let out = blocking(move || partial_downloads::open(&file, size)).await?;
    let began_at = out.bytes();
    let (sender, receiver) = mpsc::channel(CHUNKS_AHEAD);
    let file = path.to_owned();
    let writer = on_registry_thread(move || write(&file, out, receiver));
    let fetcher = async {
        let outcome = fetch(client, layer, id, &sender, progress, began_at).await;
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
                remove(path.to_owned()).await;
            }
            Err(failure)
        }
    }
}

async fn remove(path: PathBuf) {
    // A leftover file fails its digest check later or expires after a day.
    let _ = tokio::task::spawn_blocking(move || std::fs::remove_file(path)).await;
}

fn check(layer: &Descriptor, actual: Digest, size: u64) -> ImageResult<()> {
    if actual != layer.digest {
        return Err(ImageError::DigestMismatch { expected: layer.digest.to_string(), actual: actual.to_string() });
    }
    if layer.size != 0 && size != layer.size {
        return Err(ImageError::Limit(format!("layer {actual}: {size} bytes instead of {}", layer.size)));
    }
    Ok(())
}

fn write(path: &Path, mut out: Writer, mut pieces: mpsc::Receiver<WriterMessage>) -> ImageResult<(Digest, u64)> {
    while let Some(piece) = pieces.blocking_recv() {
        match piece {
            WriterMessage::Data(data) => out.write_all(&data).map_err(ImageError::file("writing", path))?,
            WriterMessage::Restart => out = partial_downloads::start_download(path)?,
        }
    }
    out.flush().map_err(ImageError::file("writing", path))?;
    let (_, digest, size) = out.finish();
    Ok((digest, size))
}

/// Fetches the whole blob, reconnecting and resuming if necessary.
async fn fetch(
    client: &Client,
    layer: &Descriptor,
    id: &str,
    pieces: &mpsc::Sender<WriterMessage>,
    progress: &ProgressSender,
    began_at: u64,
) -> RegistryResult<()> {
    let mut received = began_at;
    let mut attempt = 0;
    let mut tries = 0;
    while received < layer.size || layer.size == 0 {
        let before = received;
        tries += 1;
        let Err(failure) = fetch_once(client, layer, id, pieces, progress, &mut received).await else {
            return Ok(());
        };
        attempt = if received > before { 1 } else { attempt + 1 };
        if !failure.is_transient() || attempt >= client.transfers.attempts_max || tries >= ATTEMPTS_TOTAL_MAX {
            return Err(failure);
        }
        let pause = backoff(attempt);
        tracing::info!(layer = id, %failure, attempt, "a layer download was interrupted and will be resumed");
        try_report(progress, id, &format!("Retrying in {} seconds", pause.as_secs().max(1)), 0, 0)?;
        tokio::time::sleep(pause).await;
    }
    Ok(())
}

async fn fetch_once(
    client: &Client,
    layer: &Descriptor,
    id: &str,
    pieces: &mpsc::Sender<WriterMessage>,
    progress: &ProgressSender,
    received: &mut u64,
) -> RegistryResult<()> {
    let closed = |_| RegistryError::from(ImageError::Limit("the layer could not be written".into()));
    let mut response = client.blob(&layer.digest, *received).await?;
    if *received > 0 && response.status() != StatusCode::PARTIAL_CONTENT {
        *received = 0;
        pieces.send(WriterMessage::Restart).await.map_err(closed)?;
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
        pieces.send(WriterMessage::Data(data)).await.map_err(closed)?;
        if *received >= reported + step {
            reported = *received;
            try_report(progress, id, "Downloading", *received, layer.size)?;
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
