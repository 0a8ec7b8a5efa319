//! How a manager reads a service's access log from a node.

use crate::time::Timestamp;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AccessLogQuery {
    pub service_id: String,
    /// Where the previous page ended. Without it, reading begins with the oldest line, or as `tail` says.
    pub position: Option<AccessLogPosition>,
    /// The number of lines to read from the end.
    pub tail: Option<usize>,
    pub since: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AccessLogPosition {
    /// The number of the file.
    pub generation: u64,
    pub offset: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AccessLogPage {
    /// JSON objects in the order of their field `time`, without line ends.
    pub lines: Vec<String>,
    pub next: AccessLogPosition,
    pub has_more: bool,
}
