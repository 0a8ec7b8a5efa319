//! The output of what the leader carries out for a client: a release's rollout, or a restore of a service.

use crate::wire;
use serde::{Deserialize, Serialize};

wire! {
    /// A part of an operation's output. The request waits a few seconds for a line after `?from=`.
    pub OperationPage {
        /// Counts the operations on one stack or service. For a rollout, it is the release's number.
        number: u64,
        lines: Vec<OutputLine>,
        /// How many lines before these are no longer kept.
        dropped: u64,
        /// The value of `?from=` for the next request.
        next: u64,
        has_ended: bool,
        /// Empty unless the operation has ended with a failure.
        error: String,
    }
}

wire! {
    pub OutputLine {
        kind: LineKind,
        text: String,
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LineKind {
    /// Says that an object is changed.
    Change,
    /// Says how far tasks have come. `--quiet` hides it.
    Progress,
    /// Belongs on standard error.
    #[default]
    #[serde(other)]
    Notice,
}
