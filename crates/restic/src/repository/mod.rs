//! The operations on a repository, each under the lock that restic expects.

mod pruning;
mod reader;

pub use reader::BackupReader;

use crate::backup_list::{Backup, BackupList, SERIES_TAG, SWARM_TAG};
use crate::connection::{Connection, file_path};
use crate::error::{RepositoryError, Result, one_line};
use crate::lock::{Lock, LockFiles, LockKind, REFRESH_INTERVAL};
use crate::source::{BackupSource, GuardedSource};
use rayon::prelude::*;
use rustic_core::repofile::{IndexFile, SnapshotFile, SnapshotId};
use rustic_core::{
    BackupOptions, CheckOptions, CheckResults, ConfigOptions, Credentials, FileType, IndexedIdsStatus, KeyOptions,
    OpenStatus, ReadBackend, RepositoryBackends, RepositoryOptions, WriteBackend, jiff,
};
use skep_model::Timestamp;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Several packs are in memory at a time, and the library would let them grow with the repository.
const PACK_SIZE: &str = "16 MiB";
/// At least two are needed, because the library blocks one while it waits for the others.
const THREADS: usize = 3;

/// An open repository. After an operation has failed, later ones may fail with the same error.
pub struct Repository {
    connection: Arc<Connection>,
    library: rustic_core::Repository<OpenStatus>,
    lock_files: Arc<LockFiles>,
    /// The library would use the global pool, where one long check holds up the work on all other repositories.
    threads: rayon::ThreadPool,
}

/// A backup that has its lock and has read the index, so that containers are not paused for those steps.
pub struct BackupWriter {
    connection: Arc<Connection>,
    library: rustic_core::Repository<IndexedIdsStatus>,
    _lock: Lock,
}

/// What a new backup is listed as; see [`Backup`].
#[derive(Debug, Clone)]
pub struct NewBackup {
    pub time: Timestamp,
    pub replica: String,
    pub series: String,
    pub swarm: String,
}

impl Repository {
    /// Opens a repository. Deriving the key takes 128 MiB for about half a second.
    ///
    /// # Errors
    /// The repository does not exist or cannot be read, or the password is wrong.
    pub fn open(connection: Connection, password: &str) -> Result<Self> {
        Self::connect(Arc::new(connection), password, false)
    }

    /// Opens a repository, or creates it if it does not exist.
    ///
    /// # Errors
    /// The repository cannot be read or created, or the password is wrong.
    pub fn open_or_create(connection: Connection, password: &str) -> Result<Self> {
        Self::connect(Arc::new(connection), password, true)
    }

    /// Opens the repository that earlier backups were written to. An empty `id` accepts any.
    ///
    /// # Errors
    /// As for [`Repository::open`], or the repository has another ID.
    pub fn open_known(connection: Connection, password: &str, id: &str) -> Result<Self> {
        let repository = Self::open(connection, password)?;
        if id.is_empty() || repository.id() == id { Ok(repository) } else { Err(RepositoryError::Different) }
    }

    fn connect(connection: Arc<Connection>, password: &str, may_create: bool) -> Result<Self> {
        let closed = closed_repository(&connection)?;
        let credentials = Credentials::password(password);
        let has_files = |kind| connection.outcome(connection.list(kind)).map(|ids| !ids.is_empty());
        let opened = if has_files(FileType::Config)? {
            closed.open(&credentials)
        } else if has_files(FileType::Snapshot)? || has_files(FileType::Index)? || has_files(FileType::Pack)? {
            return Err(RepositoryError::Damaged("its file config is missing".into()));
        } else if may_create {
            // An interrupted creation leaves a key that the password opens, but that decrypts nothing.
            for key in connection.outcome(connection.list(FileType::Key))? {
                connection.outcome(connection.remove(FileType::Key, &key, false))?;
            }
            let mut config = ConfigOptions::default();
            config.set_datapack_size = PACK_SIZE.parse().ok();
            config.set_datapack_growfactor = Some(0);
            closed.init(&credentials, &KeyOptions::default(), &config)
        } else {
            return Err(RepositoryError::Missing);
        };
        let library = connection.outcome(opened)?;
        let lock_files = Arc::new(LockFiles::new(Arc::clone(&connection), &library.key()));
        let threads = connection.start_threads(THREADS)?;
        Ok(Self { connection, library, lock_files, threads })
    }

    /// Returns the random ID that the repository got at its creation.
    #[must_use]
    pub fn id(&self) -> String {
        self.library.config().id.to_hex().as_str().to_owned()
    }

    /// Lists the backups, oldest first. It takes no lock, so it works with read-only access.
    ///
    /// # Errors
    /// The repository cannot be read.
    pub fn list(&self) -> Result<BackupList> {
        self.connection.tolerate_damaged_snapshots(true);
        let snapshots = self.run(|| {
            let ids: Vec<SnapshotId> = self.library.list()?.collect();
            let read = |id: &SnapshotId| match self.library.get_file::<SnapshotFile>(id) {
                Ok(snapshot) => Ok(Ok(Backup::from_snapshot(&SnapshotFile { id: *id, ..snapshot }))),
                Err(_) if self.connection.ensure_no_failure().is_ok() => Ok(Err(file_path(FileType::Snapshot, id))),
                Err(error) => Err(error),
            };
            ids.par_iter().map(read).collect::<rustic_core::RusticResult<Vec<_>>>()
        });
        self.connection.tolerate_damaged_snapshots(false);
        let mut list = BackupList::default();
        for snapshot in snapshots? {
            match snapshot {
                Ok(backup) => list.backups.push(backup),
                Err(path) => list.damaged.push(path),
            }
        }
        list.backups.sort_by_key(|backup| backup.time);
        Ok(list)
    }

    /// # Errors
    /// The repository is locked exclusively, lacks a pack, or cannot be read or written.
    pub fn begin_backup(&self) -> Result<BackupWriter> {
        let lock = self.lock(LockKind::Shared)?;
        self.require_indexed_packs()?;
        let library = self.reopen()?;
        let library = self.run(|| library.to_indexed_ids())?;
        Ok(BackupWriter { connection: Arc::clone(&self.connection), library, _lock: lock })
    }

    /// Removes the locks of other processes, and returns their number. The caller must know that those have ended.
    ///
    /// # Errors
    /// This process uses the repository, or a lock cannot be removed.
    pub fn unlock(&self) -> Result<usize> {
        self.lock_files.remove_locks_of_others()
    }

    /// Reads, decrypts and verifies all data of all backups.
    ///
    /// # Errors
    /// [`RepositoryError::Damaged`], or the repository is locked exclusively or cannot be read.
    pub fn check(&self) -> Result<()> {
        let _lock = self.lock_for_reading()?;
        let results = self.run(|| self.library.check(CheckOptions::default().read_data(true)))?;
        // The library does not export the levels. Its warnings are about packs that an interrupted backup has left.
        let mut errors = results.0.into_iter().map(|finding| CheckResults(vec![finding]));
        match errors.find(|one| one.is_ok().is_err()).and_then(|mut one| one.0.pop()) {
            Some((_, error)) => Err(RepositoryError::Damaged(one_line(&error.to_string()))),
            None => Ok(()),
        }
    }

    /// A new backup refers to all data that the index lists, so it would be useless if a pack were gone.
    fn require_indexed_packs(&self) -> Result<()> {
        // The index is read first, because another backup writes its packs before their index.
        let indexed = self.run(|| {
            let mut packs = Vec::new();
            for file in self.library.stream_files::<IndexFile>()? {
                packs.extend(file?.1.packs.iter().map(|pack| (*pack.id, pack.pack_size())));
            }
            Ok(packs)
        })?;
        let stored = self.connection.outcome(self.connection.list_with_size(FileType::Pack))?;
        let stored: BTreeSet<_> = stored.into_iter().collect();
        match indexed.iter().find(|pack| !stored.contains(pack)) {
            Some((id, _)) => {
                Err(RepositoryError::Damaged(format!("{} is missing or truncated", file_path(FileType::Pack, id))))
            }
            None => Ok(()),
        }
    }

    fn run<T: Send>(&self, work: impl FnOnce() -> rustic_core::RusticResult<T> + Send) -> Result<T> {
        self.connection.outcome(self.threads.install(work))
    }

    /// The library consumes a repository to read its index.
    fn reopen(&self) -> Result<rustic_core::Repository<OpenStatus>> {
        self.connection.outcome(closed_repository(&self.connection)?.open(&Credentials::Masterkey(self.library.key())))
    }

    fn lock(&self, kind: LockKind) -> Result<Lock> {
        Lock::acquire(&self.lock_files, kind, REFRESH_INTERVAL)
    }

    /// Takes a shared lock if the storage accepts one. A full or read-only storage must not prevent a restore, and
    /// without the lock a prune can only make the reading fail.
    fn lock_for_reading(&self) -> Result<Option<Lock>> {
        match self.lock(LockKind::Shared) {
            Err(error @ (RepositoryError::Failed(_) | RepositoryError::Damaged(_))) => {
                tracing::warn!(%error, "a backup repository is read without a lock");
                Ok(None)
            }
            other => other.map(Some),
        }
    }
}

impl BackupWriter {
    /// Stores the volumes of `source` as one backup, and releases the lock.
    ///
    /// # Errors
    /// Something cannot be read or written, or the lock is lost. The repository then has no new backup.
    pub fn write(self, source: Arc<dyn BackupSource>, backup: &NewBackup) -> Result<Backup> {
        let paths: Vec<PathBuf> = source.volumes().keys().map(|name| Path::new("/").join(name)).collect();
        if paths.is_empty() {
            return Err(RepositoryError::Failed("a backup needs a volume".into()));
        }
        let time = jiff::Timestamp::from_nanosecond(backup.time.0.into()).map_err(std::io::Error::other)?;
        let mut snapshot = SnapshotFile {
            time: time.to_zoned(jiff::tz::TimeZone::UTC),
            program_version: concat!("skep ", env!("CARGO_PKG_VERSION")).into(),
            hostname: backup.replica.clone(),
            ..SnapshotFile::default()
        };
        snapshot.tags.add(format!("{SERIES_TAG}{}", backup.series));
        snapshot.tags.add(format!("{SWARM_TAG}{}", backup.swarm));
        // Every file is read. Its size and time do not prove that it is unchanged, least of all after `mmap`.
        let mut options = BackupOptions::default();
        options.parent_opts.force = true;
        let source = GuardedSource { source, connection: Arc::clone(&self.connection) };
        let written = self.library.archive(&options, &source, snapshot, &paths);
        Ok(Backup::from_snapshot(&self.connection.outcome(written)?))
    }
}

fn closed_repository(connection: &Arc<Connection>) -> Result<rustic_core::Repository<()>> {
    let backends = RepositoryBackends::new(Arc::clone(connection) as Arc<dyn WriteBackend>, None);
    Ok(rustic_core::Repository::new(&RepositoryOptions::default().no_cache(true), &backends)?)
}

fn snapshot_id(backup: &Backup) -> Result<SnapshotId> {
    Ok(backup.id.parse::<rustic_core::Id>()?.into())
}
