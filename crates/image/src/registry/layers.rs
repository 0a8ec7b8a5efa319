//! Downloads and unpacks the missing layers of an image. Each layer has its own directory, so they are unpacked in
//! parallel and in any order.

use super::super::error::ImageError;
use super::super::manifest::Descriptor;
use super::super::store::{ContentStore, GcProtectionGuard};
use super::download::download_blob;
use super::{report_progress, run_on_dedicated_thread, try_report_progress};
use crate::progress::ProgressSender;
use skep_registry::{Digest, RegistryClient, RegistryError, RegistryResult, chain_ids};
use std::io::{self, Read};
use std::sync::Arc;
use tokio::sync::{RwLock, Semaphore};
use tokio::task::JoinSet;

const EXTRACT_REPORTS: u64 = 50;
/// Maximum number of layers that one pull unpacks at a time. It leaves CPUs for the containers of a large host.
const UNPACKS_MAX: usize = 4;

/// Adds the layers with these `diff_ids` to the store. Returns guards that protect them from garbage collection.
pub(super) async fn fetch_layers(
    store: &Arc<ContentStore>,
    client: &Arc<RegistryClient>,
    blobs: &[Descriptor],
    diff_ids: &[Digest],
    progress: &ProgressSender,
) -> RegistryResult<Vec<GcProtectionGuard>> {
    let chain = chain_ids(diff_ids);
    let pins = chain.iter().map(|chain_id| store.protect_from_gc(chain_id)).collect();
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let fetcher = Arc::new(LayerFetcher {
        store: Arc::clone(store),
        client: Arc::clone(client),
        progress: progress.clone(),
        download_slots: Semaphore::new(client.transfers.downloads_max),
        unpack_slots: Semaphore::new(cpus.min(UNPACKS_MAX)),
        unpacking: Arc::default(),
    });
    let mut missing = Vec::new();
    for (number, (blob, diff_id)) in blobs.iter().zip(diff_ids).enumerate() {
        let is_present = store.index().layer(&chain[number]).is_some();
        let status = if is_present { "Already exists" } else { "Pulling fs layer" };
        report_progress(progress, Some(blob.digest.short_hex()), status, 0, 0).await?;
        if !is_present {
            let below = number.checked_sub(1).map(|below| chain[below].clone());
            missing.push(MissingLayer { blob: blob.clone(), diff_id: diff_id.clone(), below });
        }
    }
    // Dropping the set aborts the downloads, also when this pull is cancelled.
    let mut tasks: JoinSet<_> = missing.into_iter().map(|layer| Arc::clone(&fetcher).fetch(layer)).collect();
    while let Some(ended) = tasks.join_next().await {
        if let Err(failure) = ended.unwrap_or(Err(RegistryError::Cancelled)) {
            tasks.shutdown().await;
            // The caller removes unused layers next, and would miss one that is added later.
            drop(fetcher.unpacking.write().await);
            return Err(failure);
        }
    }
    Ok(pins)
}

struct MissingLayer {
    blob: Descriptor,
    diff_id: Digest,
    /// The chain ID of the layer underneath.
    below: Option<Digest>,
}

struct LayerFetcher {
    store: Arc<ContentStore>,
    client: Arc<RegistryClient>,
    progress: ProgressSender,
    download_slots: Semaphore,
    unpack_slots: Semaphore,
    /// Each thread that unpacks a layer holds this lock for reading, because aborting its task does not stop it.
    unpacking: Arc<RwLock<()>>,
}

impl LayerFetcher {
    async fn fetch(self: Arc<Self>, layer: MissingLayer) -> RegistryResult<()> {
        let id = layer.blob.digest.short_hex().to_owned();
        let blob_pin = self.download(&layer.blob).await?;
        self.unpack(layer, blob_pin).await?;
        report_progress(&self.progress, Some(&id), "Pull complete", 0, 0).await
    }

    async fn download(&self, blob: &Descriptor) -> RegistryResult<GcProtectionGuard> {
        let _slot = self.download_slots.acquire().await;
        download_blob(Arc::clone(&self.store), Arc::clone(&self.client), blob.clone(), self.progress.clone()).await
    }

    async fn unpack(&self, layer: MissingLayer, blob_pin: GcProtectionGuard) -> RegistryResult<()> {
        let MissingLayer { blob, diff_id, below } = layer;
        let chain_id = Digest::chain_id(below.as_ref(), &diff_id);
        let turn = self.store.per_digest_mutex(&chain_id).lock_owned().await;
        // Another pull may have unpacked the layer meanwhile.
        if self.store.index().layer(&chain_id).is_some() {
            return Ok(());
        }
        let _slot = self.unpack_slots.acquire().await;
        let running = Arc::clone(&self.unpacking).read_owned().await;
        let store = Arc::clone(&self.store);
        let progress = self.progress.clone();
        run_on_dedicated_thread(move || {
            let _held = (blob_pin, turn, running);
            let path = store.blob_path(&blob.digest);
            let file = std::fs::File::open(&path).map_err(ImageError::wrap_file_error("opening", &path))?;
            let content = ProgressReader::new(file, &blob, progress);
            store.add_layer_from_blob(content, &blob.digest, blob.size, below.as_ref(), &diff_id).map(drop)
        })
        .await
    }
}

/// A blob reader that reports extraction progress.
struct ProgressReader<R> {
    inner: R,
    id: String,
    read: u64,
    total: u64,
    reported: u64,
    progress: ProgressSender,
}

impl<R: Read> ProgressReader<R> {
    fn new(inner: R, layer: &Descriptor, progress: ProgressSender) -> Self {
        let id = layer.digest.short_hex().to_owned();
        Self { inner, id, read: 0, total: layer.size, reported: 0, progress }
    }
}

impl<R: Read> Read for ProgressReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.read += count as u64;
        let is_end = count == 0 && self.reported < self.read;
        if is_end || self.read > self.reported + self.total / EXTRACT_REPORTS {
            self.reported = self.read;
            try_report_progress(&self.progress, &self.id, "Extracting", self.read, self.total)
                .map_err(|failure| io::Error::other(failure.to_string()))?;
        }
        Ok(count)
    }
}
