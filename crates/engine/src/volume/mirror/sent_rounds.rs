//! The last round that this node has sent of each mirror. Everything here blocks.
//!
//! The file lies beside the volumes, so a disk that is restored from a snapshot has an older one too. A mirror with a
//! later round than the file knows of therefore has data that the volumes lack.

use serde::{Deserialize, Serialize};
use skep_model::Timestamp;
use skep_model::id::NodeId;
use skep_os::lock_ignoring_poison;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

const FILE: &str = ".sent-rounds.json";
/// The entries that were not updated for longest are dropped. Their mirrors are then kept instead of deleted.
const ENTRIES_MAX: usize = 1000;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Entry {
    id: String,
    target: NodeId,
    taken_at: Timestamp,
}

pub(crate) struct SentRounds {
    path: PathBuf,
    writing: Mutex<()>,
}

impl SentRounds {
    pub(super) fn new(volumes: &Path) -> Self {
        Self { path: volumes.join(FILE), writing: Mutex::default() }
    }

    /// Records a round durably. That must happen before the target can store it.
    pub(crate) fn record(&self, id: &str, target: &NodeId, taken_at: Timestamp) -> io::Result<()> {
        let _writing = lock_ignoring_poison(&self.writing);
        let mut entries = self.read()?;
        let at = entries.iter().position(|entry| entry.id == id && entry.target == *target);
        // The clock of a new leader may be behind that of the previous one.
        let taken_at = at.map_or(taken_at, |at| entries.remove(at).taken_at.max(taken_at));
        entries.push(Entry { id: id.to_owned(), target: target.clone(), taken_at });
        entries.drain(..entries.len().saturating_sub(ENTRIES_MAX));
        skep_os::AtomicFile::new(&self.path).write(&serde_json::to_vec(&entries)?)
    }

    /// Returns the last round of the mirror `id` that was sent to `target`; unset if there was none.
    pub(crate) fn last_sent_to(&self, id: &str, target: &NodeId) -> io::Result<Timestamp> {
        let entry = self.read()?.into_iter().find(|entry| entry.id == id && entry.target == *target);
        Ok(entry.map_or(Timestamp::NEVER, |entry| entry.taken_at))
    }

    /// Returns the latest round that `target` can have. A machine that has joined again has it under another id.
    pub(crate) fn latest_possible(&self, id: &str, target: &NodeId) -> io::Result<Timestamp> {
        let entries = self.read()?.into_iter().filter(|entry| entry.id == id);
        let latest = entries.max_by_key(|entry| (entry.target == *target, entry.taken_at));
        Ok(latest.map_or(Timestamp::NEVER, |entry| entry.taken_at))
    }

    fn read(&self) -> io::Result<Vec<Entry>> {
        match std::fs::read(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            bytes => Ok(serde_json::from_slice(&bytes?).unwrap_or_else(|error| {
                tracing::error!(file = %self.path.display(), %error, "a file is damaged, and is made again");
                Vec::new()
            })),
        }
    }
}
