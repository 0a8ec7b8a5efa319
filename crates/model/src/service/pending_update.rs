//! An update that waits until a node has its images.

use super::{FailureAction, PullCredentials, Service, ServiceSpec, TaskContainerSpec, UpdateState, UpdateStatus};
use crate::access::Grant;
use crate::stored::{Stored, UnknownFields};
use crate::time::Timestamp;
use std::borrow::Cow;

/// An accepted update or rollback that has changed nothing yet. It stays after a failure, until the next update.
#[derive(Debug, Clone, PartialEq, Default, Stored)]
pub struct PendingUpdate {
    pub spec: ServiceSpec,
    pub is_rollback: bool,
    pub watches_requests: bool,
    /// The limited identity whose rights the update has.
    pub author: Option<Grant>,
    /// The container of the spec in force. If that differs, a manager before 0.5 has updated the service since.
    pub replaced: TaskContainerSpec,
    /// Also identifies the download.
    pub requested_at: Timestamp,
    /// What the update waits for, once that is worth saying.
    pub obstacle: String,
    /// Why the update was given up. Empty while it waits.
    pub failure: String,
    pub unknown: UnknownFields,
}

impl PendingUpdate {
    /// Docker's API has only a message for an update's cause, so clients recognise a download by this part of it.
    pub const DOWNLOAD_MARKER: &str = "is downloading the image";
    /// The same for an update that has failed before it changed anything.
    pub const FAILED_MARKER: &str = "with no task stopped";

    fn status(&self) -> UpdateStatus {
        let (state, message) = if self.failure.is_empty() { self.describe_wait() } else { self.describe_failure() };
        let completed_at = if state == UpdateState::RollbackCompleted { self.requested_at } else { Timestamp::NEVER };
        UpdateStatus { state, started_at: self.requested_at, completed_at, message, unknown: UnknownFields::NONE }
    }

    fn describe_wait(&self) -> (UpdateState, String) {
        let (state, message) = match self.is_rollback {
            true => (UpdateState::RollbackStarted, "manually requested rollback"),
            false => (UpdateState::Updating, "update in progress"),
        };
        (state, if self.obstacle.is_empty() { message.into() } else { format!("update waits: {}", self.obstacle) })
    }

    fn describe_failure(&self) -> (UpdateState, String) {
        let (state, what) = match self.spec.update.as_ref().map(|config| config.failure_action) {
            _ if self.is_rollback => (UpdateState::RollbackPaused, "rollback paused"),
            Some(FailureAction::Rollback) => (UpdateState::RollbackCompleted, "update rolled back"),
            _ => (UpdateState::Paused, "update paused"),
        };
        (state, format!("{what} {}, because {}", Self::FAILED_MARKER, self.failure))
    }
}

impl Service {
    /// Returns the update that waits for its images.
    pub fn waiting_update(&self) -> Option<&PendingUpdate> {
        self.valid_pending_update().filter(|pending| pending.failure.is_empty())
    }

    /// Returns the last update if it has failed before it changed anything.
    pub fn abandoned_update(&self) -> Option<&PendingUpdate> {
        self.valid_pending_update().filter(|pending| !pending.failure.is_empty())
    }

    fn valid_pending_update(&self) -> Option<&PendingUpdate> {
        self.pending_update.as_deref().filter(|pending| pending.replaced == self.spec.task.container)
    }

    /// Lets the waiting update of `before` outlast a change that the managers have made to its spec.
    pub fn keep_waiting_update(&mut self, before: &Self) {
        self.pending_update = None;
        if let Some(waiting) = before.waiting_update() {
            self.set_pending_update(waiting.clone());
        }
    }

    /// Stores `pending` as an update of the present spec.
    pub fn set_pending_update(&mut self, pending: PendingUpdate) {
        let replaced = TaskContainerSpec { pull_auth: PullCredentials::default(), ..self.spec.task.container.clone() };
        self.pending_update = Some(Box::new(PendingUpdate { replaced, ..pending }));
    }

    /// Returns the service as users see it. Docker's clients expect an accepted update in the spec at once, and the
    /// update's status to say how it has ended.
    pub fn as_requested(&self) -> Cow<'_, Self> {
        let Some(pending) = self.valid_pending_update() else { return Cow::Borrowed(self) };
        let status = pending.status();
        let mut shown = self.clone();
        shown.previous_spec = match status.state {
            // Clients tell an automatic rollback by this.
            UpdateState::RollbackCompleted => None,
            UpdateState::RollbackPaused => self.previous_spec.clone(),
            _ => Some(Box::new(self.spec.clone())),
        };
        if pending.failure.is_empty() {
            shown.spec.clone_from(&pending.spec);
            // No task has this version.
            shown.spec_version = u64::MAX;
        }
        shown.update_status = Some(status);
        shown.pending_update = None;
        Cow::Owned(shown)
    }

    /// Lists the specs that the service has, can be rolled back to, or is about to get.
    pub fn specs(&self) -> impl Iterator<Item = &ServiceSpec> + Clone {
        let waiting = self.waiting_update().map(|waiting| &waiting.spec);
        [Some(&self.spec), self.previous_spec.as_deref(), waiting].into_iter().flatten()
    }

    /// Lists every stored spec, also that of an abandoned update.
    pub fn specs_mut(&mut self) -> impl Iterator<Item = &mut ServiceSpec> {
        let pending = self.pending_update.as_deref_mut().map(|pending| &mut pending.spec);
        [Some(&mut self.spec), self.previous_spec.as_deref_mut(), pending].into_iter().flatten()
    }
}
