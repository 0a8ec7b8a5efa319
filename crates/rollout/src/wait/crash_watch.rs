//! Remembers the crashes that a wait has seen, so that a task which crashes after the update's monitor period is not
//! taken for stable each time that it has been restarted. Does no I/O.

use skep_api_types::task::Task;
use skep_model::Timestamp;
use std::collections::BTreeSet;
use std::time::Duration;

/// A task that lived longer than this is no sign of a crash loop.
const LIFETIME_MAX: Duration = Duration::from_secs(60);
/// Allows for the next task starting more slowly than the one that crashed.
pub(crate) const MARGIN: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct CrashWatch {
    /// The IDs of the tasks that have been counted, or say nothing about this deploy. `None` before the first call.
    ignored: Option<BTreeSet<String>>,
    stable_after: Duration,
}

impl CrashWatch {
    /// Records the present `tasks`, each with whether the deploy has changed its service. Returns whether one has
    /// crashed since the last call.
    ///
    /// The old task of an unchanged service may well exit once, when it loses its connection to a changed one.
    pub(super) fn observe<'a>(&mut self, tasks: impl Iterator<Item = (&'a Task, bool)> + Clone) -> bool {
        let has_failed = |task: &Task| task.status.state == "failed";
        let ignored = self.ignored.get_or_insert_with(|| {
            let old = tasks.clone().filter(|(task, is_changed)| has_failed(task) || !is_changed);
            old.map(|(task, _)| task.id.clone()).collect()
        });
        let crashed = tasks.map(|(task, _)| task).filter(|task| has_failed(task) && ignored.insert(task.id.clone()));
        let Some(longest) = crashed.filter_map(lifetime).filter(|lifetime| *lifetime <= LIFETIME_MAX).max() else {
            return false;
        };
        self.stable_after = self.stable_after.max(longest + MARGIN);
        true
    }

    /// Returns how long tasks must stay up to have outlived those that crashed.
    pub(super) fn stable_after(&self) -> Duration {
        self.stable_after
    }
}

pub(crate) fn lifetime(task: &Task) -> Option<Duration> {
    let created = Timestamp::parse_rfc3339(&task.meta.created_at)?;
    Some(Timestamp::parse_rfc3339(&task.status.timestamp)?.duration_since(created))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::decode_test_json;
    use serde_json::json;

    fn task(state: &str, minutes_and_seconds: &str) -> Task {
        let status = json!({"State": state, "Timestamp": format!("2030-01-01T00:{minutes_and_seconds}Z")});
        decode_test_json(json!({"ID": "a", "CreatedAt": "2030-01-01T00:00:00Z", "Status": status}))
    }

    #[test]
    fn tasks_must_outlive_a_young_task_that_crashed_during_the_wait() {
        let seconds = |first: Task, then: Task, is_changed: bool| {
            let mut watch = CrashWatch::default();
            watch.observe([(&first, is_changed)].into_iter());
            watch.observe([(&then, is_changed)].into_iter());
            watch.stable_after().as_secs()
        };
        assert_eq!(seconds(task("running", "00:01"), task("failed", "00:08"), true), 10);
        assert_eq!(seconds(task("running", "00:01"), task("failed", "00:08"), false), 0);
        assert_eq!(seconds(task("failed", "00:08"), task("failed", "00:08"), true), 0);
        assert_eq!(seconds(task("running", "00:01"), task("failed", "30:00"), true), 0);
    }
}
