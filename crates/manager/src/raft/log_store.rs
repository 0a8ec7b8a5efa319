//! The encrypted Raft log and vote on disk.
//!
//! sled puts a page that outgrows a quarter of a segment into a separate file, which it never syncs. Records are
//! therefore split into chunks small enough that no page can.
//!
//! The first chunk of an entry is written last and removed first, so an entry torn by a crash lacks its first chunk.

use super::record_encryption::RecordCipher;
use super::type_config::{Entry, LogId, TypeConfig, Vote};
use crate::blocking_work::run_blocking;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogState, OptionalSend, RaftLogReader};
use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_cluster::store_command::{Object, Write};
use skep_records::{DatabaseReader, DatabaseSettings, KeyValueChange, KeyValueStore, OpenError};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;

/// Maximum size of the chunks into which log entries are split for storage in sled. This works around sled not syncing
/// pages larger than 64 KiB to disk. A sled page holds at most 17 items, so with this chunk size it stays below 48 KiB.
const CHUNK_BYTES_MAX: usize = 2048;
/// Number of chunk writes or deletions after which the sled database is flushed. sled can deadlock if one flush writes
/// a whole segment (the unit in which it allocates its file) or more. This many changes to adjacent chunks write at
/// most half a segment, including page splits and merges.
const CHANGES_PER_FLUSH: usize = 16;
const SEGMENT_BYTES: usize = 256 * 1024;
/// Size of sled's page cache. The log is read from disk only at startup and for slow followers.
const SLED_CACHE_BYTES: u64 = 1024 * 1024;
/// Size of the in-memory cache of the newest log entries. They are cached because they are read again right after being
/// written, to be applied and replicated.
const RECENT_BYTES_MAX: usize = 1024 * 1024;
/// Typical encoded size of one store write, without the contents of secrets and configs. Used to estimate the size of
/// log entries.
const WRITE_BYTES: usize = 1024;
/// Maximum size of the entries in one message to a follower, unless a single entry is larger.
const BATCH_BYTES_MAX: usize = 1024 * 1024;
/// Maximum total size of log entries that are decoded directly on a Tokio runtime thread rather than on a blocking
/// thread. Decoding more would delay the heartbeats that wait for that thread.
const INLINE_BYTES_MAX: usize = 32 * 1024;
/// Base number of chunks of purged log entries that each log write also deletes from disk. A write that adds n chunks
/// deletes up to this number plus 2n. Spreading the deletions over many writes lets a log of any length be purged
/// without a long pause.
const PURGED_CHUNKS_PER_WRITE: usize = 32;

const ENTRIES: usize = 0;
const META: usize = 1;
const VOTE: &[u8] = b"vote";
const COMMITTED: &[u8] = b"committed";
const PURGED: &[u8] = b"purged";
/// Key of the last appended entry's id, used to detect a log that has lost its tail.
const LAST: &[u8] = b"last";

/// Handle to the log; cheap to clone.
#[derive(Clone)]
pub(crate) struct LogStore {
    inner: Arc<LogStoreInner>,
}

struct LogStoreInner {
    /// Chunks of the encrypted entries, keyed by big-endian index and chunk number.
    records: KeyValueStore,
    seal: RecordCipher,
    recent: Mutex<EntryCache>,
}

#[derive(Default)]
struct EntryCache {
    entries: BTreeMap<u64, (Entry, usize)>,
    bytes: usize,
}

impl LogStore {
    /// Opens or creates the log in the directory `path`.
    pub(crate) fn open(path: &Path, seal: RecordCipher) -> Result<Self, OpenError> {
        let settings = DatabaseSettings {
            tables: &["entries", "meta"],
            cache_bytes: SLED_CACHE_BYTES,
            segment_bytes: SEGMENT_BYTES,
            changes_per_flush: CHANGES_PER_FLUSH,
            reopens_after_errors: false,
            #[cfg(skep_simulated)]
            acknowledges_early: || crate::InjectedBug::AnswerEarly.is_enabled(),
        };
        let records = KeyValueStore::open(path, settings)?;
        records.queue_crash_recovery_write(remove_torn_entries);
        Ok(Self { inner: Arc::new(LogStoreInner { records, seal, recent: Mutex::default() }) })
    }

    /// Calls `show` with the index of every unpurged entry on disk, and the entry or its read error. Stops at the first
    /// error that `show` returns.
    pub(crate) async fn for_each_entry<E>(
        &self,
        mut show: impl FnMut(u64, io::Result<Entry>) -> Result<(), E>,
    ) -> io::Result<Result<(), E>> {
        // Skip purged entries, which may be partly deleted.
        let mut next = self.inner.read_metadata::<LogId>(PURGED).await?.map_or(0, |id| id.index.saturating_add(1));
        loop {
            let records = self.inner.read_encrypted_entries(next, u64::MAX, BATCH_BYTES_MAX).await?;
            let Some((last, _)) = records.last() else { return Ok(Ok(())) };
            next = last.saturating_add(1);
            for (index, record) in &records {
                if let Err(error) = show(*index, decrypt_entry(&self.inner.seal, *index, record)) {
                    return Ok(Err(error));
                }
            }
        }
    }

    /// Calls `show` with each entry from `start` on, stopping at the first that is missing or unreadable.
    pub(crate) async fn for_each_entry_from(&self, start: u64, mut show: impl FnMut(Entry)) -> io::Result<()> {
        let mut next = start;
        loop {
            let entries = match self.inner.read_entries(next, u64::MAX, BATCH_BYTES_MAX).await {
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    // An entry in the batch is corrupt, so read one at a time up to it.
                    match self.inner.read_entries(next, next.saturating_add(1), BATCH_BYTES_MAX).await {
                        Err(error) if error.kind() == io::ErrorKind::InvalidData => return Ok(()),
                        one => one?,
                    }
                }
                read => read?,
            };
            if entries.is_empty() {
                return Ok(());
            }
            for entry in entries {
                if entry.log_id.index != next {
                    return Ok(());
                }
                next += 1;
                show(entry);
            }
        }
    }

    /// Whether everything that was acknowledged is still there: the vote, and every entry up to the last.
    pub(crate) async fn is_intact(&self) -> io::Result<bool> {
        let purged = self.inner.read_metadata::<LogId>(PURGED).await?;
        let first = self.inner.records.read(move |view| first_index(view, purged)).await?;
        let mut newest = purged;
        self.for_each_entry_from(first, |entry| newest = Some(entry.log_id)).await?;
        let on_disk = self.inner.records.read(last_index).await?;
        let appended = self.inner.read_metadata::<LogId>(LAST).await?;
        let has_vote = self.inner.read_metadata::<Vote>(VOTE).await?.is_some();
        Ok(has_vote && newest.is_some() && newest >= appended && newest.map(|id| id.index) >= on_disk)
    }

    /// Returns a receiver whose `changed` fails once the last handle is dropped and the files are closed.
    pub(crate) fn subscribe_to_database_close(&self) -> watch::Receiver<()> {
        self.inner.records.subscribe_to_database_close()
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let (start, end) = to_half_open_range(&range);
        self.inner.read_entries(start, end, usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.inner.read_entries(start, end, BATCH_BYTES_MAX).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.inner.read_metadata(VOTE).await
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let last_purged_log_id: Option<LogId> = self.inner.read_metadata(PURGED).await?;
        let last = self.inner.records.read(last_index).await?;
        let last = match last {
            Some(index) => self.inner.read_entries(index, index.saturating_add(1), usize::MAX).await?.pop(),
            None => None,
        };
        let last_log_id = last.map(|entry| entry.log_id).max(last_purged_log_id);
        Ok(LogState { last_purged_log_id, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        #[cfg(skep_simulated)]
        if crate::InjectedBug::ForgetVote.is_enabled() {
            return Ok(());
        }
        let change = self.inner.build_metadata_write(VOTE, vote)?;
        self.inner.records.write_durably(move |_| Ok(vec![change])).await
    }

    /// Saves the id of the last committed entry without waiting for the disk, because losing it only delays applying
    /// entries after a restart.
    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let change = self.inner.build_metadata_write(COMMITTED, &committed)?;
        self.inner.records.queue_write(move |_| Ok(vec![change]), None).await;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.inner.read_metadata::<Option<LogId>>(COMMITTED).await?.flatten())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        entries.iter().for_each(|entry| self.inner.entry_cache().insert(entry.clone()));
        let seal = self.inner.seal.clone();
        // Encrypt inside the closure, off this task: a large entry takes long, and Raft must keep sending heartbeats.
        let plan = move |view: &DatabaseReader<'_>| {
            let mut changes = build_append_writes(&seal, &entries)?;
            let old = remove_purged_chunks(view, &seal, 2 * changes.len() + PURGED_CHUNKS_PER_WRITE)?;
            changes.extend(old);
            Ok(changes)
        };
        let began = std::time::Instant::now();
        let done = move |outcome| {
            crate::timing_metrics::LOG_SYNCS.record(began.elapsed());
            callback.io_completed(outcome);
        };
        self.inner.records.queue_write(plan, Some(Box::new(done))).await;
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let first = last_log_id.map_or(0, |id| id.index.saturating_add(1));
        self.inner.entry_cache().remove_range(first, u64::MAX);
        let last = match last_log_id {
            Some(last) => self.inner.build_metadata_write(LAST, &last)?,
            None => KeyValueChange::Remove { table: META, key: LAST.into() },
        };
        self.inner.records.write_durably(move |view| Ok([vec![last], truncate_log_from(view, first)?].concat())).await
    }

    /// Purges the log up to `log_id`. This only records that position, so that reads skip the purged entries; later
    /// writes delete them from disk gradually.
    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.inner.entry_cache().remove_range(0, log_id.index.saturating_add(1));
        let change = self.inner.build_metadata_write(PURGED, &log_id)?;
        self.inner.records.queue_write(move |_| Ok(vec![change]), None).await;
        Ok(())
    }
}

impl LogStoreInner {
    /// Reads a range of entries, limited to about `bytes_max` but including at least one if any exists.
    async fn read_entries(&self, start: u64, end: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        if let Some(entries) = self.entry_cache().get_range(start, end, bytes_max) {
            return Ok(entries);
        }
        let purged = self.read_metadata::<LogId>(PURGED).await?.map_or(0, |id| id.index.saturating_add(1));
        let records = self.read_encrypted_entries(start.max(purged), end, bytes_max).await?;
        let is_large = records.iter().map(|(_, record)| record.len()).sum::<usize>() > INLINE_BYTES_MAX;
        let seal = self.seal.clone();
        let decode = move || records.iter().map(|(index, record)| decrypt_entry(&seal, *index, record)).collect();
        if is_large { run_blocking(decode).await.map_err(io::Error::other)? } else { decode() }
    }

    /// Reads the log entries from `start` to `end` without decrypting them, each with its index. Stops after about
    /// `bytes_max` bytes, but returns at least one entry if any exists.
    async fn read_encrypted_entries(&self, start: u64, end: u64, bytes_max: usize) -> io::Result<Vec<(u64, Vec<u8>)>> {
        let look = move |view: &DatabaseReader<'_>| {
            let mut records: Vec<(u64, Vec<u8>)> = Vec::new();
            let mut bytes = 0;
            for item in view.range(ENTRIES, &chunk_key(start, 0), &chunk_key(end.max(start), 0))? {
                let (key, chunk) = item?;
                let index = chunk_key_to_log_index(&key)?;
                match records.last_mut() {
                    Some((current, record)) if *current == index => record.extend_from_slice(&chunk),
                    Some(_) if bytes >= bytes_max => break,
                    _ => records.push((index, chunk.clone())),
                }
                bytes += chunk.len();
            }
            Ok(records)
        };
        self.records.read(look).await
    }

    async fn read_metadata<T: DeserializeOwned + Send + 'static>(&self, key: &'static [u8]) -> io::Result<Option<T>> {
        let seal = self.seal.clone();
        self.records.read(move |view| read_and_decrypt_metadata(view, &seal, key)).await
    }

    fn build_metadata_write<T: Serialize>(&self, key: &[u8], value: &T) -> io::Result<KeyValueChange> {
        encrypt_metadata(&self.seal, key, value)
    }

    fn entry_cache(&self) -> MutexGuard<'_, EntryCache> {
        self.recent.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn decrypt_entry(seal: &RecordCipher, index: u64, record: &[u8]) -> io::Result<Entry> {
    let bytes = seal.decrypt(&index.to_be_bytes(), record)?;
    skep_proto::codec::decode(&bytes).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))
}

/// Builds the changes that store new entries as chunks and record the last entry's id.
fn build_append_writes(seal: &RecordCipher, entries: &[Entry]) -> io::Result<Vec<KeyValueChange>> {
    let mut changes = Vec::new();
    for entry in entries {
        let index = entry.log_id.index;
        let record = seal.encrypt(&index.to_be_bytes(), &skep_proto::codec::encode(entry))?;
        let first = changes.len();
        for (number, chunk) in (0u32..).zip(record.chunks(CHUNK_BYTES_MAX)) {
            changes.push(KeyValueChange::Put { table: ENTRIES, key: chunk_key(index, number), value: chunk.to_vec() });
        }
        changes[first..].reverse();
    }
    changes.extend(entries.last().map(|entry| encrypt_metadata(seal, LAST, &entry.log_id)).transpose()?);
    Ok(changes)
}

fn encrypt_metadata<T: Serialize>(seal: &RecordCipher, key: &[u8], value: &T) -> io::Result<KeyValueChange> {
    let value = seal.encrypt(key, &skep_proto::codec::encode(value))?;
    Ok(KeyValueChange::Put { table: META, key: key.to_vec(), value })
}

fn read_and_decrypt_metadata<T: DeserializeOwned>(
    view: &DatabaseReader<'_>,
    seal: &RecordCipher,
    key: &[u8],
) -> io::Result<Option<T>> {
    let Some(record) = view.get(META, key)? else { return Ok(None) };
    let bytes = seal.decrypt(key, &record)?;
    let value = skep_proto::codec::decode(&bytes).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
    Ok(Some(value))
}

/// Returns the index of the first entry that is not purged. A log may begin at 0 or 1.
fn first_index(view: &DatabaseReader<'_>, purged: Option<LogId>) -> io::Result<u64> {
    if let Some(purged) = purged {
        return Ok(purged.index.saturating_add(1));
    }
    let first = view.range(ENTRIES, &[], &chunk_key(2, 0))?.next().transpose()?;
    first.map_or(Ok(0), |(key, _)| chunk_key_to_log_index(&key))
}

fn last_index(view: &DatabaseReader<'_>) -> io::Result<Option<u64>> {
    let last = view.range(ENTRIES, &[], &chunk_key(u64::MAX, 0))?.next_back().transpose()?;
    last.map(|(key, _)| chunk_key_to_log_index(&key)).transpose()
}

/// Returns the changes that delete entries which a crash left half written at the end of the log. Such an entry is
/// recognised by its missing first chunk, since that chunk is written last.
fn remove_torn_entries(view: &DatabaseReader<'_>) -> io::Result<Vec<KeyValueChange>> {
    let mut end = chunk_key(u64::MAX, 0);
    let mut changes = Vec::new();
    while let Some((key, _)) = view.range(ENTRIES, &[], &end)?.next_back().transpose()? {
        let index = chunk_key_to_log_index(&key)?;
        let first = chunk_key(index, 0);
        if view.get(ENTRIES, &first)?.is_some() {
            break;
        }
        for item in view.range(ENTRIES, &first, &end)? {
            changes.push(KeyValueChange::Remove { table: ENTRIES, key: item?.0 });
        }
        end = first;
    }
    Ok(changes)
}

/// Returns the changes that delete the log entries from index `first` on. The newest entry is deleted first, so that an
/// interruption never leaves a hole in the log.
fn truncate_log_from(view: &DatabaseReader<'_>, first: u64) -> io::Result<Vec<KeyValueChange>> {
    let mut entries: BTreeMap<u64, Vec<KeyValueChange>> = BTreeMap::new();
    for item in view.range(ENTRIES, &chunk_key(first, 0), &chunk_key(u64::MAX, 0))? {
        let (key, _) = item?;
        entries.entry(chunk_key_to_log_index(&key)?).or_default().push(KeyValueChange::Remove { table: ENTRIES, key });
    }
    Ok(entries.into_values().rev().flatten().collect())
}

/// Removes up to `count` chunks of purged entries.
fn remove_purged_chunks(
    view: &DatabaseReader<'_>,
    seal: &RecordCipher,
    count: usize,
) -> io::Result<Vec<KeyValueChange>> {
    let Some(purged) = read_and_decrypt_metadata::<LogId>(view, seal, PURGED)? else { return Ok(Vec::new()) };
    let old = view.range(ENTRIES, &[], &chunk_key(purged.index.saturating_add(1), 0))?.take(count);
    old.map(|item| Ok(KeyValueChange::Remove { table: ENTRIES, key: item?.0 })).collect()
}

/// Estimates the encoded size of entries.
pub(super) fn estimate_entries_size(entries: &[Entry]) -> usize {
    entries.iter().map(estimate_entry_size).sum()
}

/// Estimates an entry's encoded size without the cost of encoding it.
pub(super) fn estimate_entry_size(entry: &Entry) -> usize {
    let EntryPayload::Normal(proposal) = &entry.payload else { return WRITE_BYTES };
    let contents = proposal.0.writes.iter().map(|write| match write {
        Write::Put { object: Object::Secret(secret), .. } => secret.spec.data.len(),
        Write::Put { object: Object::Config(config), .. } => config.spec.data.len(),
        Write::Put { object: Object::Stack(stack), .. } => stack.value_bytes(),
        Write::Put { object: Object::Release(release), .. } => release.content.0.len(),
        Write::Put { object: Object::Operation(operation), .. } => operation.plan.0.len(),
        Write::Put { object: Object::Journal(journal), .. } => {
            journal.lines.iter().chain([&journal.state]).map(|json| json.0.len()).sum()
        }
        _ => 0,
    });
    proposal.0.id.len() + contents.map(|bytes| bytes + WRITE_BYTES).sum::<usize>()
}

impl EntryCache {
    fn insert(&mut self, entry: Entry) {
        let bytes = estimate_entry_size(&entry);
        self.bytes += bytes;
        if let Some((_, replaced)) = self.entries.insert(entry.log_id.index, (entry, bytes)) {
            self.bytes -= replaced;
        }
        // Always keep the newest entry, however large, since every follower needs it.
        while self.bytes > RECENT_BYTES_MAX && self.entries.len() > 1 {
            let Some((_, (_, oldest))) = self.entries.pop_first() else { return };
            self.bytes -= oldest;
        }
    }

    fn remove_range(&mut self, start: u64, end: u64) {
        let gone: Vec<u64> = self.entries.range(start..end).map(|(index, _)| *index).collect();
        for index in gone {
            if let Some((_, bytes)) = self.entries.remove(&index) {
                self.bytes -= bytes;
            }
        }
    }

    /// Returns cached entries, or `None` unless the whole range is cached.
    fn get_range(&self, start: u64, end: u64, bytes_max: usize) -> Option<Vec<Entry>> {
        let length = usize::try_from(end.saturating_sub(start)).ok()?;
        if start >= end || self.entries.range(start..end).count() != length {
            return None;
        }
        let mut entries = Vec::with_capacity(length);
        let mut bytes = 0;
        for (entry, entry_bytes) in self.entries.range(start..end).map(|(_, kept)| kept) {
            if bytes >= bytes_max {
                break;
            }
            bytes += entry_bytes;
            entries.push(entry.clone());
        }
        Some(entries)
    }
}

fn to_half_open_range<RB: RangeBounds<u64>>(range: &RB) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    (start, end.max(start))
}

fn chunk_key(index: u64, number: u32) -> Vec<u8> {
    [index.to_be_bytes().as_slice(), &number.to_be_bytes()].concat()
}

fn chunk_key_to_log_index(key: &[u8]) -> io::Result<u64> {
    let bytes =
        key.first_chunk::<8>().ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "malformed log key"))?;
    Ok(u64::from_be_bytes(*bytes))
}
