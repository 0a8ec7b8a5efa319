//! Notices an outage during an update, such as the loss of a database's node. It makes both versions fail or hang, or
//! takes the new tasks away, so the usual time says nothing about the new version.

use super::comparison::{Counts, Finding, Request, compare_totals};
use super::decision::{REQUESTS_WANTED, TRAFFIC_PERIOD, TRAFFIC_REQUESTS_MIN};
use crate::store::Store;
use skep_model::Timestamp;
use skep_model::node::NodeState;
use std::time::Duration;

/// The tasks of a node that was lost this long before an update may still be failing over.
const RECENT_LOSS: Duration = Duration::from_secs(30);
/// New tasks are proven if they have failed no more than this share of their last [`REQUESTS_WANTED`] requests.
const PROVEN_FAILED_SHARE_MAX: f64 = 0.04;

pub(super) fn has_lost_node(store: &Store, update_started_at: Timestamp) -> bool {
    store.nodes().any(|node| {
        node.status.state != NodeState::Ready && node.status.since.saturating_add(RECENT_LOSS) >= update_started_at
    })
}

/// Whether a service with traffic is disturbed, and its new tasks have not served well since.
pub(super) fn awaits_proof(requests: &[Request], update_started_at: Timestamp, has_lost_node: bool) -> bool {
    (has_lost_node || have_old_tasks_worsened(requests, update_started_at))
        && has_had_traffic(requests)
        && !are_new_tasks_proven(requests)
}

fn have_old_tasks_worsened(requests: &[Request], since: Timestamp) -> bool {
    let (before, after) = requests.split_at(requests.partition_point(|request| request.at < since));
    compare_totals(Counts { new: Counts::of(after).old, old: Counts::of(before).old }) == Finding::Worse
}

fn has_had_traffic(requests: &[Request]) -> bool {
    requests.windows(TRAFFIC_REQUESTS_MIN).any(|run| run[run.len() - 1].at.duration_since(run[0].at) <= TRAFFIC_PERIOD)
}

fn are_new_tasks_proven(requests: &[Request]) -> bool {
    let last = Counts::of(requests.iter().rev().filter(|request| request.is_new).take(REQUESTS_WANTED as usize)).new;
    last.requests == REQUESTS_WANTED && last.failed_share() <= PROVEN_FAILED_SHARE_MAX
}
