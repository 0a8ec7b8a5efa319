//! Keeps a clean reboot from paging anyone.

use super::{AlertKind, Observation};
use crate::store::Store;
use skep_model::Timestamp;
use skep_model::node::{Node, NodeState};
use skep_model::task::{Task, TaskState};
use std::sync::Arc;
use std::time::Duration;

pub(super) const REBOOT_DURATION_MAX: Duration = Duration::from_secs(300);
/// The kinds that any absent node may cause.
const CONSEQUENCES: [AlertKind; 5] = [
    AlertKind::RouteFailing,
    AlertKind::BackupFailed,
    AlertKind::BackupOverdue,
    AlertKind::StandbyUnusable,
    AlertKind::StandbySlow,
];

/// Whether the node has announced its shutdown, and still has time to return.
pub(super) fn is_rebooting(node: &Node, now: Timestamp) -> bool {
    node.description.shutting_down
        && (node.status.state != NodeState::Down || now.duration_since(node.status.since) < REBOOT_DURATION_MAX)
}

pub(super) fn expect_consequences(store: &Store, now: Timestamp, found: &mut Observation) {
    if store.nodes().any(|node| is_rebooting(node, now)) {
        for alert in found.alerts.values_mut().filter(|alert| CONSEQUENCES.contains(&alert.kind)) {
            alert.is_expected = true;
        }
    }
}

/// Whether a service with these tasks may be waiting for a node that reboots.
pub(super) fn may_wait_for_reboot(store: &Store, tasks: &[Arc<Task>], now: Timestamp) -> bool {
    let lacks_node =
        tasks.is_empty() || tasks.iter().any(|task| task.is_active() && task.status.state <= TaskState::Pending);
    let mut rebooting = store.nodes().filter(|node| is_rebooting(node, now));
    rebooting.any(|node| lacks_node || tasks.iter().any(|task| task.node_id == node.id))
}
