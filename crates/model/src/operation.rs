//! What the leader carries out for a client, in many steps: a rollout, a restore, or the preparation of a fork.

use crate::cluster::ObjectMeta;
use crate::release::ConfidentialJson;
use crate::stored::{Stored, UnknownFields};

/// An operation that has not ended. What changes with each step is in its [`Journal`], because the plan is large.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Operation {
    /// [`Subject::id`]. A subject therefore has one operation at a time.
    pub id: String,
    pub meta: ObjectMeta,
    /// Counts the subject's operations. For a rollout, it is the release's number.
    pub number: u64,
    pub submitter: Submitter,
    pub plan: ConfidentialJson,
    /// Who has asked to cancel it, or empty.
    pub cancelled_by: String,
    pub unknown: UnknownFields,
}

/// The caller whose rights an operation has.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Submitter {
    /// The name in messages.
    pub name: String,
    /// The text with which a trusted program acts as this caller. `None` means root.
    pub actor: Option<String>,
    /// Where the request came from, for the audit log.
    pub from: String,
    pub unknown: UnknownFields,
}

/// The state and the output of an operation. It stays for a while after the operation has ended.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Journal {
    /// See [`journal_id`].
    pub id: String,
    pub meta: ObjectMeta,
    /// The planner's state, from which the next leader continues. Empty before the first step.
    pub state: ConfidentialJson,
    /// The last lines of the output.
    pub lines: Vec<ConfidentialJson>,
    /// How many lines came before them.
    pub dropped_lines: u64,
    pub has_ended: bool,
    /// Empty unless the operation has ended with a failure.
    pub error: String,
    pub unknown: UnknownFields,
}

/// What an operation works on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject<'a> {
    /// By the stack's name.
    Rollout(&'a str),
    /// By the service's ID.
    Restore(&'a str),
    /// The preparation of a fork, by its name.
    Fork(&'a str),
}

impl<'a> Subject<'a> {
    pub fn id(self) -> String {
        match self {
            Self::Rollout(stack) => format!("rollout/{stack}"),
            Self::Fork(name) => format!("fork/{name}"),
            Self::Restore(service) => format!("restore/{service}"),
        }
    }

    /// Returns `None` for an operation that only a newer version knows.
    pub fn parse(id: &'a str) -> Option<Self> {
        match id.split_once('/')? {
            ("rollout", stack) => Some(Self::Rollout(stack)),
            ("restore", service) => Some(Self::Restore(service)),
            ("fork", name) => Some(Self::Fork(name)),
            _ => None,
        }
    }
}

pub fn journal_id(operation_id: &str, number: u64) -> String {
    format!("{operation_id}/{number}")
}
