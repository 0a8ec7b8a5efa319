//! The newest Raft snapshot, stored as one encrypted file.

use super::record_encryption::RecordCipher;
use super::type_config::SnapshotMeta;
use skep_os::AtomicFile;
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Magic bytes of the snapshot file; the digit is the format version.
const MAGIC: &[u8; 8] = b"SKEPSNP1";

/// File name prefix of retained old snapshots, followed by their index.
const COPY_PREFIX: &str = "snapshot-";

/// The size of the log from which a snapshot is taken before its interval has passed. Whatever the size of its cache,
/// sled holds about twice the log in memory, and the default interval is 30 MB of deploys.
const LOG_BYTES_MIN: usize = 1 << 20;

/// Reads and writes the encrypted snapshot file.
#[derive(Clone)]
pub(crate) struct SnapshotFile {
    path: PathBuf,
    seal: RecordCipher,
    store_bytes: Arc<AtomicUsize>,
    /// The estimated size of the entries that were applied since the snapshot.
    log_bytes: Arc<AtomicUsize>,
}

impl SnapshotFile {
    pub(crate) fn new(dir: &Path, seal: RecordCipher) -> Self {
        Self { path: dir.join("snapshot"), seal, store_bytes: Arc::default(), log_bytes: Arc::default() }
    }

    pub(super) fn count_applied_entry(&self, bytes: usize) {
        self.log_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Whether the log is large enough for a new snapshot. A larger store waits longer, so that snapshots cause only a
    /// part of all writes.
    pub(super) fn is_outgrown(&self) -> bool {
        self.log_bytes.load(Ordering::Relaxed) >= LOG_BYTES_MIN.max(2 * self.store_bytes.load(Ordering::Relaxed))
    }

    /// Returns a generous estimate of the next snapshot's size.
    pub(super) fn next_size_bytes(&self) -> u64 {
        (self.store_bytes.load(Ordering::Relaxed) + self.log_bytes.load(Ordering::Relaxed)) as u64
    }

    /// Replaces the snapshot atomically and syncs it to disk.
    pub(crate) fn write(&self, meta: &SnapshotMeta, store: &[u8]) -> io::Result<()> {
        let meta = skep_proto::codec::encode(meta);
        let meta_length = u32::try_from(meta.len()).map_err(io::Error::other)?;
        let mut plain = Vec::with_capacity(4 + meta.len() + store.len());
        plain.extend_from_slice(&meta_length.to_be_bytes());
        plain.extend_from_slice(&meta);
        plain.extend_from_slice(store);
        let mut file = MAGIC.to_vec();
        file.extend_from_slice(&self.seal.encrypt(MAGIC, &plain)?);
        AtomicFile::new(&self.path).write(&file)?;
        self.store_bytes.store(store.len(), Ordering::Relaxed);
        self.log_bytes.store(0, Ordering::Relaxed);
        Ok(())
    }

    /// Saves a copy of the current snapshot file under its log `index`. Of the copies of earlier snapshots, deletes all
    /// but the newest `kept`.
    pub(crate) fn rotate_old_snapshots(&self, index: u64, kept: usize) -> io::Result<()> {
        let name = |index: u64| self.path.with_file_name(format!("{COPY_PREFIX}{index}"));
        let mut copies = self.old_snapshot_indices()?;
        if kept > 0 && copies.insert(index) {
            fs::hard_link(&self.path, name(index))?;
        }
        // The current snapshot does not count as an old one.
        let surplus = copies.len().saturating_sub(if kept > 0 { kept.saturating_add(1) } else { 0 });
        for old in copies.into_iter().take(surplus) {
            fs::remove_file(name(old))?;
        }
        Ok(())
    }

    fn old_snapshot_indices(&self) -> io::Result<BTreeSet<u64>> {
        let Some(dir) = self.path.parent() else { return Ok(BTreeSet::new()) };
        let names = fs::read_dir(dir)?.filter_map(Result::ok).filter_map(|entry| entry.file_name().into_string().ok());
        Ok(names.filter_map(|name| name.strip_prefix(COPY_PREFIX)?.parse().ok()).collect())
    }

    /// Reads the snapshot's metadata and store bytes, or returns `None` if there is no snapshot yet.
    pub(crate) fn read(&self) -> io::Result<Option<(SnapshotMeta, Vec<u8>)>> {
        let file = match fs::read(&self.path) {
            Ok(file) => file,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(e),
        };
        self.decrypt_and_parse(&file)
            .map(Some)
            .map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", self.path.display())))
    }

    fn decrypt_and_parse(&self, file: &[u8]) -> io::Result<(SnapshotMeta, Vec<u8>)> {
        let malformed = || io::Error::new(io::ErrorKind::InvalidData, "not a snapshot of this version");
        let sealed = file.strip_prefix(MAGIC).ok_or_else(malformed)?;
        let plain = self.seal.decrypt(MAGIC, sealed)?;
        let (length, rest) = plain.split_first_chunk::<4>().ok_or_else(malformed)?;
        let (meta, store) = rest.split_at_checked(u32::from_be_bytes(*length) as usize).ok_or_else(malformed)?;
        let meta = skep_proto::codec::decode(meta).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
        self.store_bytes.store(store.len(), Ordering::Relaxed);
        Ok((meta, store.to_vec()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_larger_store_allows_a_larger_log() {
        let dir = tempfile::tempdir().unwrap();
        let keys = skep_identity::DataKeyStore::new(dir.path().join("data.key"));
        let file = SnapshotFile::new(dir.path(), RecordCipher::from_data_key_store(&keys).unwrap());
        file.count_applied_entry(LOG_BYTES_MIN);
        assert!(file.is_outgrown());
        file.write(&SnapshotMeta::default(), &vec![0; LOG_BYTES_MIN]).unwrap();
        for expected in [false, true] {
            file.count_applied_entry(LOG_BYTES_MIN);
            assert_eq!(file.is_outgrown(), expected);
        }
    }

    #[test]
    fn as_many_old_snapshots_stay_as_are_wanted() {
        let dir = tempfile::tempdir().unwrap();
        let seal =
            RecordCipher::from_data_key_store(&skep_identity::DataKeyStore::new(dir.path().join("data.key"))).unwrap();
        let file = SnapshotFile::new(dir.path(), seal);
        let check = |index: u64, kept: usize, expect: &[u64]| {
            file.write(&SnapshotMeta::default(), b"store").unwrap();
            file.rotate_old_snapshots(index, kept).unwrap();
            assert_eq!(file.old_snapshot_indices().unwrap().into_iter().collect::<Vec<_>>(), expect, "{index} {kept}");
        };
        check(10, 0, &[]);
        check(20, 2, &[20]);
        check(30, 2, &[20, 30]);
        check(40, 2, &[20, 30, 40]);
        check(50, 2, &[30, 40, 50]);
        check(50, 2, &[30, 40, 50]);
        check(60, 1, &[50, 60]);
        check(70, 0, &[]);
    }
}
