//! A crash-safe key-value store: a few sled tables, accessed through a single owner thread.
//!
//! The design avoids a deadlock in sled 0.34, which writes through one process-wide pool of seven threads. A pool
//! thread that waits for a write queued in the same pool blocks every database forever, so nothing but sled's own
//! writes runs in that pool.
//!
//! Those writes can block too, on the segment accountant's lock, whose holder may be about to extend the file and
//! waiting for a queued truncation. sled keeps one free segment whenever it truncates, so that holder appears two
//! segment ends later at the earliest. The owner thread flushes before its changes can fill a segment, so a complete
//! flush lies between any two segment ends. That flush's write was queued behind the truncation and has finished, so
//! the truncation has already left the queue and is not blocked.

mod database_actor;
mod lost_write_detection;
mod open_database;

pub use open_database::{OpenError, move_damaged_database_aside};

use database_actor::DatabaseActor;
use open_database::SledDatabase;
use std::io;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};

/// Maximum number of pending writes. Further writers wait until one has completed.
const WRITES_MAX: usize = 1024;

/// The layout and tuning of a database.
#[derive(Debug, Clone)]
pub struct DatabaseSettings {
    /// The names of the database's tables.
    ///
    /// If sled's file is damaged, a table can silently revert to an older state. This is detected only for the last
    /// table in this list, and only if that table fits into one sled page. Put a table with a few short, critical
    /// records last.
    pub tables: &'static [&'static str],
    /// Size of the in-memory page cache.
    pub cache_bytes: u64,
    /// sled's segment size, which is fixed when the database is created.
    pub segment_bytes: usize,
    /// Maximum number of changes between two flushes of sled. sled can deadlock if one flush writes `segment_bytes` or
    /// more, so this many changes must stay below that size, including page splits and merges.
    pub changes_per_flush: usize,
    /// Whether to reopen the database and continue after an error. Only suitable if records are independent, so that a
    /// later one may be written although an earlier one was not.
    pub reopens_after_errors: bool,
    /// Fault injection for simulation tests: if this function returns true, writes are acknowledged before they are
    /// durable.
    #[cfg(skep_simulated)]
    pub acknowledges_early: fn() -> bool,
}

/// One change to a table, which is identified by its index in [`DatabaseSettings::tables`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyValueChange {
    Put { table: usize, key: Vec<u8>, value: Vec<u8> },
    Remove { table: usize, key: Vec<u8> },
}

/// Read access to a database, which sees all earlier writes.
pub struct DatabaseReader<'a>(&'a SledDatabase);

impl DatabaseReader<'_> {
    /// Returns the value of a key.
    ///
    /// # Errors
    /// The disk cannot be read or the data is corrupt.
    pub fn get(&self, table: usize, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Ok(self.0.table(table)?.get(key)?.map(|value| value.to_vec()))
    }

    /// Iterates in key order over the entries from `from` (inclusive) to `to` (exclusive).
    ///
    /// # Errors
    /// The table does not exist.
    pub fn range(
        &self,
        table: usize,
        from: &[u8],
        to: &[u8],
    ) -> io::Result<impl DoubleEndedIterator<Item = io::Result<(Vec<u8>, Vec<u8>)>> + use<>> {
        let items = self.0.table(table)?.range(from..to);
        Ok(items.map(|item| item.map(|(key, value)| (key.to_vec(), value.to_vec())).map_err(io::Error::from)))
    }
}

type BuildWriteBatchFn = Box<dyn FnOnce(&DatabaseReader<'_>) -> io::Result<Vec<KeyValueChange>> + Send>;
type WriteCallback = Box<dyn FnOnce(io::Result<()>) + Send>;
type ReadFn = Box<dyn FnOnce(&DatabaseReader<'_>) + Send>;

/// A request to the database's owner thread.
enum DatabaseRequest {
    /// Applies the changes that `plan` returns, and calls `done` once they are durable.
    Write {
        plan: BuildWriteBatchFn,
        done: Option<WriteCallback>,
        _place: Option<OwnedSemaphorePermit>,
    },
    Read(ReadFn),
}

/// Handle to a database; cheap to clone. The files are closed once the last one is gone.
#[derive(Debug, Clone)]
pub struct KeyValueStore {
    sender: mpsc::UnboundedSender<DatabaseRequest>,
    places: Arc<Semaphore>,
    closed: watch::Receiver<()>,
}

impl KeyValueStore {
    /// Opens or creates the database in the directory `path`.
    ///
    /// # Errors
    /// The database is damaged or in use, or an I/O error occurs.
    pub fn open(path: &Path, settings: DatabaseSettings) -> Result<Self, OpenError> {
        let (sender, receiver) = mpsc::unbounded_channel();
        let closed = database_actor::spawn_actor(DatabaseActor::open(path, settings)?, receiver)?;
        Ok(Self { sender, places: Arc::new(Semaphore::new(WRITES_MAX)), closed })
    }

    /// Returns a receiver whose `changed` fails once the last handle is dropped and the files are closed.
    #[must_use]
    pub fn subscribe_to_database_close(&self) -> watch::Receiver<()> {
        self.closed.clone()
    }

    /// Queues a write and returns without waiting for it. Writes are applied in call order. `done` is called once the
    /// changes are durable, or with the error.
    pub async fn queue_write(
        &self,
        plan: impl FnOnce(&DatabaseReader<'_>) -> io::Result<Vec<KeyValueChange>> + Send + 'static,
        done: Option<WriteCallback>,
    ) {
        // The semaphore is never closed.
        let place = self.places.clone().acquire_owned().await.ok();
        let request = DatabaseRequest::Write { plan: Box::new(plan), done, _place: place };
        if let Err(mpsc::error::SendError(DatabaseRequest::Write { done: Some(done), .. })) = self.sender.send(request)
        {
            done(Err(database_stopped_error()));
        }
    }

    /// Queues a crash recovery write, to run before any other request.
    pub fn queue_crash_recovery_write(
        &self,
        plan: impl FnOnce(&DatabaseReader<'_>) -> io::Result<Vec<KeyValueChange>> + Send + 'static,
    ) {
        // If the owner thread has stopped, the next request reports it.
        let _ = self.sender.send(DatabaseRequest::Write { plan: Box::new(plan), done: None, _place: None });
    }

    /// Applies changes and waits until they are durable.
    ///
    /// # Errors
    /// An I/O error occurs. Some of the changes may have been applied.
    pub async fn write_durably(
        &self,
        plan: impl FnOnce(&DatabaseReader<'_>) -> io::Result<Vec<KeyValueChange>> + Send + 'static,
    ) -> io::Result<()> {
        let (sender, receiver) = oneshot::channel();
        // The caller may have been cancelled; the write is durable regardless.
        self.queue_write(plan, Some(Box::new(|outcome| drop(sender.send(outcome))))).await;
        receiver.await.unwrap_or_else(|_| Err(database_stopped_error()))
    }

    /// Runs `look` on the database after all previously submitted requests.
    ///
    /// # Errors
    /// `look` fails, or the database is no longer usable.
    pub async fn read<T: Send + 'static>(
        &self,
        look: impl FnOnce(&DatabaseReader<'_>) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (sender, receiver) = oneshot::channel();
        let request = DatabaseRequest::Read(Box::new(|view| {
            // Sending fails only if the caller no longer waits.
            let _ = sender.send(look(view));
        }));
        self.sender.send(request).map_err(|_| database_stopped_error())?;
        receiver.await.unwrap_or_else(|_| Err(database_stopped_error()))
    }

    /// Blocking version of [`Self::read`] for synchronous callers.
    ///
    /// # Errors
    /// `look` fails, or the database is no longer usable.
    #[cfg(not(skep_simulated))]
    pub fn read_blocking<T: Send + 'static>(
        &self,
        look: impl FnOnce(&DatabaseReader<'_>) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        let request = DatabaseRequest::Read(Box::new(move |view| {
            // Sending fails only if the caller no longer waits.
            let _ = sender.send(look(view));
        }));
        self.sender.send(request).map_err(|_| database_stopped_error())?;
        receiver.recv().unwrap_or_else(|_| Err(database_stopped_error()))
    }
}

fn database_stopped_error() -> io::Error {
    io::Error::other("the database has stopped after an error")
}

#[cfg(all(test, not(skep_simulated)))]
mod tests;
