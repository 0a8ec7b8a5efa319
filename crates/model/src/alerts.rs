//! The stored state of alerts: where notifications go, whether they arrive, and what has been reported.

use crate::stored::{Stored, UnknownFields};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// Where a node lists its [`RouteOutage`]s for a manager.
pub const ROUTE_OUTAGES_PATH: &str = "/skep/https/outages";

/// The server errors with which one proxy has answered a route's requests since it last worked. A client that
/// has given up waiting counts as 504.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteOutage {
    pub service: String,
    /// The host name and the path.
    pub route: String,
    pub last_status: u16,
    pub count: u64,
    pub first_ago: Duration,
    pub last_ago: Duration,
}

impl std::fmt::Display for RouteOutage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} requests for {} have failed, the latest ", self.count, self.route)?;
        if self.last_status == 504 { f.write_str("with a timeout") } else { write!(f, "with {}", self.last_status) }
    }
}

/// An empty field is not set. The URLs contain tokens, and are never shown.
#[derive(Clone, Default, PartialEq, Eq, Stored)]
pub struct AlertSettings {
    pub webhook: String,
    pub format: String,
    pub heartbeat: String,
    /// What the messages call this swarm.
    pub name: String,
    /// A URL that every message shows, such as that of the console.
    #[stored(sparse)]
    pub link: String,
    #[stored(sparse)]
    pub muted_until: Timestamp,
    /// The webhooks that get the notifications about one stack, in place of the swarm's.
    #[stored(sparse)]
    pub stacks: BTreeMap<String, Webhook>,
    pub unknown: UnknownFields,
}

#[derive(Clone, Default, PartialEq, Eq, Stored)]
pub struct Webhook {
    pub url: String,
    pub format: String,
    pub unknown: UnknownFields,
}

impl AlertSettings {
    pub fn has_receiver(&self) -> bool {
        !self.webhook.is_empty() || !self.heartbeat.is_empty()
    }

    /// Returns all webhooks by their stack. That of the swarm has the empty name.
    pub fn webhooks(&self) -> BTreeMap<String, Webhook> {
        let mut all = self.stacks.clone();
        if !self.webhook.is_empty() {
            all.insert(
                String::new(),
                Webhook { url: self.webhook.clone(), format: self.format.clone(), ..Webhook::default() },
            );
        }
        all
    }

    /// Returns the key in [`Self::webhooks`] of the one that gets `notification`.
    pub fn receiver_of<'a>(&self, notification: &'a Notification) -> &'a str {
        if self.stacks.contains_key(&notification.stack) { &notification.stack } else { "" }
    }

    pub fn is_muted(&self, now: Timestamp) -> bool {
        self.muted_until.is_set() && now < self.muted_until
    }

    pub fn remove_urls(&mut self) {
        self.stacks.clear();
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
    /// The errors of the stacks' webhooks that fail.
    #[stored(sparse)]
    pub stack_errors: BTreeMap<String, String>,
    pub unknown: UnknownFields,
}

impl AlertStatus {
    /// Sets or clears the error of a stack's webhook, or with an empty name that of the swarm's.
    pub fn set_webhook_error(&mut self, stack: &str, error: &str) {
        match (stack, error) {
            ("", _) => error.clone_into(&mut self.webhook_error),
            (_, "") => _ = self.stack_errors.remove(stack),
            _ => _ = self.stack_errors.insert(stack.to_owned(), error.to_owned()),
        }
    }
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
    #[stored(sparse)]
    pub stack: String,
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
    /// The stack whose team can act on it, if any.
    #[stored(sparse)]
    pub stack: String,
    /// Whether the problem has ended because its subject no longer exists.
    #[stored(sparse)]
    pub is_removed: bool,
    pub unknown: UnknownFields,
}

impl AlertLedger {
    /// Returns when an alert was reported, unless it has been resolved since.
    pub fn reported_at(&self, key: &str) -> Option<Timestamp> {
        self.reported.get(key).filter(|reported| !reported.resolved_at.is_set()).map(|reported| reported.reported_at)
    }

    /// Removes the notifications with these `numbers`, and `dropped` of those that were only counted.
    pub fn confirm_delivery(&mut self, numbers: &[u64], dropped: u64) {
        self.queue.retain(|notification| !numbers.contains(&notification.number));
        self.dropped = self.dropped.saturating_sub(dropped);
    }
}
