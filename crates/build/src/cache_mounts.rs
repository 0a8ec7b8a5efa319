//! The directories of `RUN --mount=type=cache`, which persist across builds and daemon restarts.
//!
//! Each cache is a directory in `<data root>/build/cache`, named by the hash of its ID, with the content in `data/` and
//! metadata in `cache.json`. Names starting with a dot are partly created or partly removed, and are deleted at
//! startup.

use super::error::{BuildError, BuildResult};
use super::layer_path_lookup;
use super::parse::CacheSharing;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use skep_fs::state_file;
use skep_model::Timestamp;
use skep_os::lock_ignoring_poison;
use skep_os::{Durability, now};
use std::collections::{BTreeSet, HashMap};
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::OwnedMutexGuard;
use walkdir::os::unix::MetadataExt;

const RECORD_FILE: &str = "cache.json";
const DATA: &str = "data";
/// Number of hash characters in a cache directory's name.
const NAME_LENGTH: usize = 25;
/// The unit of `st_blocks`, in bytes.
const BLOCK_BYTES: u64 = 512;

/// A build step's request for a cache mount.
#[derive(Debug, Clone)]
pub(crate) struct CacheMountSpec {
    pub(crate) id: String,
    /// The mount target, used only for display.
    pub(crate) target: String,
    pub(crate) sharing: CacheSharing,
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

/// The initial content of a new cache mount: the layers of an image (topmost first), and the path of the directory in
/// that image to copy.
pub(crate) type InitialCacheContent = (Vec<PathBuf>, String);

/// Metadata and size of a cache mount on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CacheMountInfo {
    pub id: String,
    pub description: String,
    pub created: Timestamp,
    pub last_used: Timestamp,
    pub uses: u64,
    pub in_use: bool,
    /// Bytes on disk.
    pub size: u64,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct CacheUsageRecord {
    id: String,
    target: String,
    created: Timestamp,
    last_used: Timestamp,
    uses: u64,
}

/// Manages the cache mounts of one data root.
#[derive(Debug)]
pub(crate) struct CacheMounts {
    root: PathBuf,
    state: Mutex<CacheMountUsageTable>,
}

#[derive(Debug, Default)]
struct CacheMountUsageTable {
    /// Number of steps using each cache, by directory name.
    users: HashMap<String, usize>,
    locks: HashMap<String, Arc<tokio::sync::Mutex<()>>>,
    made: u64,
}

/// Handle to a cache in use. The cache cannot be pruned until the handle is dropped.
#[derive(Debug)]
pub(crate) struct CacheMount {
    caches: Arc<CacheMounts>,
    name: String,
    path: PathBuf,
}

/// The exclusive locks that one `RUN` step holds on its `sharing=locked` cache mounts. Dropping this releases them.
#[derive(Debug, Default)]
pub(crate) struct CacheLocks(#[expect(dead_code, reason = "held until dropped")] Vec<OwnedMutexGuard<()>>);

impl CacheMount {
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for CacheMount {
    fn drop(&mut self) {
        let mut state = self.caches.lock_state();
        if let Some(count) = state.users.get_mut(&self.name) {
            *count -= 1;
            if *count == 0 {
                state.users.remove(&self.name);
            }
        }
    }
}

impl CacheMounts {
    /// Opens the directory and removes partial caches left by a killed daemon. Blocking.
    pub(crate) fn open(root: PathBuf) -> Self {
        for entry in std::fs::read_dir(&root).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with('.')
                && let Err(error) = std::fs::remove_dir_all(entry.path())
            {
                tracing::warn!(%error, path = %entry.path().display(), "cannot remove an incomplete cache mount");
            }
        }
        Self { root, state: Mutex::default() }
    }

    /// Whether a step currently holds the lock on this cache.
    pub(crate) fn is_locked(&self, id: &str) -> bool {
        self.lock_state().locks.get(&cache_dir_name(id)).is_some_and(|lock| lock.try_lock().is_err())
    }

    /// Locks the caches with these IDs. Every step takes all its locks at once and in the same order, which prevents
    /// deadlocks.
    pub(crate) async fn lock(&self, ids: &BTreeSet<String>) -> CacheLocks {
        let mut held = Vec::new();
        for id in ids {
            let lock = Arc::clone(self.lock_state().locks.entry(cache_dir_name(id)).or_default());
            held.push(lock.lock_owned().await);
        }
        CacheLocks(held)
    }

    /// Returns the requested cache, creating it if needed. For `sharing=locked` the caller must already hold the lock.
    pub(crate) async fn acquire(
        self: &Arc<Self>,
        spec: CacheMountSpec,
        initial_content: Option<InitialCacheContent>,
    ) -> BuildResult<CacheMount> {
        let (id, name) = self.reserve_cache_dir(&spec);
        let path = self.root.join(&name).join(DATA);
        let mount = CacheMount { caches: Arc::clone(self), name, path };
        let caches = Arc::clone(self);
        let preparing = tokio::task::spawn_blocking(move || {
            caches.prepare_cache_dir(&mount.name, &id, &spec, initial_content)?;
            Ok(mount)
        });
        preparing.await.map_err(|error| BuildError::wrap_io_error("prepare a cache")(std::io::Error::other(error)))?
    }

    /// Marks the requested cache as in use, and returns its ID and directory name. With `sharing=private`, concurrent
    /// steps must not share a directory, so this picks a numbered instance of the cache that no other step is using.
    fn reserve_cache_dir(&self, spec: &CacheMountSpec) -> (String, String) {
        let mut state = self.lock_state();
        let mut number = 1;
        loop {
            let id = if number == 1 { spec.id.clone() } else { format!("{} #{number}", spec.id) };
            let name = cache_dir_name(&id);
            if spec.sharing != CacheSharing::Private || !state.users.contains_key(&name) {
                *state.users.entry(name.clone()).or_default() += 1;
                return (id, name);
            }
            number += 1;
        }
    }

    fn prepare_cache_dir(
        &self,
        name: &str,
        id: &str,
        spec: &CacheMountSpec,
        initial_content: Option<InitialCacheContent>,
    ) -> BuildResult<()> {
        let directory = self.root.join(name);
        let failed = || format!("prepare the cache {id}");
        let now = now();
        let record =
            CacheUsageRecord { id: id.to_owned(), target: spec.target.clone(), created: now, last_used: now, uses: 1 };
        if directory.exists() {
            // A damaged record is replaced.
            let known = read_usage_record(&directory);
            let record =
                known.map_or(record, |known| CacheUsageRecord { last_used: now, uses: known.uses + 1, ..known });
            return write_usage_record(&directory, &record).map_err(BuildError::wrap_io_error(failed()));
        }
        let new = self.root.join(format!(".new-{}", self.next_temp_dir_number()));
        let make = || -> std::io::Result<()> {
            std::fs::create_dir_all(new.join(DATA))?;
            std::fs::set_permissions(&new, Permissions::from_mode(0o700))?;
            std::os::unix::fs::chown(new.join(DATA), Some(spec.uid), Some(spec.gid))?;
            std::fs::set_permissions(new.join(DATA), Permissions::from_mode(spec.mode))
        };
        make().map_err(BuildError::wrap_io_error(failed()))?;
        if let Some((layers, path)) = initial_content {
            populate_cache(&layers, &path, &new.join(DATA))?;
        }
        write_usage_record(&new, &record).map_err(BuildError::wrap_io_error(failed()))?;
        match std::fs::rename(&new, &directory) {
            Ok(()) => Ok(()),
            // Another step created the cache first.
            Err(_) if directory.exists() => std::fs::remove_dir_all(&new).map_err(BuildError::wrap_io_error(failed())),
            Err(error) => Err(BuildError::wrap_io_error(failed())(error)),
        }
    }

    /// Lists all caches, least recently used first. Blocks while it measures their sizes.
    pub(crate) fn list(&self) -> Vec<CacheMountInfo> {
        let entries = std::fs::read_dir(&self.root).into_iter().flatten().flatten();
        let mut found: Vec<CacheMountInfo> = entries
            .filter_map(|entry| {
                let name = entry.file_name().into_string().ok().filter(|name| !name.starts_with('.'))?;
                let record = read_usage_record(&entry.path()).unwrap_or_default();
                let in_use = self.lock_state().users.contains_key(&name);
                let size = directory_disk_usage(&entry.path());
                let CacheUsageRecord { id, target, created, last_used, uses } = record;
                let description = format!("cached mount {target} from exec (id {id})");
                Some(CacheMountInfo { id: name, description, created, last_used, uses, in_use, size })
            })
            .collect();
        found.sort_by_key(|record| record.last_used);
        found
    }

    /// Removes a cache. Returns `false` if a step is using it. Blocking.
    pub(crate) fn remove(&self, name: &str) -> std::io::Result<bool> {
        let gone = self.root.join(format!(".gone-{}", self.next_temp_dir_number()));
        {
            // Holding the lock stops steps from starting to use the cache.
            let state = self.lock_state();
            if state.users.contains_key(name) {
                return Ok(false);
            }
            std::fs::rename(self.root.join(name), &gone)?;
        }
        std::fs::remove_dir_all(&gone)?;
        Ok(true)
    }

    fn next_temp_dir_number(&self) -> u64 {
        let mut state = self.lock_state();
        state.made += 1;
        state.made
    }

    fn lock_state(&self) -> MutexGuard<'_, CacheMountUsageTable> {
        // Poisoning is harmless: each count changes in a single step.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn cache_dir_name(id: &str) -> String {
    let mut name = hex::encode(Sha256::digest(id));
    name.truncate(NAME_LENGTH);
    name
}

/// Fills a new cache with the directory `path` of an image's layers.
fn populate_cache(layers: &[PathBuf], path: &str, data: &Path) -> BuildResult<()> {
    let layer_path_lookup::MergedLayerEntry::Directories(lower) = layer_path_lookup::find_in_layers(layers, path)?
    else {
        return Err(BuildError::Instruction(format!(
            "the source of a cache mount must be a directory, not a file: {path}"
        )));
    };
    if lower.is_empty() {
        return Ok(());
    }
    layer_path_lookup::copy_merged_layers(&lower, data)
}

/// Reads the usage statistics stored in a cache mount's directory. An unreadable file yields `None` rather than an
/// error, because builds do not depend on it.
fn read_usage_record(directory: &Path) -> Option<CacheUsageRecord> {
    let found = state_file::read_json(&directory.join(RECORD_FILE));
    found.inspect_err(|error| tracing::warn!(%error, "the usage record of a cache mount is unavailable")).ok().flatten()
}

fn write_usage_record(directory: &Path, record: &CacheUsageRecord) -> std::io::Result<()> {
    let path = directory.join(RECORD_FILE);
    if state_file::read_json::<CacheUsageRecord>(&path).is_err() {
        state_file::quarantine_damaged_file(&path)?;
    }
    // Several steps may use the cache concurrently.
    static WRITER: Mutex<()> = Mutex::new(());
    let _writer = lock_ignoring_poison(&WRITER);
    state_file::write_json_atomically(&path, &serde_json::to_vec(record)?, Durability::Volatile)
}

/// Returns a directory's disk usage in bytes, ignoring files that disappear meanwhile.
pub(crate) fn directory_disk_usage(directory: &Path) -> u64 {
    let entries = skep_fs::walk_tree(directory).into_iter().flatten();
    entries.filter_map(|entry| entry.metadata().ok()).map(|metadata| metadata.blocks() * BLOCK_BYTES).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    fn spec(id: &str, sharing: CacheSharing) -> CacheMountSpec {
        CacheMountSpec { id: id.into(), target: "/c".into(), sharing, mode: 0o750, uid: 5, gid: 6 }
    }

    fn caches() -> (tempfile::TempDir, Arc<CacheMounts>) {
        let dir = tempfile::tempdir().unwrap();
        let caches = Arc::new(CacheMounts::open(dir.path().join("cache")));
        (dir, caches)
    }

    #[tokio::test]
    async fn a_cache_keeps_what_is_in_it_and_is_shared() {
        let (dir, caches) = caches();
        let first = caches.acquire(spec("a", CacheSharing::Shared), None).await.unwrap();
        std::fs::write(first.path().join("x"), "1").unwrap();
        let metadata = first.path().metadata().unwrap();
        assert_eq!((metadata.uid(), metadata.gid(), metadata.mode() & 0o7777), (5, 6, 0o750));
        let second = caches.acquire(spec("a", CacheSharing::Shared), None).await.unwrap();
        assert_eq!(first.path(), second.path());
        drop((first, second));
        std::fs::create_dir(dir.path().join("cache/.new-7")).unwrap();
        let again = Arc::new(CacheMounts::open(dir.path().join("cache")));
        assert!(!dir.path().join("cache/.new-7").exists());
        let third = again.acquire(spec("a", CacheSharing::Shared), None).await.unwrap();
        assert_eq!(std::fs::read_to_string(third.path().join("x")).unwrap(), "1");
        let records = again.list();
        assert_eq!((records.len(), records[0].uses, records[0].in_use), (1, 3, true));
    }

    #[tokio::test]
    async fn a_damaged_record_costs_nothing_of_the_cache() {
        let (dir, caches) = caches();
        let first = caches.acquire(spec("a", CacheSharing::Shared), None).await.unwrap();
        std::fs::write(first.path().join("x"), "1").unwrap();
        let record = first.path().parent().unwrap().join(RECORD_FILE);
        drop(first);
        std::fs::write(&record, "{\"id\":").unwrap();
        let again = Arc::new(CacheMounts::open(dir.path().join("cache")));
        assert_eq!(again.list().len(), 1, "it can be pruned");
        let second = again.acquire(spec("a", CacheSharing::Shared), None).await.unwrap();
        assert_eq!(std::fs::read_to_string(second.path().join("x")).unwrap(), "1");
        assert_eq!(again.list()[0].uses, 1);
        assert_eq!(std::fs::read_to_string(record.with_extension("json.damaged")).unwrap(), "{\"id\":");
    }

    #[tokio::test]
    async fn private_caches_are_separate_and_locked_caches_wait() {
        let (_dir, caches) = caches();
        let first = caches.acquire(spec("p", CacheSharing::Private), None).await.unwrap();
        let second = caches.acquire(spec("p", CacheSharing::Private), None).await.unwrap();
        assert_ne!(first.path(), second.path());
        let ids = |ids: &[&str]| ids.iter().map(|&id| id.to_owned()).collect::<BTreeSet<_>>();
        let one = ids(&["l"]);
        let both = ids(&["k", "l"]);
        let held = caches.lock(&one).await;
        assert!(caches.is_locked("l"));
        let mut waiting = Box::pin(caches.lock(&both));
        assert!(futures_util::poll!(&mut waiting).is_pending());
        drop(held);
        drop(waiting.await);
        assert!(!caches.is_locked("l") && !caches.is_locked("k"));
    }

    #[tokio::test]
    async fn what_is_used_cannot_be_removed() {
        let (_dir, caches) = caches();
        let used = caches.acquire(spec("a", CacheSharing::Shared), None).await.unwrap();
        let name = caches.list()[0].id.clone();
        assert!(!caches.remove(&name).unwrap());
        drop(used);
        assert!(caches.remove(&name).unwrap());
        assert!(caches.list().is_empty());
    }

    #[tokio::test]
    async fn a_cache_begins_with_what_an_image_has() {
        let (dir, caches) = caches();
        let layer = dir.path().join("layer");
        std::fs::create_dir_all(layer.join("sub")).unwrap();
        std::fs::write(layer.join("sub/x"), "from").unwrap();
        let initial_content = Some((vec![layer], "/sub".to_owned()));
        let cache = caches.acquire(spec("a", CacheSharing::Shared), initial_content).await.unwrap();
        assert_eq!(std::fs::read_to_string(cache.path().join("x")).unwrap(), "from");
    }
}
