//! The owner of a database, which implements group commit: it takes all pending requests, applies their changes in
//! order, syncs once, and then responds to all waiters.

#[cfg_attr(not(skep_simulated), path = "owner/thread.rs")]
#[cfg_attr(skep_simulated, path = "owner/task.rs")]
mod runner;

pub(crate) use runner::start;

use crate::open::{Database, panic_text};
use crate::{Change, OpenError, Request, Settings, View, WRITES_MAX, WriteCallback};
use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

pub(crate) struct DatabaseOwner {
    path: PathBuf,
    settings: Settings,
    /// The open database, or `None` after an error.
    database: Option<Database>,
}

impl DatabaseOwner {
    pub(crate) fn open(path: &Path, settings: Settings) -> Result<Self, OpenError> {
        let database = Some(Database::open(path, &settings)?);
        Ok(Self { path: path.to_owned(), settings, database })
    }

    /// Executes the requests in order. Returns the completion callbacks of the writes and the result to pass to them.
    fn serve(&mut self, requests: &mut Vec<Request>) -> (Vec<WriteCallback>, io::Result<()>) {
        let mut requests = VecDeque::from(std::mem::take(requests));
        let mut waiting = Vec::new();
        let outcome = match self.take_database() {
            Ok(mut database) => {
                // sled panics at some kinds of damage that it finds late.
                let served =
                    catch_unwind(AssertUnwindSafe(|| self.serve_from(&mut database, &mut requests, &mut waiting)));
                let outcome = served.unwrap_or_else(|panic| Err(io::Error::other(panic_text(panic.as_ref()))));
                if outcome.is_ok() {
                    self.database = Some(database);
                }
                outcome
            }
            Err(error) => Err(error),
        };
        if let Err(error) = &outcome {
            tracing::debug!(path = %self.path.display(), %error, "the database refuses");
            // Remaining reads learn of the error when their response channel is dropped.
            waiting.extend(requests.into_iter().filter_map(|request| match request {
                Request::Write { done, .. } => done,
                Request::Read(_) => None,
            }));
        }
        (waiting, outcome)
    }

    /// Takes the open database. After an error, reopens it if the settings allow that.
    fn take_database(&mut self) -> io::Result<Database> {
        match self.database.take() {
            Some(database) => Ok(database),
            None if self.settings.reopens_after_errors => {
                Database::open(&self.path, &self.settings).map_err(io::Error::other)
            }
            None => Err(crate::stopped()),
        }
    }

    fn serve_from(
        &self,
        database: &mut Database,
        requests: &mut VecDeque<Request>,
        waiting: &mut Vec<WriteCallback>,
    ) -> io::Result<()> {
        let mut unflushed = 0;
        while let Some(request) = requests.pop_front() {
            match request {
                Request::Read(look) => look(&View(database)),
                Request::Write { plan, done, _place } => {
                    waiting.extend(done);
                    for change in plan(&View(database))? {
                        apply_change(database, change)?;
                        unflushed += 1;
                        if unflushed >= self.settings.changes_per_flush {
                            flush(database, self.settings.segment_bytes)?;
                            unflushed = 0;
                        }
                    }
                }
            }
        }
        if waiting.is_empty() {
            return if unflushed > 0 { flush(database, self.settings.segment_bytes) } else { Ok(()) };
        }
        database.mark.begin()?;
        flush(database, self.settings.segment_bytes)?;
        database.file.sync_data()?;
        database.mark.end()
    }
}

fn apply_change(database: &Database, change: Change) -> io::Result<()> {
    match change {
        Change::Put { table, key, value } => database.table(table)?.insert(key, value)?,
        Change::Remove { table, key } => database.table(table)?.remove(key)?,
    };
    Ok(())
}

/// Flushes sled, and waits until its thread pool has written all changes. To avoid a deadlock in sled, one flush must
/// write less than a segment of its file; see the crate documentation.
fn flush(database: &Database, segment_bytes: usize) -> io::Result<()> {
    let bytes = database.sled.flush()?;
    debug_assert!(bytes < segment_bytes, "{bytes} bytes between two flushes, a segment has {segment_bytes}");
    Ok(())
}

fn notify_waiters(waiting: Vec<WriteCallback>, outcome: &io::Result<()>) {
    for done in waiting {
        done(outcome.as_ref().copied().map_err(|error| io::Error::new(error.kind(), error.to_string())));
    }
}
