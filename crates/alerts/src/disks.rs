//! Asks the nodes how full their disks are.

use futures_util::{StreamExt, stream};
use serde::Deserialize;
use skep_manager::ControlApi;
use skep_manager::control::alerts::{Alert, AlertKind, Observation};
use skep_model::id::NodeId;
use skep_model::node::NodeState;
use skep_node_client::NodeClient;
use skep_units::size::format_binary;
use std::collections::BTreeMap;
use std::time::Duration;

/// An alert is raised at the first share of the disk, and lasts until the usage is below the second.
const FULL_PERCENT: u64 = 90;
const RELIEVED_PERCENT: u64 = 85;
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
const NODES_AT_ONCE_MAX: usize = 16;
const NAMED_USERS_MAX: usize = 3;

/// The disks with the data roots of the nodes that have responded.
#[derive(Debug, Clone, Default)]
pub struct DiskUsages(BTreeMap<NodeId, DiskUsage>);

#[derive(Debug, Clone, Deserialize)]
struct DiskUsage {
    #[serde(rename = "Disk")]
    used_bytes: u64,
    #[serde(rename = "DiskLimit")]
    size_bytes: u64,
    #[serde(rename = "Inodes", default)]
    used_inodes: u64,
    #[serde(rename = "InodeLimit", default)]
    inodes: u64,
    #[serde(skip)]
    users: DiskUsers,
}

/// Descriptions of what uses a disk, largest first.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DiskUsers {
    largest: Vec<String>,
    most_files: Vec<String>,
}

impl DiskUsage {
    fn percent_of_bytes(&self) -> Option<u64> {
        self.used_bytes.saturating_mul(100).checked_div(self.size_bytes)
    }

    /// Returns the usage of bytes or of inodes, whichever is higher.
    fn percent(&self) -> Option<u64> {
        self.percent_of_bytes().max(self.used_inodes.saturating_mul(100).checked_div(self.inodes))
    }

    fn describe(&self, percent: u64) -> String {
        let (state, users) = if self.percent_of_bytes() == Some(percent) {
            let free = format_binary(self.size_bytes.saturating_sub(self.used_bytes) as f64);
            (format!("{percent} % full, {free} left"), &self.users.largest)
        } else {
            (format!("{percent} % of its inodes used"), &self.users.most_files)
        };
        if users.is_empty() {
            return state;
        }
        format!("{state}; largest: {}", users[..users.len().min(NAMED_USERS_MAX)].join(", "))
    }
}

impl DiskUsages {
    pub async fn measure(control: &ControlApi) -> Self {
        let ready = control.nodes().into_iter().filter(|node| node.status.state == NodeState::Ready);
        let ids: Vec<NodeId> = ready.map(|node| node.id.clone()).collect();
        let responses = stream::iter(ids).map(|id| Box::pin(ask_node(control.clone(), id)));
        let responses: Vec<_> = responses.buffer_unordered(NODES_AT_ONCE_MAX).collect().await;
        Self(responses.into_iter().flatten().collect())
    }

    pub fn observe(&self, control: &ControlApi, found: &mut Observation) {
        for (subject, node) in control.node_subjects() {
            let usage = self.0.get(&node.id);
            match usage.zip(usage.and_then(DiskUsage::percent)) {
                Some((usage, percent @ FULL_PERCENT..)) => {
                    let cause = usage.describe(percent);
                    let command = format!("skep system df, on {}", node.description.hostname);
                    found.add(Alert::new(AlertKind::DiskFull, subject, "is running out of disk space", cause, command));
                }
                Some((_, ..RELIEVED_PERCENT)) => {}
                _ => found.leave_undecided(AlertKind::DiskFull, &subject),
            }
        }
    }
}

/// Returns `None` if the node does not respond, which has its own alert, or is too old to report its disk.
async fn ask_node(control: ControlApi, node: NodeId) -> Option<(NodeId, DiskUsage)> {
    let request = NodeClient::new(&control, &node).get("/skep/load", &[("containers", "0")]);
    let mut usage: DiskUsage = tokio::time::timeout(NODE_TIMEOUT, request).await.ok()?.ok()?;
    if usage.percent() >= Some(FULL_PERCENT) {
        let request = NodeClient::new(&control, &node).get("/skep/disk", &[]);
        // A node before 0.5 has no such endpoint.
        if let Ok(Ok(users)) = tokio::time::timeout(NODE_TIMEOUT, request).await {
            usage.users = users;
        }
    }
    Some((node, usage))
}
