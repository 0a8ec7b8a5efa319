//! The owner of a database, which implements group commit: it takes all pending requests, applies their changes in
//! order, syncs once, and then responds to all waiters.

#[cfg_attr(not(skep_simulated), path = "database_actor/thread.rs")]
#[cfg_attr(skep_simulated, path = "database_actor/simulation_task.rs")]
mod runner;

pub(crate) use runner::spawn_actor;

use crate::open_database::{SledDatabase, panic_message};
use crate::{DatabaseReader, DatabaseRequest, DatabaseSettings, KeyValueChange, OpenError, WRITES_MAX, WriteCallback};
use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

pub(crate) struct DatabaseActor {
    path: PathBuf,
    settings: DatabaseSettings,
    /// The open database, or `None` after an error.
    database: Option<SledDatabase>,
}

impl DatabaseActor {
    pub(crate) fn open(path: &Path, settings: DatabaseSettings) -> Result<Self, OpenError> {
        let database = Some(SledDatabase::open(path, &settings)?);
        Ok(Self { path: path.to_owned(), settings, database })
    }

    /// Executes the requests in order. Returns the completion callbacks of the writes and the result to pass to them.
    fn execute_batch(&mut self, requests: &mut Vec<DatabaseRequest>) -> (Vec<WriteCallback>, io::Result<()>) {
        let mut requests = VecDeque::from(std::mem::take(requests));
        let mut waiting = Vec::new();
        let outcome = match self.take_or_reopen_database() {
            Ok(mut database) => {
                // sled panics at some kinds of damage that it finds late.
                let served = catch_unwind(AssertUnwindSafe(|| {
                    self.execute_requests_on_database(&mut database, &mut requests, &mut waiting)
                }));
                let outcome = served.unwrap_or_else(|panic| Err(io::Error::other(panic_message(panic.as_ref()))));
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
                DatabaseRequest::Write { done, .. } => done,
                DatabaseRequest::Read(_) => None,
            }));
        }
        (waiting, outcome)
    }

    /// Takes the open database. After an error, reopens it if the settings allow that.
    fn take_or_reopen_database(&mut self) -> io::Result<SledDatabase> {
        match self.database.take() {
            Some(database) => Ok(database),
            None if self.settings.reopens_after_errors => {
                SledDatabase::open(&self.path, &self.settings).map_err(io::Error::other)
            }
            None => Err(crate::database_stopped_error()),
        }
    }

    fn execute_requests_on_database(
        &self,
        database: &mut SledDatabase,
        requests: &mut VecDeque<DatabaseRequest>,
        waiting: &mut Vec<WriteCallback>,
    ) -> io::Result<()> {
        let mut unflushed = 0;
        while let Some(request) = requests.pop_front() {
            match request {
                DatabaseRequest::Read(look) => look(&DatabaseReader(database)),
                DatabaseRequest::Write { plan, done, _place } => {
                    waiting.extend(done);
                    for change in plan(&DatabaseReader(database))? {
                        apply_change(database, change)?;
                        unflushed += 1;
                        if unflushed >= self.settings.changes_per_flush {
                            flush_database(database, self.settings.segment_bytes)?;
                            unflushed = 0;
                        }
                    }
                }
            }
        }
        if waiting.is_empty() {
            return if unflushed > 0 { flush_database(database, self.settings.segment_bytes) } else { Ok(()) };
        }
        database.mark.begin_batch()?;
        flush_database(database, self.settings.segment_bytes)?;
        database.file.sync_data()?;
        database.mark.mark_batch_durable()
    }
}

fn apply_change(database: &SledDatabase, change: KeyValueChange) -> io::Result<()> {
    match change {
        KeyValueChange::Put { table, key, value } => database.table(table)?.insert(key, value)?,
        KeyValueChange::Remove { table, key } => database.table(table)?.remove(key)?,
    };
    Ok(())
}

/// Flushes sled, and waits until its thread pool has written all changes. To avoid a deadlock in sled, one flush must
/// write less than a segment of its file; see the crate documentation.
fn flush_database(database: &SledDatabase, segment_bytes: usize) -> io::Result<()> {
    let bytes = database.sled.flush()?;
    database.allocate_ahead(segment_bytes);
    debug_assert!(bytes < segment_bytes, "{bytes} bytes between two flushes, a segment has {segment_bytes}");
    Ok(())
}

fn notify_waiters(waiting: Vec<WriteCallback>, outcome: &io::Result<()>) {
    for done in waiting {
        done(outcome.as_ref().copied().map_err(|error| io::Error::new(error.kind(), error.to_string())));
    }
}
