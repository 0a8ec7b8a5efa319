//! Status messages of gRPC builds, kept so that a client that asks late still gets them.

use crate::proto::control::StatusResponse;
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;

/// Maximum number of builds with a status log.
const BUILDS_MAX: usize = 1024;
/// Maximum number of finished builds whose progress messages are kept because no client has read them all yet.
const UNREAD_BUILDS_MAX: usize = 32;
/// Once a build has this many stored progress messages, further command output and transfer progress are dropped.
/// Messages for the start and end of a step are always kept, because there are only two per step and clients need them
/// to show the result.
const MESSAGES_MAX: usize = 200_000;

/// The progress messages of one build, stored for clients of BuildKit's `Status` call.
#[derive(Debug, Default)]
pub(crate) struct BuildStatusLog {
    messages: Mutex<Vec<Arc<StatusResponse>>>,
    /// The message count and whether the build has finished.
    state: watch::Sender<(usize, bool)>,
}

impl BuildStatusLog {
    pub(crate) fn push(&self, message: StatusResponse) {
        let count = {
            let mut messages = self.lock_messages();
            if messages.len() >= MESSAGES_MAX && message.vertexes.is_empty() {
                return;
            }
            messages.push(Arc::new(message));
            messages.len()
        };
        self.state.send_modify(|state| state.0 = count);
    }

    /// Waits for messages from index `from` on. Returns `None` once the build has finished and all were read.
    pub(crate) async fn wait_for_messages(&self, from: usize) -> Option<Vec<Arc<StatusResponse>>> {
        let mut state = self.state.subscribe();
        let (count, _) = *state.wait_for(|(count, is_over)| *count > from || *is_over).await.ok()?;
        if count <= from {
            return None;
        }
        self.lock_messages().get(from..).map(<[_]>::to_vec)
    }

    fn lock_messages(&self) -> MutexGuard<'_, Vec<Arc<StatusResponse>>> {
        self.messages.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The progress messages of all builds, by the name that the client gave each build. They are stored separately from
/// the builds because a client's `Status` call may arrive before its build starts, or after a short build has finished.
#[derive(Debug, Default)]
pub(crate) struct BuildStatusLogs(Mutex<LogsByBuild>);

#[derive(Debug, Default)]
struct LogsByBuild {
    by_name: HashMap<String, Arc<BuildStatusLog>>,
    /// The names of finished builds, oldest first. A name stays in this list even after a client has read the build's
    /// status log and the log has been removed.
    over: VecDeque<String>,
}

impl BuildStatusLogs {
    /// Returns the named build's status log, creating it if the build has not started yet. Returns `None` if there are
    /// too many builds.
    pub(crate) fn get_or_create(&self, name: &str) -> Option<Arc<BuildStatusLog>> {
        let mut builds = self.lock();
        let builds = &mut builds.by_name;
        if !builds.contains_key(name) && builds.len() >= BUILDS_MAX {
            // Evict logs that no build or listener holds any more.
            builds.retain(|_, status_log| Arc::strong_count(status_log) > 1);
            if builds.len() >= BUILDS_MAX {
                return None;
            }
        }
        Some(Arc::clone(builds.entry(name.to_owned()).or_default()))
    }

    /// Returns the status log for a starting build, replacing a finished log of the same name.
    pub(crate) fn start_build_log(&self, name: &str) -> Option<Arc<BuildStatusLog>> {
        let is_over = |status_log: &Arc<BuildStatusLog>| status_log.state.borrow().1;
        if self.lock().by_name.get(name).is_some_and(is_over) {
            self.remove(name);
        }
        self.get_or_create(name)
    }

    /// Marks the build as finished. Its log is kept for clients that have not read it yet.
    pub(crate) fn mark_build_finished(&self, name: &str) {
        let mut builds = self.lock();
        let Some(status_log) = builds.by_name.get(name) else { return };
        status_log.state.send_modify(|state| state.1 = true);
        builds.over.push_back(name.to_owned());
        if builds.over.len() > UNREAD_BUILDS_MAX
            && let Some(oldest) = builds.over.pop_front()
        {
            builds.by_name.remove(&oldest);
        }
    }

    /// Removes a status log that a client has read to the end.
    pub(crate) fn remove(&self, name: &str) {
        let mut builds = self.lock();
        builds.by_name.remove(name);
        builds.over.retain(|over| over != name);
    }

    fn lock(&self) -> MutexGuard<'_, LogsByBuild> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::control::Vertex;

    #[tokio::test]
    async fn a_late_client_gets_all_messages_and_the_end() {
        let status_logs = BuildStatusLogs::default();
        let status_log = status_logs.start_build_log("a").unwrap();
        status_log.push(StatusResponse::default());
        status_log.push(StatusResponse::default());
        assert_eq!(status_log.wait_for_messages(0).await.map(|messages| messages.len()), Some(2));
        status_logs.mark_build_finished("a");
        let status_log = status_logs.get_or_create("a").unwrap();
        assert_eq!(status_log.wait_for_messages(1).await.map(|messages| messages.len()), Some(1));
        assert!(status_log.wait_for_messages(2).await.is_none());
    }

    #[tokio::test]
    async fn a_full_log_still_takes_the_states_of_steps() {
        let status_log = BuildStatusLog::default();
        for _ in 0..=MESSAGES_MAX {
            status_log.push(StatusResponse::default());
        }
        status_log.push(StatusResponse { vertexes: vec![Vertex::default()], ..StatusResponse::default() });
        let beyond_limit = status_log.wait_for_messages(MESSAGES_MAX).await.unwrap();
        assert_eq!(beyond_limit.len(), 1);
        assert_eq!(beyond_limit[0].vertexes.len(), 1);
    }

    #[test]
    fn a_build_is_kept_until_it_is_read_or_many_others_were_not() {
        let status_logs = BuildStatusLogs::default();
        let known = |name: &str| status_logs.lock().by_name.contains_key(name);
        for number in 0..=UNREAD_BUILDS_MAX {
            status_logs.start_build_log(&number.to_string()).unwrap();
            status_logs.mark_build_finished(&number.to_string());
        }
        assert!(!known("0") && known("1"));
        status_logs.remove("1");
        assert!(!known("1"));
        // Reusing a name starts a new build.
        let again = status_logs.start_build_log("2").unwrap();
        assert!(!again.state.borrow().1);
        assert_eq!(status_logs.lock().over.len(), UNREAD_BUILDS_MAX - 2);
    }
}
