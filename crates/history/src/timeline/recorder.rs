//! Records the events that a manager's store shows.

use super::TimelineFiles;
use skep_manager::ControlApi;
use skep_manager::control::TimelineCursor;
use skep_model::history::TimelineEvent;
use skep_recurring::LogLimiter;
use std::collections::{BTreeMap, HashSet};
use std::convert::Infallible;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

/// Short, because a failed task may soon leave the store.
const PAUSE_MIN: Duration = Duration::from_millis(250);
/// In a large and busy swarm, the search for events gets one part in so many of a thread.
const PAUSE_PER_SEARCH_TIME: u32 = 100;
const RETRY_INTERVAL: Duration = Duration::from_secs(20);
/// When more are known, all are forgotten. An event may then be written again, which readers ignore.
const KNOWN_MAX: usize = 20_000;
/// How many events of a stack wait while the disk is full.
const UNWRITTEN_MAX: usize = 200;

/// Runs until the future is dropped.
pub async fn record_store_events(control: &ControlApi, files: TimelineFiles) -> Infallible {
    let mut version = control.watch_store_version();
    let mut cursor = TimelineCursor::default();
    let mut writer = EventWriter::new(files);
    let mut known = HashSet::new();
    let hasher = RandomState::new();
    loop {
        version.borrow_and_update();
        let began = Instant::now();
        let mut found = control.find_timeline_events(&mut cursor);
        let pause = PAUSE_MIN.max(began.elapsed() * PAUSE_PER_SEARCH_TIME).min(RETRY_INTERVAL);
        if known.len() > KNOWN_MAX {
            known.clear();
        }
        found.sort_by_key(|(_, event)| event.at);
        found.retain(|(stack, event)| known.insert(hasher.hash_one((stack, &event.key))));
        writer.write(found).await;
        sleep(pause).await;
        if let Ok(Err(_manager_has_stopped)) = timeout(RETRY_INTERVAL, version.changed()).await {
            std::future::pending::<()>().await;
        }
    }
}

/// Keeps the events that cannot be written, and tries again with the next ones.
pub(super) struct EventWriter {
    files: TimelineFiles,
    unwritten: BTreeMap<String, Vec<TimelineEvent>>,
    failures: LogLimiter,
}

impl EventWriter {
    pub(super) fn new(files: TimelineFiles) -> Self {
        Self { files, unwritten: BTreeMap::new(), failures: LogLimiter::default() }
    }

    pub(super) async fn write(&mut self, events: Vec<(String, TimelineEvent)>) {
        for (stack, event) in events {
            self.unwritten.entry(stack).or_default().push(event);
        }
        for (stack, mut events) in std::mem::take(&mut self.unwritten) {
            let (files, name, batch) = (self.files.clone(), stack.clone(), events.clone());
            let written = spawn_blocking(move || files.add(&name, &batch, skep_os::now())).await;
            let Err(error) = written.unwrap_or_else(|error| Err(error.into())) else { continue };
            if self.failures.record_failure(&error, Instant::now()).is_some() {
                tracing::warn!(%error, stack, "cannot write to the timeline of a stack; retrying");
            }
            events.drain(..events.len().saturating_sub(UNWRITTEN_MAX));
            self.unwritten.insert(stack, events);
        }
    }
}
