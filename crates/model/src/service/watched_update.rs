//! Whether requests are judging a service's update.

use super::{Service, UpdateState};
use crate::request_watch::{RequestOutcome, RequestWatch};

impl Service {
    /// Returns the watch of the last update, if that had one.
    pub fn last_request_watch(&self) -> Option<&RequestWatch> {
        let started_at = self.update_status.as_ref()?.started_at;
        self.request_watch.as_deref().filter(|watch| watch.update_started_at == started_at)
    }

    /// Returns the watch of the update in progress, unless it has failed that update.
    pub fn active_request_watch(&self) -> Option<&RequestWatch> {
        let is_updating = self.update_status.as_ref()?.state == UpdateState::Updating;
        self.last_request_watch().filter(|watch| is_updating && watch.verdict.outcome != RequestOutcome::Worse)
    }

    /// Whether new tasks run, and the update waits for their requests. That lasts for a limited time.
    pub fn is_waiting_for_requests(&self) -> bool {
        self.active_request_watch().is_some_and(|watch| watch.holds_update && watch.began_at.is_set())
    }
}
