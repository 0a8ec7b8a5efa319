//! The stored state of alerts: where notifications go, whether they arrive, and what has been reported.

use crate::stored::{Stored, UnknownFields};
use crate::time::Timestamp;
use std::collections::BTreeMap;
use std::fmt;

/// An empty field is not set. The URLs contain tokens, and are never shown.
#[derive(Clone, Default, PartialEq, Eq, Stored)]
pub struct AlertSettings {
    pub webhook: String,
    pub format: String,
    pub heartbeat: String,
    /// What the messages call this swarm.
    pub name: String,
    pub unknown: UnknownFields,
}

impl AlertSettings {
    pub fn has_receiver(&self) -> bool {
        !self.webhook.is_empty() || !self.heartbeat.is_empty()
    }

    pub fn remove_urls(&mut self) {
        self.webhook.clear();
        self.heartbeat.clear();
    }
}

impl fmt::Debug for AlertSettings {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("AlertSettings").finish_non_exhaustive()
    }
}

/// The outcomes of the leader's requests to the receivers. An error is empty while they succeed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Stored)]
pub struct AlertStatus {
    pub webhook_error: String,
    pub heartbeat_error: String,
    /// The number of the last test that a user has requested, and of the last one that the leader has run.
    pub test_requested: u64,
    pub test_served: u64,
    pub test_error: String,
    pub unknown: UnknownFields,
}

/// What has been reported. It is stored, so that the next leader neither repeats nor loses a notification.
#[derive(Debug, Clone, Default, PartialEq, Eq, Stored)]
pub struct AlertLedger {
    /// By the alert's key.
    pub reported: BTreeMap<String, ReportedAlert>,
    /// The notifications that the webhook has not accepted yet, oldest first.
    pub queue: Vec<Notification>,
    /// How many notifications were dropped from a full queue since the last delivery.
    pub dropped: u64,
    pub last_number: u64,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Stored)]
pub struct ReportedAlert {
    pub title: String,
    pub occurred_at: Timestamp,
    pub reported_at: Timestamp,
    pub resolved_at: Timestamp,
    pub is_flapping: bool,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Stored)]
pub struct Notification {
    /// Increases with each notification.
    pub number: u64,
    pub at: Timestamp,
    pub is_resolved: bool,
    pub kind: String,
    pub subject: String,
    pub title: String,
    pub cause: String,
    pub command: String,
    pub unknown: UnknownFields,
}

impl AlertLedger {
    /// Returns when an alert was reported, unless it has been resolved since.
    pub fn reported_at(&self, key: &str) -> Option<Timestamp> {
        self.reported.get(key).filter(|reported| !reported.resolved_at.is_set()).map(|reported| reported.reported_at)
    }

    /// Removes the notifications up to `number`, and `dropped` of those that were only counted.
    pub fn confirm_delivery(&mut self, number: u64, dropped: u64) {
        self.queue.retain(|notification| notification.number > number);
        self.dropped = self.dropped.saturating_sub(dropped);
    }
}
