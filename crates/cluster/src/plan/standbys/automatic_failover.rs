//! Decides whether the swarm fails over to a standby by itself.

use super::placement::task_rejection_on_standby_node;
use crate::node_status::node_display_name;
use crate::standbys::{
    IMAGES_JOB, failover_copy, failover_obstacle, format_seconds, is_primary_lost, is_witness_away, lost_time,
    standby_policy, standby_tasks,
};
use crate::store::Store;
use crate::volumes::disk_restore::last_restore;
use skep_model::Timestamp;
use skep_model::node::NodeState;
use skep_model::standby::{LeaseState, Standby};

/// Explains why the tasks would not start after a failover.
pub fn run_obstacle(store: &Store, standby: &Standby) -> Option<String> {
    let (node, _) = failover_copy(store, standby)?;
    let image_error = standby.errors.get(IMAGES_JOB).filter(|_| node.id == standby.node);
    let lacks_image = |error| format!("node {} lacks the image: {error}", node_display_name(node));
    task_rejection_on_standby_node(store, standby, node).or_else(|| image_error.map(lacks_image))
}

/// Explains why the loss of the primary node would cause no automatic failover, although that is wanted.
pub(crate) fn automatic_failover_obstacle(store: &Store, standby: &Standby, now: Timestamp) -> Option<String> {
    let max_age = standby_policy(store, standby)?.automatic_max_age?;
    if let Some(reason) = failover_obstacle(store, standby) {
        return Some(reason);
    }
    let is_up = store.node(standby.primary.as_str()).is_some_and(|node| node.status.state == NodeState::Ready);
    if is_up && is_primary_lost(store, standby) {
        return Some("the volumes' node is up, and a volume there is missing or may be stale".into());
    }
    let lost = lost_time(store, standby, failover_copy(store, standby)?.1.taken_at, now);
    if standby.lease != LeaseState::Enforced {
        return Some("the node had no lease on the present terms, so its task may still run".into());
    }
    // Only this swarm's leader and witness can be fenced.
    if last_restore(store).is_some_and(|restore| restore.unheard.contains(&standby.primary))
        && let Some(node) = store.node(standby.primary.as_str())
    {
        return Some(format!(
            "node {} has not reported since the swarm was recovered, and the former managers may still renew its \
             lease; if it is off for good, run skep node rm --force {}",
            node_display_name(node),
            node.id
        ));
    }
    if is_witness_away(store, standby) {
        let witness = store.node(standby.node.as_str()).map_or(standby.node.as_str(), |node| node_display_name(node));
        return Some(format!(
            "node {witness} is not connected and may still renew the lease, so the task may still run"
        ));
    }
    if lost > max_age {
        let age = format_seconds(lost);
        return Some(format!("the standby was {age} old, and failover-max-age is {}", format_seconds(max_age)));
    }
    run_obstacle(store, standby)
}

/// Whether the swarm fails over by itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AutomaticFailover {
    /// Failover is manual or in progress, the primary node is not down, or no task needs the volumes.
    NotNeeded,
    /// The primary node is down, but a user must decide, for this reason.
    Refused(String),
    Allowed,
}

pub fn decide_automatic_failover(store: &Store, standby: &Standby, now: Timestamp) -> AutomaticFailover {
    let primary = store.node(standby.primary.as_str());
    let is_down = primary.is_none_or(|node| node.status.state == NodeState::Down);
    if !is_down || standby.failover.is_some() || standby_tasks(store, standby).is_empty() {
        return AutomaticFailover::NotNeeded;
    }
    if standby_policy(store, standby).is_none_or(|policy| policy.automatic_max_age.is_none()) {
        return AutomaticFailover::NotNeeded;
    }
    if primary.is_some_and(|node| node.description.shutting_down) && failover_obstacle(store, standby).is_none() {
        return AutomaticFailover::Refused("the node was shut down cleanly, and has all data when it returns".into());
    }
    automatic_failover_obstacle(store, standby, now).map_or(AutomaticFailover::Allowed, AutomaticFailover::Refused)
}
