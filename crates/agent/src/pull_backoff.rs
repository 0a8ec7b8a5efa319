//! Keeps the tasks that replace each other after a failed pull from asking the registry again and again.

use skep_image::PullFailure;
use skep_model::id::ServiceId;
use skep_model::task::Task;
use skep_model::{Error, Result};
use skep_os::lock_ignoring_poison;
use skep_recurring::Backoff;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const DELAYS: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));
/// A failure is forgotten this long after the end of its delay.
const MEMORY: Duration = Duration::from_secs(3600);

/// Its lock is held during a pull, so that replicas share one failure.
type SharedFailure = Arc<tokio::sync::Mutex<Option<Failure>>>;

#[derive(Default)]
pub(crate) struct PullBackoff(Mutex<BTreeMap<PullKey, SharedFailure>>);

/// An update of the service or a new login makes another key, which is tried at once.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PullKey {
    image: String,
    service: ServiceId,
    spec_version: u64,
    login_hash: u64,
}

struct Failure {
    error: Error,
    delays: Backoff,
    until: Instant,
}

impl PullBackoff {
    /// Runs `pull`, unless an earlier one has failed too recently.
    ///
    /// # Errors
    /// This pull or that earlier one has failed.
    pub(crate) async fn run(
        &self,
        task: &Task,
        image: &str,
        pull: impl Future<Output = Result<(), PullFailure>>,
    ) -> Result<()> {
        let shared = self.find(task, image);
        let mut last = shared.lock().await;
        if let Some(failure) = last.as_ref().filter(|failure| failure.is_current()) {
            return Err(failure.error.clone());
        }
        let Err(PullFailure { mut error, retry_after }) = pull.await else {
            *last = None;
            return Ok(());
        };
        if !retry_after.is_zero() {
            let until = skep_os::now().saturating_add(retry_after).to_chrono().format("%H:%M:%S UTC");
            error.message += &format!("; the registry asks to wait until {until}");
            // The download before an update has the service's id. After its failure, `--force` would restart the old image.
            if task.id.as_str() != task.service_id.as_str() {
                error.message += &format!(". To try now: skep service update --force {}", task.service_name);
            }
        }
        let mut delays = last.take().map_or(DELAYS, |failure| failure.delays);
        let until = Instant::now() + delays.next_delay().max(retry_after);
        *last = Some(Failure { error: error.clone(), delays, until });
        Err(error)
    }

    /// Whether the registry must be left alone for now.
    pub(crate) fn is_waiting(&self, task: &Task, image: &str) -> bool {
        self.find(task, image).try_lock().is_ok_and(|last| last.as_ref().is_some_and(Failure::is_current))
    }

    /// Ends the delays of an image that a user waits for.
    pub(crate) fn reset(&self, image: &str) {
        lock_ignoring_poison(&self.0).retain(|key, _| key.image != image);
    }

    fn find(&self, task: &Task, image: &str) -> SharedFailure {
        let login = &task.spec.container.pull_auth;
        let mut hasher = DefaultHasher::new();
        [&login.username, &login.password, &login.identity_token].hash(&mut hasher);
        let key = PullKey {
            image: image.to_owned(),
            service: task.service_id.clone(),
            spec_version: task.spec_version,
            login_hash: hasher.finish(),
        };
        let mut all = lock_ignoring_poison(&self.0);
        all.retain(|_, shared| match Arc::get_mut(shared) {
            Some(unused) => unused.get_mut().as_ref().is_some_and(|failure| failure.until.elapsed() < MEMORY),
            None => true,
        });
        Arc::clone(all.entry(key).or_default())
    }
}

impl Failure {
    fn is_current(&self) -> bool {
        Instant::now() < self.until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_an_update_a_login_or_a_user_ends_a_delay_early() {
        let backoff = PullBackoff::default();
        let task = Task::default();
        let failure = PullFailure { error: Error::internal("toomanyrequests"), retry_after: MEMORY };
        let first = backoff.run(&task, "db", async { Err(failure) }).await.unwrap_err();
        assert_eq!(backoff.run(&task, "db", async { Ok(()) }).await.unwrap_err().message, first.message);
        assert!(backoff.is_waiting(&task, "db") && !backoff.is_waiting(&task, "web"));

        assert!(!backoff.is_waiting(&Task { spec_version: 1, ..task.clone() }, "db"));
        let mut logged_in = task.clone();
        Arc::make_mut(&mut logged_in.spec).container.pull_auth.password = "new".into();
        assert!(!backoff.is_waiting(&logged_in, "db"));
        backoff.reset("db");
        backoff.run(&task, "db", async { Ok(()) }).await.unwrap();
    }
}
