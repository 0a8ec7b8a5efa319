//! The step cache, which maps each build step to the image it produced. It is stored as one small file in the image
//! store.
//!
//! A cache key is a hash of the parent image, the instruction as recorded in the history (for a copy, including the
//! content digest) and the resulting config. If the file is lost or damaged, builds are slower but still correct.

use super::error::{BuildError, BuildResult};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use skep_fs::state_file::{self, UnreadableFileError};
use skep_model::container::ContainerConfig;
use skep_os::Durability;
use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Maximum number of entries. The least recently used are evicted first.
const ENTRIES_MAX: usize = 4096;
const FORMAT_VERSION: u32 = 1;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct StepCacheFile {
    version: u32,
    /// Pairs of cache key and image ID, least recently used first.
    entries: Vec<(String, String)>,
}

/// One build's in-memory copy of the cache that maps build steps to the images they produced. It also tracks the
/// entries that this build adds, so that they can be saved.
#[derive(Debug)]
pub(crate) struct StepCache {
    path: PathBuf,
    /// What the keys of this build begin with in the file.
    prefix: String,
    /// Image IDs by cache key. Shared with the threads that copy files.
    known: Arc<HashMap<String, String>>,
    /// Entries added by this build and not yet saved, in order.
    learned: Vec<(String, String)>,
}

/// The inputs that determine a step's result.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CacheKeyInputs<'a> {
    /// The parent image's ID; empty for `scratch`.
    pub(crate) parent: &'a str,
    pub(crate) created_by: &'a str,
    pub(crate) config: &'a ContainerConfig,
    /// Further inputs to the cache key, for example the source of a `COPY`.
    pub(crate) extra: &'a [&'a str],
}

impl StepCache {
    pub(crate) fn load(directory: &Path, prefix: String) -> Self {
        let path = cache_file_path(directory);
        let own = |(key, image): (String, String)| Some((key.strip_prefix(&prefix)?.to_owned(), image));
        let known = Arc::new(read_cache_file(&path).entries.into_iter().filter_map(own).collect());
        Self { path, prefix, known, learned: Vec::new() }
    }

    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        self.known.get(key).map(String::as_str)
    }

    /// Returns a snapshot of all entries.
    pub(crate) fn entries_snapshot(&self) -> Arc<HashMap<String, String>> {
        Arc::clone(&self.known)
    }

    pub(crate) fn insert(&mut self, key: String, image: String) {
        Arc::make_mut(&mut self.known).insert(key.clone(), image.clone());
        self.learned.push((format!("{}{key}", self.prefix), image));
    }

    /// Merges this build's new entries into the file, which other builds may have changed.
    pub(crate) fn save(&mut self) -> BuildResult<()> {
        if self.learned.is_empty() {
            return Ok(());
        }
        let _lock = lock_cache_file(&self.path)?;
        let mut file = read_cache_for_update(&self.path)?;
        let fresh: HashMap<_, _> = self.learned.drain(..).collect();
        file.entries.retain(|(key, _)| !fresh.contains_key(key));
        file.entries.extend(fresh);
        let surplus = file.entries.len().saturating_sub(ENTRIES_MAX);
        file.entries.drain(..surplus);
        write_cache_file(&self.path, file)
    }
}

/// Clears the step cache and returns the IDs of the images it referenced.
pub(crate) fn clear_step_cache(directory: &Path) -> BuildResult<BTreeSet<String>> {
    let path = cache_file_path(directory);
    // A prune must work on a full disk, where no file can be created.
    if !path.exists() {
        return Ok(BTreeSet::new());
    }
    let _lock = lock_cache_file(&path)?;
    let known = read_cache_for_update(&path)?.entries.into_iter().map(|(_, image)| image).collect();
    write_cache_file(&path, StepCacheFile::default())?;
    Ok(known)
}

/// Returns the IDs of the images that the step cache references.
pub(crate) fn cached_images(directory: &Path) -> BTreeSet<String> {
    read_cache_file(&cache_file_path(directory)).entries.into_iter().map(|(_, image)| image).collect()
}

fn cache_file_path(directory: &Path) -> PathBuf {
    directory.join("build-cache.json")
}

/// Takes an exclusive `flock` that blocks other writers until the returned file is dropped.
fn lock_cache_file(path: &Path) -> BuildResult<std::fs::File> {
    let doing = || format!("write {}", path.display());
    let lock = std::fs::OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path.with_extension("lock"))
        .map_err(BuildError::wrap_io_error(doing()))?;
    rustix::fs::flock(&lock, rustix::fs::FlockOperation::LockExclusive).map_err(BuildError::wrap_io_error(doing()))?;
    Ok(lock)
}

fn write_cache_file(path: &Path, mut file: StepCacheFile) -> BuildResult<()> {
    let doing = || format!("write {}", path.display());
    file.version = FORMAT_VERSION;
    let bytes =
        serde_json::to_vec(&file).map_err(|error| BuildError::wrap_io_error(doing())(std::io::Error::other(error)))?;
    let written = state_file::write_json_atomically(path, &bytes, Durability::Whole);
    written.map_err(BuildError::wrap_io_error(doing()))
}

impl CacheKeyInputs<'_> {
    pub(crate) fn cache_key(&self) -> String {
        let mut hasher = Sha256::new();
        let config = serde_json::to_string(self.config).unwrap_or_default();
        let fixed = [self.parent, self.created_by, config.as_str()];
        for field in fixed.iter().chain(self.extra) {
            hasher.update((field.len() as u64).to_le_bytes());
            hasher.update(field);
        }
        hex::encode(hasher.finalize())
    }
}

/// Reads the cache file. A missing, damaged or newer-format file counts as empty.
fn read_cache_file(path: &Path) -> StepCacheFile {
    try_read_cache_file(path).ok().flatten().unwrap_or_default()
}

/// Reads the cache file before overwriting it. An unreadable file is renamed aside and counts as empty.
fn read_cache_for_update(path: &Path) -> BuildResult<StepCacheFile> {
    let found = try_read_cache_file(path);
    if let Err(error) = &found {
        let aside = state_file::quarantine_damaged_file(path)
            .map_err(BuildError::wrap_io_error(format!("rename {}", path.display())))?;
        tracing::warn!(%error, put_aside = %aside.display(), "cannot read the build cache: builds start without it");
    }
    Ok(found.ok().flatten().unwrap_or_default())
}

fn try_read_cache_file(path: &Path) -> Result<Option<StepCacheFile>, UnreadableFileError> {
    match state_file::read_json::<StepCacheFile>(path)? {
        Some(file) if file.version != FORMAT_VERSION => {
            Err(UnreadableFileError::new(path, format!("version {} is unknown", file.version), Vec::new()))
        }
        found => Ok(found),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_builds_keep_each_others_entries() {
        let dir = tempfile::tempdir().unwrap();
        let mut a = StepCache::load(dir.path(), String::new());
        let mut b = StepCache::load(dir.path(), String::new());
        a.insert("k1".into(), "i1".into());
        b.insert("k2".into(), "i2".into());
        a.save().unwrap();
        b.save().unwrap();
        let again = StepCache::load(dir.path(), String::new());
        assert_eq!((again.get("k1"), again.get("k2")), (Some("i1"), Some("i2")));
    }

    #[test]
    fn a_damaged_file_is_an_empty_cache() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("build-cache.json"), b"{\"version\":1,\"entr").unwrap();
        let mut cache = StepCache::load(dir.path(), String::new());
        assert_eq!(cache.get("k"), None);
        cache.insert("k".into(), "i".into());
        cache.save().unwrap();
        assert_eq!(StepCache::load(dir.path(), String::new()).get("k"), Some("i"));
        let aside = std::fs::read_to_string(dir.path().join("build-cache.json.damaged")).unwrap();
        assert_eq!(aside, "{\"version\":1,\"entr");
    }

    #[test]
    fn every_part_of_a_step_changes_the_key() {
        let plain = ContainerConfig::default();
        let other = ContainerConfig { user: "a".into(), ..Default::default() };
        let step = CacheKeyInputs { parent: "p", created_by: "c", config: &plain, extra: &["x"] };
        for changed in [
            CacheKeyInputs { parent: "q", ..step },
            CacheKeyInputs { created_by: "d", ..step },
            CacheKeyInputs { config: &other, ..step },
            CacheKeyInputs { extra: &["y"], ..step },
            CacheKeyInputs { extra: &["x", ""], ..step },
        ] {
            assert_ne!(step.cache_key(), changed.cache_key());
        }
    }
}
