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

/// The disks with the data roots of the nodes that have responded.
#[derive(Debug, Clone, Default)]
pub struct DiskUsages(BTreeMap<NodeId, DiskUsage>);

#[derive(Debug, Clone, Copy, Deserialize)]
struct DiskUsage {
    #[serde(rename = "Disk")]
    used_bytes: u64,
    #[serde(rename = "DiskLimit")]
    size_bytes: u64,
}

impl DiskUsages {
    pub async fn measure(control: &ControlApi) -> Self {
        let ready = control.nodes().into_iter().filter(|node| node.status.state == NodeState::Ready);
        let ids: Vec<NodeId> = ready.map(|node| node.id.clone()).collect();
        let responses = stream::iter(ids).map(|id| Box::pin(ask_node(control.clone(), id)));
        let responses: Vec<_> = responses.buffer_unordered(NODES_AT_ONCE_MAX).collect().await;
        Self(responses.into_iter().flatten().collect())
    }

    pub(crate) fn observe(&self, control: &ControlApi, found: &mut Observation) {
        for (subject, node) in control.node_subjects() {
            let usage = self.0.get(&node.id);
            let percent = usage.and_then(|usage| usage.used_bytes.saturating_mul(100).checked_div(usage.size_bytes));
            match usage.zip(percent) {
                Some((usage, percent @ FULL_PERCENT..)) => {
                    let free = format_binary(usage.size_bytes.saturating_sub(usage.used_bytes) as f64);
                    let cause = format!("its data root is {percent} % full, with {free} left");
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
    let usage = tokio::time::timeout(NODE_TIMEOUT, request).await.ok()?.ok()?;
    Some((node, usage))
}
