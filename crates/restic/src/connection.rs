//! Stands between the library and a repository's storage. After the first failure of any kind it refuses every
//! request, so the library cannot write a snapshot that lacks something, or write without its lock.

use crate::error::{RepositoryError, Result};
use crate::storage::{FILE_BYTES_MAX, Storage, unless_missing};
use bytes::Bytes;
use rustic_core::repofile::KeyFile;
use rustic_core::{BytesList, ErrorKind, FileType, Id, ReadBackend, RusticError, RusticResult, WriteBackend};
use sha2::{Digest, Sha256};
use skep_model::Timestamp;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

pub(crate) const LOCKS_DIRECTORY: &str = "locks";
/// The limit for the memory that a key file may demand for scrypt. New key files need 128 MiB.
const KEY_DERIVATION_BYTES_MAX: u128 = 512 << 20;
/// A lock that was not refreshed for this long is given up, well before others take it for stale. It is restic's value.
const LOCK_VALIDITY: Duration = Duration::from_secs(22 * 60 + 30);
/// More new packs than this are looked for in a listing.
const PACKS_READ_MAX: usize = 4;

/// The access to a repository's storage, for one operation.
pub struct Connection {
    pub(crate) storage: Box<dyn Storage>,
    failure: Arc<OnceLock<RepositoryError>>,
    own_lock: Mutex<Option<OwnLockFile>>,
    tolerates_damaged_snapshots: AtomicBool,
    /// The snapshots and index files that the operation has listed or written, and not removed.
    known_files: Mutex<BTreeSet<String>>,
    /// The files whose writes the storage has acknowledged, and that have not been seen there yet, with their sizes.
    unconfirmed_files: Mutex<Vec<(FileType, Id, u64)>>,
}

/// The lock file that the operation has written last.
pub(crate) struct OwnLockFile {
    pub(crate) name: String,
    pub(crate) written_at: Timestamp,
}

/// Cancels an operation when it is dropped, for example because its client has disconnected.
#[derive(Default)]
pub struct Canceller(Arc<OnceLock<RepositoryError>>);

impl Drop for Canceller {
    fn drop(&mut self) {
        self.0.get_or_init(|| RepositoryError::Failed("the operation was cancelled".into()));
    }
}

impl Connection {
    #[must_use]
    pub fn new(storage: Box<dyn Storage>, canceller: &Canceller) -> Self {
        let failure = Arc::clone(&canceller.0);
        Self {
            storage,
            failure,
            own_lock: Mutex::default(),
            tolerates_damaged_snapshots: AtomicBool::new(false),
            known_files: Mutex::default(),
            unconfirmed_files: Mutex::default(),
        }
    }

    /// While this is set, a damaged snapshot file fails only its own read. That is safe only for a listing: a prune
    /// would remove the data of that backup.
    pub(crate) fn tolerate_damaged_snapshots(&self, tolerates: bool) {
        self.tolerates_damaged_snapshots.store(tolerates, Ordering::SeqCst);
    }

    /// Ends the operation. Returns the first failure, which is the cause of all later ones.
    pub(crate) fn fail(&self, error: impl Into<RepositoryError>) -> RepositoryError {
        self.failure.get_or_init(|| error.into()).clone()
    }

    pub(crate) fn ensure_no_failure(&self) -> Result<()> {
        self.failure.get().cloned().map_or(Ok(()), Err)
    }

    /// Converts a result of the library. A failure that the library has ignored or reworded takes precedence.
    pub(crate) fn outcome<T>(&self, result: RusticResult<T>) -> Result<T> {
        self.ensure_no_failure()?;
        Ok(result?)
    }

    pub(crate) fn own_lock(&self) -> MutexGuard<'_, Option<OwnLockFile>> {
        self.own_lock.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fails if another process may have taken `lock` for stale, or has removed it.
    pub(crate) fn ensure_lock_holds(&self, lock: &OwnLockFile, reads_storage: bool) -> Result<()> {
        if skep_os::now().duration_since(lock.written_at) > LOCK_VALIDITY {
            return Err(RepositoryError::Failed("its lock could not be refreshed in time".into()));
        }
        if reads_storage && !self.storage.list(LOCKS_DIRECTORY)?.iter().any(|file| file.name == lock.name) {
            return Err(RepositoryError::Failed("another process has removed its lock".into()));
        }
        Ok(())
    }

    /// Starts a pool in which a panic ends the operation, and not the daemon.
    pub(crate) fn start_threads(self: &Arc<Self>, count: usize) -> Result<rayon::ThreadPool> {
        let threads = rayon::ThreadPoolBuilder::new().num_threads(count).thread_name(|_| "restic".into());
        let connection = Arc::clone(self);
        let threads = threads.panic_handler(move |_| {
            connection.fail(RepositoryError::Failed("a thread has crashed: see the node's log".into()));
        });
        Ok(threads.build().map_err(std::io::Error::other)?)
    }

    /// Reads as much of `range` as a pack has, which must reach at least to `needed_end`.
    pub(crate) fn read_pack(&self, id: &Id, range: Range<u64>, needed_end: u64) -> Result<Bytes> {
        self.ensure_no_failure()?;
        self.read_range(&file_path(FileType::Pack, id), range, needed_end).map_err(|error| self.fail(error))
    }

    fn read_range(&self, path: &str, range: Range<u64>, needed_end: u64) -> Result<Bytes> {
        match unless_missing(self.storage.read(path, range.clone()))? {
            Some(content) if (needed_end..=range.end).contains(&(range.start + content.len() as u64)) => Ok(content),
            Some(_) => Err(RepositoryError::Damaged(format!("{path} is truncated"))),
            None => Err(RepositoryError::Damaged(format!("{path} is missing"))),
        }
    }

    fn ensure_may_change(&self, kind: FileType) -> Result<()> {
        match (&*self.own_lock(), kind) {
            (Some(lock), _) => self.ensure_lock_holds(lock, kind != FileType::Pack),
            // A lock cannot be encrypted before the repository has a key.
            (None, FileType::Key | FileType::Config) if self.read_config()?.is_none() => Ok(()),
            (None, FileType::Key | FileType::Config) => {
                Err(RepositoryError::Failed("another process has created it meanwhile".into()))
            }
            (None, _) => Err(RepositoryError::Failed("it cannot be changed without a lock".into())),
        }
    }

    /// Fails if `listed` lacks a `known` file that still exists. A prune would take its data for unused.
    fn require_complete_listing(&self, kind: FileType, listed: &[(Id, u32)], known: &BTreeSet<String>) -> Result<()> {
        let listed: BTreeSet<String> = listed.iter().map(|(id, _)| file_path(kind, id)).collect();
        for path in known.difference(&listed).filter(|path| path.starts_with(kind.dirname())) {
            if unless_missing(self.storage.read(path, 0..1))?.is_some() {
                return Err(RepositoryError::Failed(format!(
                    "its storage has {path}, but does not list it: try again"
                )));
            }
            self.known_files().remove(path);
        }
        self.known_files().extend(listed);
        Ok(())
    }

    /// Fails if the storage has lost a file that it has acknowledged, as a faulty gateway may. This precedes whatever
    /// relies on those files: an index, a snapshot, and the removal of older data.
    fn confirm_writes(&self) -> Result<()> {
        let mut unconfirmed = self.unconfirmed_files.lock().unwrap_or_else(PoisonError::into_inner);
        // One listing saves a request for each pack.
        if unconfirmed.iter().filter(|(kind, ..)| *kind == FileType::Pack).count() > PACKS_READ_MAX {
            let listed = self.storage.list(FileType::Pack.dirname())?.into_iter();
            let listed = BTreeSet::from_iter(listed.map(|file| (file.name, file.size_bytes)));
            unconfirmed.retain(|(_, id, bytes)| !listed.contains(&(id.to_hex().as_str().to_owned(), *bytes)));
        }
        let mut lost = None;
        for (kind, id, bytes) in unconfirmed.iter() {
            if !self.is_stored(*kind, id, *bytes)? {
                // Nothing refers to the file yet, and a part of an index would make the whole repository unreadable.
                let path = file_path(*kind, id);
                self.storage.remove(&path)?;
                lost = Some(path);
            }
        }
        if let Some(path) = lost {
            return Err(RepositoryError::Failed(format!(
                "its storage has accepted {path}, but has not kept it: check the storage and any proxy before it"
            )));
        }
        unconfirmed.clear();
        Ok(())
    }

    /// Compares the content of an index or a snapshot. Of a pack, only the check reads more than the last byte.
    fn is_stored(&self, kind: FileType, id: &Id, bytes: u64) -> Result<bool> {
        let is_compared = decides_pruning(kind);
        let range = if is_compared { 0..FILE_BYTES_MAX } else { bytes.saturating_sub(1)..bytes };
        let content = unless_missing(self.storage.read(&file_path(kind, id), range))?.unwrap_or_default();
        Ok(if is_compared { name_of_content(&content) == id.to_hex().as_str() } else { !content.is_empty() })
    }

    fn known_files(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.known_files.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn read_config(&self) -> Result<Option<Bytes>> {
        Ok(unless_missing(self.storage.read(FileType::Config.dirname(), 0..FILE_BYTES_MAX))?)
    }

    fn serve<T>(&self, request: impl FnOnce() -> Result<T>) -> RusticResult<T> {
        let served = self.ensure_no_failure().and_then(|()| request());
        served.map_err(|error| {
            let is_tolerated = matches!(error, RepositoryError::DamagedBackup(_))
                && self.tolerates_damaged_snapshots.load(Ordering::SeqCst);
            let error = if is_tolerated { error } else { self.fail(error) };
            RusticError::new(ErrorKind::Backend, error.to_string())
        })
    }
}

impl ReadBackend for Connection {
    fn location(&self) -> String {
        "the repository".into()
    }

    fn list_with_size(&self, kind: FileType) -> RusticResult<Vec<(Id, u32)>> {
        let size = |bytes: u64| u32::try_from(bytes).unwrap_or(u32::MAX);
        self.serve(|| {
            if kind == FileType::Config {
                return Ok(self.read_config()?.iter().map(|file| (Id::default(), size(file.len() as u64))).collect());
            }
            let known = self.known_files().clone();
            // Other names belong to temporary files.
            let files = self.storage.list(kind.dirname())?.into_iter();
            let files: Vec<(Id, u32)> =
                files.filter_map(|file| Some((file.name.parse().ok()?, size(file.size_bytes)))).collect();
            if decides_pruning(kind) {
                self.require_complete_listing(kind, &files, &known)?;
            }
            Ok(files)
        })
    }

    fn read_full(&self, kind: FileType, id: &Id) -> RusticResult<Bytes> {
        self.serve(|| {
            let path = file_path(kind, id);
            let content = self.storage.read(&path, 0..FILE_BYTES_MAX)?;
            if kind != FileType::Config && name_of_content(&content) != id.to_hex().as_str() {
                return Err(match kind {
                    FileType::Snapshot => RepositoryError::DamagedBackup(path),
                    _ => RepositoryError::Damaged(format!("the content of {path} does not match its name")),
                });
            }
            if kind == FileType::Key && !is_usable_key_file(&content) {
                return Err(RepositoryError::Damaged(format!("{path} is malformed, or needs too much memory")));
            }
            Ok(content)
        })
    }

    fn read_partial(&self, kind: FileType, id: &Id, _: bool, offset: u32, length: u32) -> RusticResult<Bytes> {
        let end = u64::from(offset) + u64::from(length);
        self.serve(|| self.read_range(&file_path(kind, id), offset.into()..end, end))
    }

    fn warmup_path(&self, kind: FileType, id: &Id) -> String {
        file_path(kind, id)
    }
}

impl WriteBackend for Connection {
    fn write_bytes(&self, kind: FileType, id: &Id, _: bool, content: BytesList) -> RusticResult<()> {
        self.serve(|| {
            self.ensure_may_change(kind)?;
            let content = content.into_vec().concat();
            let path = file_path(kind, id);
            let bytes = content.len() as u64;
            if decides_pruning(kind) {
                self.confirm_writes()?;
            }
            self.storage.write(&path, content.into())?;
            self.known_files().extend(decides_pruning(kind).then_some(path));
            self.unconfirmed_files.lock().unwrap_or_else(PoisonError::into_inner).push((kind, *id, bytes));
            if decides_pruning(kind) { self.confirm_writes() } else { Ok(()) }
        })
    }

    fn remove(&self, kind: FileType, id: &Id, _: bool) -> RusticResult<()> {
        self.serve(|| {
            self.ensure_may_change(kind)?;
            self.confirm_writes()?;
            let path = file_path(kind, id);
            self.known_files().remove(&path);
            Ok(self.storage.remove(&path)?)
        })
    }
}

fn decides_pruning(kind: FileType) -> bool {
    matches!(kind, FileType::Snapshot | FileType::Index)
}

pub(crate) fn file_path(kind: FileType, id: &Id) -> String {
    let hex = id.to_hex();
    let name = hex.as_str();
    match kind {
        FileType::Config => kind.dirname().to_owned(),
        FileType::Pack => format!("{}/{}/{name}", kind.dirname(), &name[..2]),
        FileType::Index | FileType::Key | FileType::Snapshot => format!("{}/{name}", kind.dirname()),
    }
}

/// Returns the name that restic gives a file with this content: its SHA-256 in hex.
pub(crate) fn name_of_content(content: &[u8]) -> String {
    Sha256::digest(content).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Key files are not authenticated, so write access to the storage could exhaust the daemon's memory with one.
fn is_usable_key_file(content: &[u8]) -> bool {
    serde_json::from_slice::<KeyFile>(content).is_ok_and(|key| {
        key.n > 0 && 128 * u128::from(key.r) * (u128::from(key.n) + u128::from(key.p)) <= KEY_DERIVATION_BYTES_MAX
    })
}
