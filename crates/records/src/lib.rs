//! Records that survive a crash: a few tables of keys and values in sled, behind one thread that
//! owns them.
//!
//! sled 0.34 writes with a pool of seven threads, one for the whole process. A thread that waits
//! in that pool for a write that is queued in it stops every database for ever, so nothing here
//! runs in the pool but sled's own writes. Those can wait too: for the accountant of segments,
//! whose holder, about to make the file longer, waits for a queued truncation. sled keeps one free
//! segment whenever it truncates, so that holder comes two ends of segments later at the earliest.
//! The owner flushes after so few changes that they never fill a segment: between two such ends
//! lies a whole flush. Its write was queued behind the truncation and has been done, so the
//! truncation was taken from the queue before, and waits for nobody.

mod mark;
mod open;
mod owner;

pub use open::{OpenError, put_aside};

use open::Database;
use owner::Owner;
use std::io;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};

/// Writes that may wait for the disk at once; who brings one more waits for a place.
const WRITES_MAX: usize = 1024;

/// How a database is laid out and what it is used for.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The last table, if it holds a few short records, never falls back to an older state: a database that has lost
    /// them is damaged. Pages of the other tables may.
    pub tables: &'static [&'static str],
    /// Pages kept in memory.
    pub cache_bytes: u64,
    /// Fixed when the database is made.
    pub segment_bytes: usize,
    /// Changes between two flushes. Together they must write less than a segment, pages that they
    /// split or merge included.
    pub changes_a_flush: usize,
    /// Whether records are independent of each other, so that a later one may be written though
    /// an earlier one was not. The file is opened anew then.
    pub goes_on_after_errors: bool,
    /// Answers that writes are durable before they are, for the simulation to find.
    #[cfg(skep_simulated)]
    pub answers_early: fn() -> bool,
}

/// One change of a table, which is named by its position in [`Settings::tables`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    Put { table: usize, key: Vec<u8>, value: Vec<u8> },
    Remove { table: usize, key: Vec<u8> },
}

/// Read access to a database, which sees all earlier writes.
pub struct View<'a>(&'a Database);

impl View<'_> {
    /// The value of a key.
    ///
    /// # Errors
    /// When the disk cannot be read or holds something else.
    pub fn get(&self, table: usize, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Ok(self.0.table(table)?.get(key)?.map(|value| value.to_vec()))
    }

    /// Keys from `from` up to and without `to`, with their values, in order.
    ///
    /// # Errors
    /// When there is no such table.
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

type Plan = Box<dyn FnOnce(&View<'_>) -> io::Result<Vec<Change>> + Send>;
type Done = Box<dyn FnOnce(io::Result<()>) + Send>;
type Look = Box<dyn FnOnce(&View<'_>) + Send>;

/// A request to the database's owner.
enum Request {
    /// Makes the changes that `plan` finds; `done` hears of it once they are durable.
    Write {
        plan: Plan,
        done: Option<Done>,
        _place: Option<OwnedSemaphorePermit>,
    },
    Read(Look),
}

/// Handle to a database; cheap to clone. The files are closed once the last one is gone.
#[derive(Debug, Clone)]
pub struct Records {
    sender: mpsc::UnboundedSender<Request>,
    places: Arc<Semaphore>,
    closed: watch::Receiver<()>,
}

impl Records {
    /// Opens or makes the database in the folder `path`.
    ///
    /// # Errors
    /// When it is damaged, in use, or the disk refuses.
    pub fn open(path: &Path, settings: Settings) -> Result<Self, OpenError> {
        let (sender, receiver) = mpsc::unbounded_channel();
        let closed = owner::start(Owner::open(path, settings)?, receiver)?;
        Ok(Self { sender, places: Arc::new(Semaphore::new(WRITES_MAX)), closed })
    }

    /// Its `changed` fails once the last handle is dropped and the files are closed.
    #[must_use]
    pub fn closed(&self) -> watch::Receiver<()> {
        self.closed.clone()
    }

    /// Hands over changes; returns before they are made, in the order of the calls. `done` is
    /// called once they are durable, or with the reason why they are not.
    pub async fn submit(
        &self,
        plan: impl FnOnce(&View<'_>) -> io::Result<Vec<Change>> + Send + 'static,
        done: Option<Done>,
    ) {
        // Nobody closes the semaphore.
        let place = self.places.clone().acquire_owned().await.ok();
        let request = Request::Write { plan: Box::new(plan), done, _place: place };
        if let Err(mpsc::error::SendError(Request::Write { done: Some(done), .. })) = self.sender.send(request) {
            done(Err(stopped()));
        }
    }

    /// Puts in order what a crash left, before anything else is asked for.
    pub fn begin_with(&self, plan: impl FnOnce(&View<'_>) -> io::Result<Vec<Change>> + Send + 'static) {
        // An owner that has stopped says so to whoever asks next.
        let _ = self.sender.send(Request::Write { plan: Box::new(plan), done: None, _place: None });
    }

    /// Makes changes; they are durable when it returns.
    ///
    /// # Errors
    /// When the disk refuses. Some of the changes may have been made then.
    pub async fn write(
        &self,
        plan: impl FnOnce(&View<'_>) -> io::Result<Vec<Change>> + Send + 'static,
    ) -> io::Result<()> {
        let (sender, receiver) = oneshot::channel();
        // Who asked may have been cancelled; the write is durable all the same.
        self.submit(plan, Some(Box::new(|outcome| drop(sender.send(outcome))))).await;
        receiver.await.unwrap_or_else(|_| Err(stopped()))
    }

    /// Runs `look` after everything that was submitted before.
    ///
    /// # Errors
    /// The error of `look`, or that the database cannot be used any more.
    pub async fn read<T: Send + 'static>(
        &self,
        look: impl FnOnce(&View<'_>) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (sender, receiver) = oneshot::channel();
        let request = Request::Read(Box::new(|view| drop(sender.send(look(view)))));
        self.sender.send(request).map_err(|_| stopped())?;
        receiver.await.unwrap_or_else(|_| Err(stopped()))
    }

    /// The same for callers that are not async; blocks for as long as the disk takes.
    ///
    /// # Errors
    /// As above.
    #[cfg(not(skep_simulated))]
    pub fn read_blocking<T: Send + 'static>(
        &self,
        look: impl FnOnce(&View<'_>) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        let request = Request::Read(Box::new(move |view| drop(sender.send(look(view)))));
        self.sender.send(request).map_err(|_| stopped())?;
        receiver.recv().unwrap_or_else(|_| Err(stopped()))
    }
}

fn stopped() -> io::Error {
    io::Error::other("the database has stopped after an error")
}

#[cfg(all(test, not(skep_simulated)))]
mod tests;
