//! The requests that proxies remember, and what they say about an update.

use crate::id::TaskId;
use crate::stored::{Stored, UnknownFields};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The path at which a node answers the leader's [`SampleQuery`].
pub const REQUEST_SAMPLES_PATH: &str = "/skep/request-samples";
/// How long a proxy remembers a request, and how many it remembers of one service.
pub const SAMPLE_AGE_MAX: Duration = Duration::from_secs(60);
pub const SAMPLES_PER_PROXY_MAX: usize = 2048;
const PATH_LENGTH_MAX: usize = 100;
/// A longer segment of a path may be a token, unless it consists of words.
const SEGMENT_LENGTH_MAX: usize = 19;

/// The comparison of a service's new tasks with its old ones during one update.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct RequestWatch {
    /// Identifies the update, or the automatic rollback that followed it. Unset until the update starts. A manager of
    /// 0.4 carries the watch over to later updates, to which it must not apply.
    pub update_started_at: Timestamp,
    /// When the first new task was running.
    pub began_at: Timestamp,
    /// Whether each old task stops before its replacement starts.
    pub is_stop_first: bool,
    /// Whether the update keeps most old tasks, and does not complete.
    pub holds_update: bool,
    pub verdict: RequestVerdict,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct RequestVerdict {
    pub outcome: RequestOutcome,
    pub new_requests: u64,
    pub new_failures: u64,
    pub old_requests: u64,
    pub old_failures: u64,
    /// The paths on which the new tasks failed, commonest first.
    pub failing_paths: Vec<String>,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "kebab-case")]
pub enum RequestOutcome {
    /// A node has not reported its requests.
    #[default]
    NotCounted,
    TooFew,
    NotWorse,
    /// The new tasks fail more, but only for single visitors.
    WorseForSingleVisitors,
    /// The new tasks fail more than the old ones did before them, which may have another cause.
    WorseThanBefore,
    /// The new tasks fail more, but the update is stop-first, or is to continue after failures.
    WorseButKept,
    /// The update has failed. This outcome is final.
    Worse,
}

/// Asks a proxy for the recent requests to its node's tasks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SampleQuery {
    /// The service's name.
    pub service: String,
    /// The number of the last sample that the caller has.
    pub after: u64,
}

/// One request that a task has answered, or has failed to answer. It is never stored.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestSample {
    /// Increases with each sample of one service on one node.
    pub number: u64,
    /// The time since the response, so that the nodes' clocks need not agree.
    pub age_ms: u32,
    pub task: TaskId,
    /// A hash of the client's address and sticky cookie.
    pub visitor: u64,
    /// A hash of the method, host and path.
    pub url: u64,
    /// Set if the request has failed.
    pub failed_path: Option<String>,
}

/// Shortens a path that a visitor has sent, and removes its parameters, control characters and likely tokens.
pub fn printable_path(path: &str) -> String {
    let mut printable = String::new();
    let without_parameters = path.split(['?', ';', '#']).next().unwrap_or_default();
    for segment in without_parameters.split('/').skip(1).take(PATH_LENGTH_MAX) {
        let is_words = segment.bytes().all(|byte| byte.is_ascii_lowercase() || b"-_.".contains(&byte));
        let shown = if is_words || segment.len() <= SEGMENT_LENGTH_MAX { segment } else { "*" };
        printable.push('/');
        printable.extend(shown.chars().filter(char::is_ascii_graphic));
    }
    printable.chars().take(PATH_LENGTH_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_printed_path_has_no_parameter_token_or_control_character() {
        assert_eq!(printable_path("/?key=1"), "/");
        assert_eq!(printable_path("/reset/0123456789abcdef01234567/x;session=1"), "/reset/*/x");
        assert_eq!(printable_path("/terms-and-conditions.html/\u{9b}2J"), "/terms-and-conditions.html/2J");
        assert_eq!(printable_path(&"/a".repeat(5000)).len(), PATH_LENGTH_MAX);
    }
}
