//! What nodes remember outside the Raft log: the logs of ended tasks, past usage, and the timelines of stacks.

use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The routes on which a node serves its history to managers begin with this.
pub const PREFIX: &str = "/skep/history/";
/// Streams the lines of each `service`, or only of one `task`.
pub const LINES_PATH: &str = "/skep/history/lines";
/// Returns the usage of each `subject` in the periods of `step` seconds from `first` to `last`.
pub const USAGE_PATH: &str = "/skep/history/usage";
/// Returns the events that the node has recorded of one `stack`.
pub const EVENTS_PATH: &str = "/skep/history/events";
/// Lists the [`HistoryOwners`].
pub const OWNERS_PATH: &str = "/skep/history/owners";
/// Removes the history of one `service`, or the timeline of one `stack`.
pub const FORGET_PATH: &str = "/skep/history/forget";

/// The services, by id, and the stacks, by name, that have a history.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HistoryOwners {
    pub services: BTreeSet<String>,
    pub stacks: BTreeSet<String>,
}

/// One line of a stack's timeline.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TimelineEvent {
    /// Several managers may record one event, and one manager may do so twice. All give it the same key.
    pub key: String,
    pub at: Timestamp,
    /// Such as `crash`. It is text, so that a manager passes on the kinds of a newer one.
    pub kind: String,
    /// The name of the service that it concerns, if any.
    pub service: String,
    pub is_problem: bool,
    pub message: String,
}

impl TimelineEvent {
    /// Returns an event that is no problem, and concerns the whole stack.
    pub fn new(kind: &str, key: &str, at: Timestamp, message: String) -> Self {
        Self { key: format!("{kind}/{key}"), at, kind: kind.to_owned(), message, ..Self::default() }
    }

    #[must_use]
    pub fn of_service(self, name: &str) -> Self {
        Self { service: name.to_owned(), ..self }
    }

    #[must_use]
    pub fn into_problem(self) -> Self {
        Self { is_problem: true, ..self }
    }
}
