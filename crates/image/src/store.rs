//! The on-disk image store and its crash-consistency rules.
//!
//! `repositories.json` alone defines which images exist. It is replaced atomically, after everything it refers to is on
//! disk. Unreferenced blobs and layers are removed at startup or with the last image that used them. A
//! [`GcProtectionGuard`] protects content that work in progress needs.

use super::config::ImageConfig;
use super::dir_walk;
use super::error::{ImageError, ImageResult};
use super::index::{ImageIndex, ImageRecord, LayerRecord};
use skep_fs::state_file;
use skep_model::Timestamp;
use skep_model::image::ImageReference;
use skep_os::lock_ignoring_poison;
use skep_os::{AtomicFile, Durability};
use skep_registry::{Digest, FetchedManifest, HashingStream, JSON_BYTES_MAX, chain_ids};
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};

pub(super) const LAYER_FILE: &str = "layer.json";
const REMOVAL_THREADS_MAX: usize = 4;

/// The image store's directories, index and locks.
#[derive(Debug)]
pub(crate) struct ContentStore {
    root: PathBuf,
    index: RwLock<Arc<ImageIndex>>,
    /// Serializes updates of the image index. It is held from writing the new index to disk until the in-memory index
    /// has been replaced. Code that also locks `pins` must take this lock first.
    changing: Mutex<()>,
    /// Reference counts of the layers (by chain ID) and blobs that work in progress is protecting from garbage
    /// collection.
    pins: Mutex<HashMap<Digest, usize>>,
    /// A lock for each digest, so that the same layer or blob is not downloaded or unpacked twice at the same time.
    work_lock: Mutex<HashMap<Digest, Weak<tokio::sync::Mutex<()>>>>,
    temporary: AtomicU64,
    /// The number of layers and large blobs written so far. The field `synced` holds this counter's value at the last
    /// flush to disk, so another flush is needed whenever the two differ.
    written: AtomicU64,
    synced: Mutex<u64>,
    /// Newest first. A look-up and a failed pull store no image that would keep them.
    pub(crate) recent_manifests: Mutex<VecDeque<FetchedManifest>>,
}

/// Protects a layer or blob from garbage collection until dropped.
#[derive(Debug)]
pub(crate) struct GcProtectionGuard {
    store: Arc<ContentStore>,
    digest: Digest,
}

impl Drop for GcProtectionGuard {
    fn drop(&mut self) {
        self.store.unpin(&self.digest);
    }
}

/// A file or directory in `tmp/`, removed unless moved elsewhere.
#[derive(Debug)]
pub struct TemporaryPath(PathBuf);

impl TemporaryPath {
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TemporaryPath {
    fn drop(&mut self) {
        if let Err(error) = dir_walk::remove_path_recursively(&self.0) {
            // The next start empties tmp/.
            tracing::warn!(%error, "cannot remove a temporary file of the image store");
        }
    }
}

impl ContentStore {
    /// Creates a store whose index is not loaded yet.
    pub(super) fn new(root: PathBuf) -> Self {
        Self {
            root,
            index: RwLock::default(),
            changing: Mutex::default(),
            pins: Mutex::default(),
            work_lock: Mutex::default(),
            temporary: AtomicU64::new(0),
            written: AtomicU64::new(0),
            synced: Mutex::default(),
            recent_manifests: Mutex::default(),
        }
    }

    // --- paths ---

    pub(crate) fn root_dir(&self) -> &Path {
        &self.root
    }

    pub(super) fn index_path(&self) -> PathBuf {
        self.root.join("repositories.json")
    }

    pub(crate) fn blob_path(&self, digest: &Digest) -> PathBuf {
        self.root.join("blobs/sha256").join(digest.hex())
    }

    pub(crate) fn layer_path(&self, chain_id: &Digest) -> PathBuf {
        self.root.join("layers").join(chain_id.hex())
    }

    /// Returns the directory with a layer's unpacked content.
    pub(crate) fn layer_diff_dir(&self, chain_id: &Digest) -> PathBuf {
        self.layer_path(chain_id).join("diff")
    }

    /// Returns an always-empty directory, used as the lower layer of an image without layers.
    pub(crate) fn empty_layer_dir(&self) -> PathBuf {
        self.root.join("empty")
    }

    /// Returns an unused path in `tmp/`.
    pub(crate) fn new_temp_path(&self) -> TemporaryPath {
        let number = self.temporary.fetch_add(1, Ordering::Relaxed);
        TemporaryPath(self.root.join("tmp").join(number.to_string()))
    }

    // --- the index ---

    /// Returns a snapshot of the index.
    pub(crate) fn index(&self) -> Arc<ImageIndex> {
        Arc::clone(&self.index.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Applies a change to the index, writing it to disk before it becomes visible. Blocking.
    pub(crate) fn update_index<T, E: From<ImageError>>(
        &self,
        change: impl FnOnce(&mut ImageIndex) -> Result<T, E>,
    ) -> Result<T, E> {
        let _changing = lock_ignoring_poison(&self.changing);
        let mut next = (*self.index()).clone();
        let outcome = change(&mut next)?;
        let bytes = serde_json::to_vec_pretty(&next.to_index_file()).map_err(|e| ImageError::Archive(e.to_string()))?;
        let path = self.index_path();
        let written = state_file::write_json_atomically(&path, &bytes, Durability::Durable);
        written.map_err(ImageError::wrap_file_error("writing", &path))?;
        self.replace_index(next);
        Ok(outcome)
    }

    /// Adds an unpacked layer to the in-memory index. The index file is not rewritten, because each layer is recorded
    /// on disk in its own `layer.json`.
    pub(crate) fn add_layer(&self, layer: LayerRecord) {
        let _changing = lock_ignoring_poison(&self.changing);
        let mut next = (*self.index()).clone();
        next.insert_layer(layer);
        self.replace_index(next);
    }

    pub(super) fn replace_index(&self, next: ImageIndex) {
        *self.index.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(next);
    }

    /// Adds the image whose config is `blob`, tags it with `names`, and returns its ID. Blocking.
    ///
    /// The caller must protect the image's layers from garbage collection until this returns.
    pub(crate) fn add_image(
        self: &Arc<Self>,
        blob: &[u8],
        parent: Option<Digest>,
        names: Vec<ImageReference>,
        now: Timestamp,
    ) -> ImageResult<Digest> {
        let config = Arc::new(ImageConfig::parse(blob)?);
        let id = Digest::compute(blob);
        let _pin = self.protect_from_gc(&id);
        self.put_blob(blob)?;
        self.sync_to_disk()?;
        self.update_index(|index| {
            check_layers_exist(index, Some(&*config))?;
            index.add_image(&id, config, ImageRecord { parent, ..ImageRecord::default() });
            index.set_image_added_time(&id, now);
            for name in names {
                index.set_reference(name, &id, now);
            }
            Ok(id)
        })
    }

    /// Adds a chain of images, each based on the previous one, with as few disk flushes as possible. Blocking.
    pub(crate) fn add_image_chain(
        self: &Arc<Self>,
        blobs: &[Vec<u8>],
        parent: Option<Digest>,
    ) -> ImageResult<Vec<Digest>> {
        let configs =
            blobs.iter().map(|blob| ImageConfig::parse(blob).map(Arc::new)).collect::<ImageResult<Vec<_>>>()?;
        let ids: Vec<Digest> = blobs.iter().map(|blob| Digest::compute(blob)).collect();
        let _pins: Vec<GcProtectionGuard> = ids.iter().map(|id| self.protect_from_gc(id)).collect();
        for (blob, id) in blobs.iter().zip(&ids) {
            self.put_blob_without_dir_sync(blob, id)?;
        }
        let directory = self.root.join("blobs/sha256");
        let synced = File::open(&directory).and_then(|directory| directory.sync_all());
        synced.map_err(ImageError::wrap_file_error("syncing", &directory))?;
        self.sync_to_disk()?;
        self.update_index(|index| {
            check_layers_exist(index, configs.last().map(|config| &**config))?;
            let mut parent = parent;
            for (config, id) in configs.into_iter().zip(&ids) {
                let record = ImageRecord { parent: parent.replace(id.clone()), ..ImageRecord::default() };
                index.add_image(id, config, record);
            }
            Ok::<_, ImageError>(())
        })?;
        Ok(ids)
    }

    /// Stores the manifests that an image was pulled or pushed with. The callback `name` runs within the same index
    /// update, so that it can set the image's tag and digest references. Blocking.
    pub(crate) fn store_manifests(
        self: &Arc<Self>,
        id: &Digest,
        manifests: &[Vec<u8>],
        name: impl FnOnce(&mut ImageIndex),
    ) -> ImageResult<()> {
        let digests: Vec<Digest> = manifests.iter().map(|body| Digest::compute(body)).collect();
        let _pins: Vec<GcProtectionGuard> = digests.iter().map(|digest| self.protect_from_gc(digest)).collect();
        // Their directory entries need not be durable: losing them only makes the image harder to share.
        manifests.iter().zip(&digests).try_for_each(|(body, digest)| self.put_blob_without_dir_sync(body, digest))?;
        self.update_index(|index| {
            if index.image_if_complete(id).is_none() {
                return Err(ImageError::Archive("the image was removed while it was pulled".into()));
            }
            index.add_manifests(id, digests);
            name(index);
            Ok(())
        })
    }

    /// Writes a blob and syncs its content, but not its directory entry.
    fn put_blob_without_dir_sync(&self, bytes: &[u8], digest: &Digest) -> ImageResult<()> {
        let path = self.blob_path(digest);
        // Stage under a unique name, because two pulls may store the same blob at once.
        let staged = self.new_temp_path();
        let written = AtomicFile::new(staged.path()).durability(Durability::Whole).write(bytes);
        let written = written.and_then(|()| std::fs::rename(staged.path(), &path));
        written.map_err(ImageError::wrap_file_error("storing", &path))
    }

    // --- blobs ---

    pub(crate) fn has_blob(&self, digest: &Digest) -> bool {
        self.blob_path(digest).exists()
    }

    /// Stores bytes under their digest.
    pub(crate) fn put_blob(&self, bytes: &[u8]) -> ImageResult<Digest> {
        let digest = Digest::compute(bytes);
        let path = self.blob_path(&digest);
        self.put_blob_without_dir_sync(bytes, &digest)?;
        let synced = std::fs::File::open(path.with_file_name(".")).and_then(|directory| directory.sync_all());
        synced.map_err(ImageError::wrap_file_error("storing", &path))?;
        Ok(digest)
    }

    /// Moves a completed file into the blob store.
    pub(crate) fn move_blob_into_store(&self, from: &Path, digest: &Digest) -> ImageResult<()> {
        let path = self.blob_path(digest);
        std::fs::rename(from, &path).map_err(ImageError::wrap_file_error("storing", &path))?;
        self.written.fetch_add(1, Ordering::AcqRel);
        Ok(())
    }

    /// Reads a config and checks it against its digest.
    pub(crate) fn read_json_blob(&self, digest: &Digest) -> ImageResult<Vec<u8>> {
        let path = self.blob_path(digest);
        let file = File::open(&path).map_err(ImageError::wrap_file_error("opening", &path))?;
        let mut reader = HashingStream::new(file);
        let bytes =
            read_with_size_limit(&mut reader, JSON_BYTES_MAX).map_err(ImageError::wrap_file_error("reading", &path))?;
        let (_, actual, _) = reader.finish();
        if actual != *digest {
            return Err(ImageError::DigestMismatch { expected: digest.to_string(), actual: actual.to_string() });
        }
        Ok(bytes)
    }

    // --- layers ---

    /// Moves a completed layer directory (containing `diff/`) into the store. If the layer was added concurrently, the
    /// existing one is kept.
    pub(crate) fn move_layer_into_store(&self, from: &Path, layer: LayerRecord) -> ImageResult<()> {
        write_layer_json(from, &layer)?;
        let path = self.layer_path(&layer.chain_id);
        match std::fs::rename(from, &path) {
            Ok(()) => {}
            Err(e) if matches!(e.raw_os_error(), Some(libc::EEXIST | libc::ENOTEMPTY)) => return Ok(()),
            Err(e) => return Err(ImageError::wrap_file_error("storing", &path)(e)),
        }
        self.written.fetch_add(1, Ordering::AcqRel);
        self.add_layer(layer);
        Ok(())
    }

    /// Updates an existing layer's record, such as after compressing it.
    pub(crate) fn update_layer(&self, layer: LayerRecord) -> ImageResult<()> {
        write_layer_json(&self.layer_path(&layer.chain_id), &layer)?;
        self.add_layer(layer);
        Ok(())
    }

    // --- pins and collection ---

    pub(crate) fn protect_from_gc(self: &Arc<Self>, digest: &Digest) -> GcProtectionGuard {
        self.add_gc_protection(digest);
        GcProtectionGuard { store: Arc::clone(self), digest: digest.clone() }
    }

    /// Protects a layer or blob from garbage collection until [`ContentStore::unpin`] is called, without returning a
    /// guard.
    pub(crate) fn add_gc_protection(&self, digest: &Digest) {
        *lock_ignoring_poison(&self.pins).entry(digest.clone()).or_default() += 1;
    }

    pub(crate) fn unpin(&self, digest: &Digest) {
        let mut pins = lock_ignoring_poison(&self.pins);
        if let Some(count) = pins.get_mut(digest) {
            *count -= 1;
            if *count == 0 {
                pins.remove(digest);
            }
        }
    }

    /// Returns the lock to hold while downloading or unpacking the content with this digest, so that the same work is
    /// not done twice concurrently.
    pub(crate) fn per_digest_mutex(&self, digest: &Digest) -> Arc<tokio::sync::Mutex<()>> {
        let mut work_lock = lock_ignoring_poison(&self.work_lock);
        work_lock.retain(|_, held| held.strong_count() > 0);
        if let Some(held) = work_lock.get(digest).and_then(Weak::upgrade) {
            return held;
        }
        let fresh = Arc::default();
        work_lock.insert(digest.clone(), Arc::downgrade(&fresh));
        fresh
    }

    /// Removes the layers and blobs that no image uses and no [`GcProtectionGuard`] protects. Returns the chain IDs of
    /// the removed layers. Blocking.
    pub(crate) fn collect_garbage(&self) -> ImageResult<Vec<Digest>> {
        let mut removed = Vec::new();
        let mut waste = Vec::new();
        {
            let _changing = lock_ignoring_poison(&self.changing);
            let pins = lock_ignoring_poison(&self.pins);
            let mut next = (*self.index()).clone();
            for layer in next.take_unused_layers(|chain_id| pins.contains_key(chain_id)) {
                waste.push(self.move_to_temp_dir(&self.layer_path(&layer.chain_id))?);
                removed.push(layer.chain_id.clone());
            }
            let kept: BTreeSet<PathBuf> =
                next.used_blobs().iter().chain(pins.keys()).map(|digest| self.blob_path(digest)).collect();
            for path in list_directory(&self.root.join("blobs/sha256"))? {
                if !kept.contains(&path) {
                    waste.push(self.move_to_temp_dir(&path)?);
                }
            }
            self.replace_index(next);
        }
        remove_in_parallel(waste);
        Ok(removed)
    }

    fn move_to_temp_dir(&self, path: &Path) -> ImageResult<TemporaryPath> {
        let temporary = self.new_temp_path();
        std::fs::rename(path, temporary.path()).map_err(ImageError::wrap_file_error("removing", path))?;
        Ok(temporary)
    }

    // --- durability ---

    /// Flushes all layers and blobs stored so far to disk. Uses one `syncfs`, because that is far cheaper than an fsync
    /// per unpacked file.
    pub(crate) fn sync_to_disk(&self) -> ImageResult<()> {
        let mut synced = lock_ignoring_poison(&self.synced);
        let written = self.written.load(Ordering::Acquire);
        if *synced < written {
            let root = dir_walk::open_root_dir(&self.root)?;
            rustix::fs::syncfs(&root).map_err(|e| ImageError::wrap_file_error("syncing", &self.root)(e.into()))?;
            *synced = written;
        }
        Ok(())
    }
}

/// Removes the files of several layers at once, because a removal mostly waits for the disk.
fn remove_in_parallel(paths: Vec<TemporaryPath>) {
    let helpers = paths.len().min(REMOVAL_THREADS_MAX).saturating_sub(1);
    let queue = Mutex::new(paths);
    let next = || lock_ignoring_poison(&queue).pop();
    let remove_all = || std::iter::from_fn(next).for_each(drop);
    std::thread::scope(|scope| {
        for _ in 0..helpers {
            if let Err(error) = std::thread::Builder::new().spawn_scoped(scope, remove_all) {
                tracing::debug!(%error, "removing layers with fewer threads");
            }
        }
        remove_all();
    });
}

/// Checks that an image's layers are still in the index, because removing another image may have deleted them since the
/// caller looked them up.
fn check_layers_exist(index: &ImageIndex, config: Option<&ImageConfig>) -> ImageResult<()> {
    let chain = config.map(|config| chain_ids(&config.rootfs.diff_ids)).unwrap_or_default();
    match chain.iter().find(|layer| index.layer(layer).is_none()) {
        Some(missing) => Err(ImageError::Config(format!("layer {missing} is not in the store"))),
        None => Ok(()),
    }
}

/// Replaces a layer's `layer.json` atomically. The file is not synced to disk until an image that uses the layer is
/// added.
pub(super) fn write_layer_json(directory: &Path, layer: &LayerRecord) -> ImageResult<()> {
    let bytes = serde_json::to_vec(layer).map_err(|e| ImageError::Archive(e.to_string()))?;
    let path = directory.join(LAYER_FILE);
    let file = AtomicFile::new(&path).mode(0o666).durability(Durability::Volatile);
    file.write(&bytes).map_err(ImageError::wrap_file_error("writing", &path))
}

/// Sets a directory's mode to 0755, so that containers can read it regardless of our umask.
pub(crate) fn make_world_readable(path: &Path) -> ImageResult<()> {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755))
        .map_err(ImageError::wrap_file_error("setting the mode of", path))
}

fn list_directory(directory: &Path) -> ImageResult<Vec<PathBuf>> {
    let failed = |e| ImageError::wrap_file_error("listing", directory)(e);
    std::fs::read_dir(directory).map_err(failed)?.map(|entry| Ok(entry.map_err(failed)?.path())).collect()
}

/// Reads to the end, failing if there are more than `limit` bytes.
pub(crate) fn read_with_size_limit(reader: impl Read, limit: u64) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    reader.take(limit + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit {
        return Err(std::io::Error::other(format!("more than {limit} bytes")));
    }
    Ok(bytes)
}

#[cfg(test)]
#[path = "store_tests.rs"]
pub(crate) mod tests;
