//! The load that nodes report for autoscaling, and the record of the leader's last decision.

use crate::id::TaskId;
use crate::stored::{Stored, UnknownFields};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The path at which a node serves its [`NodeLoad`] to the leader.
pub const NODE_LOAD_PATH: &str = "/skep/autoscaling/load";
/// How long a node waits before it responds with its load, unless its proxy begins to hold requests for a service.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// A change of a service's replica count by the autoscaler.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct ScalingDecision {
    pub at: Timestamp,
    pub from: u64,
    pub to: u64,
    pub reason: String,
    pub unknown: UnknownFields,
}

/// A node's cumulative load figures. They are never stored.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeLoad {
    /// When the figures were read, by the node's clock.
    pub at: Timestamp,
    pub cpu_ns: BTreeMap<TaskId, u64>,
    /// By service name.
    pub requests: BTreeMap<String, RequestLoad>,
    /// The services for which the node's proxy holds requests until a task has started.
    pub awaited: BTreeSet<String>,
}

/// The requests that clients have sent to an autoscaled service through one proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestLoad {
    pub started: u64,
    /// The requests in flight, including streams and WebSockets.
    pub open: u64,
    /// The sum of the times for which requests have been in flight.
    pub busy_us: u64,
}
