//! Restic's locks: encrypted files in `locks/`. Any number of shared locks may exist, or one exclusive lock.
//!
//! A process writes its lock first and looks for others afterwards, so of two that conflict at least one sees the
//! other. That relies on a storage that lists a file as soon as it is written.

use crate::cipher::Cipher;
use crate::connection::{Connection, LOCKS_DIRECTORY, OwnLockFile, name_of_content};
use crate::error::{RepositoryError, Result};
use crate::storage::unless_missing;
use chrono::{DateTime, Utc};
use rustic_core::repofile::MasterKey;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use serde::{Deserialize, Serialize};
use skep_model::Timestamp;
use std::collections::BTreeSet;
use std::io::Read;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

/// This and the next are restic's values.
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_secs(5 * 60);
const STALE_AGE: Duration = Duration::from_secs(30 * 60);
const LOCK_BYTES_MAX: u64 = 64 << 10;
/// How often the locks are listed again because one was replaced while they were read.
const LISTINGS_MAX: usize = 5;
/// The first byte of a file whose JSON is compressed.
const COMPRESSED: u8 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LockKind {
    Shared,
    Exclusive,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct LockContent {
    time: DateTime<Utc>,
    exclusive: bool,
    hostname: String,
    username: String,
    pid: i32,
    /// The boot and the PID namespace in which `pid` is valid, since host names need not be unique. Restic ignores it.
    skep_pid_scope: Option<String>,
    /// Tells the process whether it still uses the lock, or has only failed to remove it. Restic ignores it.
    skep_holder: u32,
}

/// A lock that is refreshed in the background, and removed on drop.
pub(crate) struct Lock {
    files: Arc<LockFiles>,
    holder: u32,
    refresher: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

/// Reads and writes the lock files of one repository.
pub(crate) struct LockFiles {
    connection: Arc<Connection>,
    cipher: Cipher,
}

impl Lock {
    /// # Errors
    /// [`RepositoryError::Locked`] if another lock conflicts with this one.
    pub(crate) fn acquire(files: &Arc<LockFiles>, kind: LockKind, refresh_interval: Duration) -> Result<Self> {
        // Looking first avoids a lock that would only disturb the other process.
        files.ensure_no_conflict(kind, None)?;
        let holder = rand::random();
        live_holders().insert(holder);
        let mut lock = Self { files: Arc::clone(files), holder, refresher: None };
        let own = files.write(&LockContent::of_this_process(kind, holder))?;
        let name = own.name.clone();
        *files.connection.own_lock() = Some(own);
        files.ensure_no_conflict(kind, Some(&name))?;
        let (stop, stopped) = mpsc::channel();
        let files = Arc::clone(files);
        let refresh = move || {
            while stopped.recv_timeout(refresh_interval) == Err(RecvTimeoutError::Timeout) {
                if let Err(error) = files.refresh(kind, holder) {
                    tracing::warn!(%error, "cannot refresh the lock of a backup repository");
                }
            }
        };
        lock.refresher = Some((stop, std::thread::Builder::new().name("restic-lock".into()).spawn(refresh)?));
        Ok(lock)
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.refresher.take() {
            drop(stop);
            if thread.join().is_err() {
                tracing::warn!("the thread that refreshes the lock of a backup repository has panicked");
            }
        }
        if let Some(own) = self.files.connection.own_lock().take() {
            self.files.remove(&own.name);
        }
        live_holders().remove(&self.holder);
    }
}

impl LockFiles {
    pub(crate) fn new(connection: Arc<Connection>, key: &MasterKey) -> Self {
        Self { connection, cipher: Cipher::new(key) }
    }

    /// Replaces the own lock with a newer one. A lock that has lapsed ends the operation instead, because another
    /// process may have pruned meanwhile.
    fn refresh(&self, kind: LockKind, holder: u32) -> Result<()> {
        let mut own = self.connection.own_lock();
        let Some(old) = own.as_mut() else { return Ok(()) };
        self.connection.ensure_lock_holds(old, true).map_err(|error| self.connection.fail(error))?;
        let new = self.write(&LockContent::of_this_process(kind, holder))?;
        self.remove(&std::mem::replace(old, new).name);
        Ok(())
    }

    /// Removes all locks, and returns how many there were. Fails if this process uses one.
    pub(crate) fn remove_locks_of_others(&self) -> Result<usize> {
        let mut count = 0;
        for file in self.connection.storage.list(LOCKS_DIRECTORY)? {
            if file.name.parse::<rustic_core::Id>().is_err() {
                continue;
            }
            let holder = match self.read(&file.name) {
                Ok(Some(lock)) if lock.is_used_by_this_process() => return Err(lock.to_error()),
                Ok(Some(lock)) => lock.describe(),
                Ok(None) => continue,
                Err(RepositoryError::Damaged(_)) => "unreadable".to_owned(),
                Err(error) => return Err(error),
            };
            tracing::info!(holder, "removing a lock of a backup repository, as the user has asked");
            self.connection.storage.remove(&format!("{LOCKS_DIRECTORY}/{}", file.name))?;
            count += 1;
        }
        Ok(count)
    }

    /// Fails if a lock of this `kind` conflicts with another one than `own_name`.
    pub(crate) fn ensure_no_conflict(&self, kind: LockKind, own_name: Option<&str>) -> Result<()> {
        for _ in 0..LISTINGS_MAX {
            let mut is_complete = true;
            for file in self.connection.storage.list(LOCKS_DIRECTORY)? {
                // Restic creates an empty file on some storages before it writes the content.
                if Some(&*file.name) == own_name
                    || file.size_bytes == 0
                    || file.name.parse::<rustic_core::Id>().is_err()
                {
                    continue;
                }
                match self.read(&file.name)? {
                    None => is_complete = false,
                    Some(other) if other.is_stale() => self.remove(&file.name),
                    Some(other) if other.exclusive || kind == LockKind::Exclusive => return Err(other.to_error()),
                    Some(_) => {}
                }
            }
            if is_complete {
                return Ok(());
            }
        }
        Err(RepositoryError::Locked("by processes that come and go".into()))
    }

    fn write(&self, content: &LockContent) -> Result<OwnLockFile> {
        let failed = |reason: String| RepositoryError::Failed(format!("cannot make a lock: {reason}"));
        let json = serde_json::to_vec(content).map_err(|error| failed(error.to_string()))?;
        let file = self.cipher.encrypt(&json).map_err(|error| failed(error.to_string()))?;
        let name = name_of_content(&file);
        self.connection.storage.write(&format!("{LOCKS_DIRECTORY}/{name}"), file.into())?;
        Ok(OwnLockFile { name, written_at: Timestamp::from_chrono(content.time) })
    }

    /// Returns `None` if the lock is gone.
    fn read(&self, name: &str) -> Result<Option<LockContent>> {
        let path = format!("{LOCKS_DIRECTORY}/{name}");
        let file = unless_missing(self.connection.storage.read(&path, 0..LOCK_BYTES_MAX))?;
        let unreadable = || RepositoryError::Damaged(format!("{path} is no lock: remove it"));
        file.map(|file| self.decode(&file).ok_or_else(unreadable)).transpose()
    }

    fn decode(&self, file: &[u8]) -> Option<LockContent> {
        let plain = self.cipher.decrypt(file)?;
        match plain.split_first()? {
            (&COMPRESSED, rest) => serde_json::from_reader(zstd::Decoder::new(rest).ok()?.take(LOCK_BYTES_MAX)).ok(),
            _ => serde_json::from_slice(&plain).ok(),
        }
    }

    fn remove(&self, name: &str) {
        if let Err(error) = self.connection.storage.remove(&format!("{LOCKS_DIRECTORY}/{name}")) {
            tracing::warn!(%error, "cannot remove a lock of a backup repository");
        }
    }
}

impl LockContent {
    fn of_this_process(kind: LockKind, holder: u32) -> Self {
        Self {
            time: skep_os::now().to_chrono(),
            exclusive: kind == LockKind::Exclusive,
            hostname: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            username: "skep".into(),
            pid: rustix::process::getpid().as_raw_nonzero().get(),
            skep_pid_scope: own_pid_scope(),
            skep_holder: holder,
        }
    }

    fn is_stale(&self) -> bool {
        let age = skep_os::now().to_chrono() - self.time;
        let has_ended = || match Pid::from_raw(self.pid.max(0)) {
            Some(pid) if pid == rustix::process::getpid() => !live_holders().contains(&self.skep_holder),
            Some(pid) => test_kill_process(pid) == Err(Errno::SRCH),
            None => false,
        };
        age.to_std().is_ok_and(|age| age > STALE_AGE)
            || (self.skep_pid_scope.is_some() && self.skep_pid_scope == own_pid_scope() && has_ended())
    }

    fn is_used_by_this_process(&self) -> bool {
        self.skep_pid_scope == own_pid_scope()
            && self.pid == rustix::process::getpid().as_raw_nonzero().get()
            && live_holders().contains(&self.skep_holder)
    }

    fn to_error(&self) -> RepositoryError {
        RepositoryError::Locked(self.describe())
    }

    fn describe(&self) -> String {
        let Self { username, pid, hostname, time, .. } = self;
        let time = time.format("%Y-%m-%dT%H:%M:%SZ");
        format!("by process {pid} of {username:?} on {hostname:?}, last at {time}")
    }
}

/// Returns the locks that this process uses; see [`LockContent::skep_holder`].
fn live_holders() -> MutexGuard<'static, BTreeSet<u32>> {
    static HOLDERS: Mutex<BTreeSet<u32>> = Mutex::new(BTreeSet::new());
    HOLDERS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns `None` if `/proc` does not tell. Locks then become stale only by their age.
fn own_pid_scope() -> Option<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(format!("{} {}", boot.trim(), std::fs::read_link("/proc/self/ns/pid").ok()?.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Canceller, DirectoryStorage};
    use rustic_core::{FileType, Id, WriteBackend};
    use std::time::Instant;

    struct Fixture {
        directory: tempfile::TempDir,
        key: MasterKey,
        canceller: Canceller,
    }

    impl Fixture {
        fn new() -> Self {
            Self { directory: tempfile::tempdir().unwrap(), key: MasterKey::new(), canceller: Canceller::default() }
        }

        fn files(&self) -> Arc<LockFiles> {
            let storage = Box::new(DirectoryStorage::new(self.directory.path().into()));
            Arc::new(LockFiles::new(Arc::new(Connection::new(storage, &self.canceller)), &self.key))
        }

        fn lock(&self, kind: LockKind) -> Result<Lock> {
            Lock::acquire(&self.files(), kind, REFRESH_INTERVAL)
        }

        fn count(&self) -> usize {
            self.files().connection.storage.list(LOCKS_DIRECTORY).unwrap().len()
        }
    }

    #[test]
    fn an_exclusive_lock_excludes_all_others() {
        let fixture = Fixture::new();
        let shared = [LockKind::Shared; 2].map(|kind| fixture.lock(kind).unwrap());
        assert!(matches!(fixture.lock(LockKind::Exclusive), Err(RepositoryError::Locked(_))));
        drop(shared);
        let exclusive = fixture.lock(LockKind::Exclusive).unwrap();
        assert!(matches!(fixture.lock(LockKind::Shared), Err(RepositoryError::Locked(_))));
        drop(exclusive);
        assert_eq!(fixture.count(), 0);
    }

    #[test]
    fn a_lock_is_stale_when_it_is_old_or_its_holder_is_known_to_be_gone() {
        let own = LockContent::of_this_process(LockKind::Exclusive, 0);
        let elsewhere = LockContent { skep_pid_scope: Some("another machine".into()), pid: i32::MAX, ..own.clone() };
        let aged =
            |minutes: u64| LockContent { time: own.time - Duration::from_secs(minutes * 60), ..elsewhere.clone() };
        for (other, is_stale) in [
            (aged(29), false),
            (aged(31), true),
            (LockContent { pid: i32::MAX, ..own.clone() }, true),
            (LockContent { pid: std::os::unix::process::parent_id().cast_signed(), ..own.clone() }, false),
            (own.clone(), true),
        ] {
            let fixture = Fixture::new();
            fixture.files().write(&other).unwrap();
            assert_eq!(fixture.lock(LockKind::Shared).is_ok(), is_stale, "{other:?}");
            assert_eq!(fixture.count(), usize::from(!is_stale));
        }
    }

    #[test]
    fn a_lock_is_replaced_by_newer_ones_while_it_is_held() {
        let fixture = Fixture::new();
        let files = fixture.files();
        let lock = Lock::acquire(&files, LockKind::Shared, Duration::from_millis(5)).unwrap();
        let written_at = || files.connection.own_lock().as_ref().unwrap().written_at;
        let first = written_at();
        let deadline = Instant::now() + Duration::from_secs(60);
        while written_at() == first {
            assert!(Instant::now() < deadline, "the lock was never refreshed");
            std::thread::yield_now();
        }
        assert!(matches!(fixture.lock(LockKind::Exclusive), Err(RepositoryError::Locked(_))));
        drop(lock);
        assert_eq!(fixture.count(), 0);
    }

    #[test]
    fn nothing_is_removed_under_a_lock_that_has_lapsed() {
        let fixture = Fixture::new();
        let files = fixture.files();
        let _lock = Lock::acquire(&files, LockKind::Exclusive, REFRESH_INTERVAL).unwrap();
        let remove = || files.connection.remove(FileType::Pack, &Id::default(), false);
        remove().unwrap();
        files.connection.own_lock().as_mut().unwrap().written_at.0 -= 23 * 60 * 1_000_000_000;
        assert!(remove().unwrap_err().display_log().contains("could not be refreshed"));
    }
}
