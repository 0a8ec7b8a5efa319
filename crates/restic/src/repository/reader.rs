//! Reads the content of backups.

use super::{Repository, snapshot_id};
use crate::backup_list::Backup;
use crate::blobs::{BlobDecoder, BlobLocation};
use crate::connection::{Connection, file_path};
use crate::error::{RepositoryError, Result};
use crate::large_files::{LargeFiles, WriteAt};
use crate::lock::Lock;
use crate::progress::ExportProgress;
use crate::tar_export::write_tar;
use crate::tree_reader::TreeReader;
use rustic_core::repofile::{Node, SnapshotFile};
use rustic_core::{FileType, IndexedFullStatus, ReadBackend};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::Path;
use std::sync::Arc;

/// Reads the content of backups. It has read the index, and keeps others from pruning if it can.
pub struct BackupReader {
    connection: Arc<Connection>,
    library: rustic_core::Repository<IndexedFullStatus>,
    _lock: Option<Lock>,
    ignored_lock: Option<String>,
}

impl Repository {
    /// Begins to read, also in spite of an exclusive lock. That may be the lock of the very node whose loss calls for
    /// the restore, and all that is read is authenticated, so a prune can only make the reading fail.
    ///
    /// # Errors
    /// The repository cannot be read.
    pub fn begin_reading(&self) -> Result<BackupReader> {
        let (lock, ignored_lock) = match self.lock_for_reading() {
            Err(RepositoryError::Locked(holder)) => (None, Some(holder)),
            other => (other?, None),
        };
        let library = self.reopen()?;
        let library = self.run(|| library.to_indexed())?;
        Ok(BackupReader { connection: Arc::clone(&self.connection), library, _lock: lock, ignored_lock })
    }
}

impl BackupReader {
    /// Describes the exclusive lock in spite of which the repository is read, if there is one.
    #[must_use]
    pub fn ignored_lock(&self) -> Option<&str> {
        self.ignored_lock.as_deref()
    }

    /// Checks that all data of a backup is present, without reading the content of its files. Returns the size of its
    /// distinct chunks, which counts the holes of sparse files hardly at all.
    ///
    /// # Errors
    /// The repository is damaged or cannot be read.
    pub fn verify_presence(&self, backup: &Backup) -> Result<u64> {
        self.measure_chunks(backup).map_err(|error| self.blame_lock(error))
    }

    fn measure_chunks(&self, backup: &Backup) -> Result<u64> {
        let packs = self.connection.outcome(self.connection.list_with_size(FileType::Pack))?;
        let pack_sizes: BTreeMap<_, _> = packs.into_iter().collect();
        let snapshot: SnapshotFile = self.connection.outcome(self.library.get_file(&snapshot_id(backup)?))?;
        let mut pending = vec![snapshot.tree];
        let mut chunks = BTreeSet::new();
        let mut trees = TreeReader::new(&self.library, &self.connection)?;
        while let Some(tree) = pending.pop() {
            for node in trees.read(&tree)? {
                pending.extend(node.subtree);
                chunks.extend(node.content.into_iter().flatten());
            }
        }
        let mut bytes = 0;
        for chunk in chunks {
            let blob = BlobLocation::find(&self.library, &chunk)?;
            if pack_sizes.get(&blob.pack).is_none_or(|size| u64::from(*size) < blob.range.end) {
                let path = file_path(FileType::Pack, &blob.pack);
                return Err(RepositoryError::Damaged(format!("{path} is missing or truncated")));
            }
            bytes += u64::from(blob.plain_bytes);
        }
        Ok(bytes)
    }

    /// Files disappear while another process prunes, which is no damage.
    fn blame_lock(&self, error: RepositoryError) -> RepositoryError {
        match (&self.ignored_lock, error) {
            (Some(lock), RepositoryError::Damaged(_)) => RepositoryError::Locked(lock.clone()),
            (_, error) => error,
        }
    }

    /// Writes one volume of a backup as a tar, in which large files are empty. After an error, the tar lacks its end marker.
    ///
    /// # Errors
    /// The repository is damaged or cannot be read, or `out` fails.
    pub fn export_volume(
        &self,
        backup: &Backup,
        volume: &str,
        out: &mut dyn Write,
        progress: &dyn ExportProgress,
    ) -> Result<LargeFiles> {
        write_tar(&self.library, &self.connection, self.find(backup, Path::new(volume))?, out, progress)
            .map_err(|error| self.blame_lock(self.connection.fail(error)))
    }

    /// Calls `write` with a path of the tar, an offset and the content there, in any order, until `files` are complete.
    ///
    /// # Errors
    /// The repository is damaged or cannot be read, or `write` fails.
    pub fn export_large_files(&self, files: LargeFiles, write: WriteAt<'_>) -> Result<()> {
        let read = files.read(&self.connection, BlobDecoder::new(&self.library)?, write);
        read.map_err(|error| self.blame_lock(self.connection.fail(error)))
    }

    /// Lists the names in the top directory of one volume of a backup.
    ///
    /// # Errors
    /// The repository is damaged or cannot be read.
    pub fn file_names(&self, backup: &Backup, volume: &str) -> Result<Vec<String>> {
        let id = self.find(backup, Path::new(volume))?.subtree;
        let id = id.ok_or_else(|| RepositoryError::Damaged(format!("{volume} is no directory")))?;
        let nodes = self.connection.outcome(self.library.get_tree(&id))?.nodes;
        Ok(nodes.iter().map(|node| node.name().to_string_lossy().into_owned()).collect())
    }

    /// Writes the content of one file of a backup. `path` begins with the volume's name.
    ///
    /// # Errors
    /// There is no such file, the repository is damaged or cannot be read, or `out` fails.
    pub fn export_file(&self, backup: &Backup, path: &Path, out: &mut impl Write) -> Result<()> {
        self.connection
            .outcome(self.library.dump(&self.find(backup, path)?, out))
            .map_err(|error| self.blame_lock(error))
    }

    fn find(&self, backup: &Backup, path: &Path) -> Result<Node> {
        let snapshot: SnapshotFile = self.connection.outcome(self.library.get_file(&snapshot_id(backup)?))?;
        self.connection.outcome(self.library.node_from_path(snapshot.tree, path))
    }
}
