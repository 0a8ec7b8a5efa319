//! Weaknesses of a standby that works: a single point of failure, or updates that are rarer than was asked for.

use super::{format_seconds, standby_policy};
use crate::node_status::node_display_name;
use crate::store::Store;
use skep_model::node::Node;
use skep_model::standby::Standby;
use std::time::Duration;

/// An interval counts as slow if it is longer than was asked for by half, and by this much.
const SLOW_MARGIN_MIN: Duration = Duration::from_secs(5);

/// Lists the ways in which a standby protects less than its settings promise.
pub fn standby_risks(store: &Store, standby: &Standby) -> Vec<String> {
    layout_risk(store, standby).into_iter().chain(slow_interval_risk(store, standby)).collect()
}

/// Whether the swarm has no leader without this node, even if all other managers are up.
pub(crate) fn is_needed_for_quorum(store: &Store, node: &Node) -> bool {
    let is_voter = |node: &Node| node.manager_status.as_ref().is_some_and(|status| !status.learner);
    is_voter(node) && store.managers().filter(|manager| is_voter(manager)).count() <= 2
}

/// Names the node whose loss alone would stop a task with automatic failover.
fn layout_risk(store: &Store, standby: &Standby) -> Option<String> {
    standby_policy(store, standby)?.automatic_max_age?;
    let witness = store.node(standby.node.as_str())?;
    if is_needed_for_quorum(store, witness) {
        return Some(format!(
            "node {} is a single point of failure: the swarm has no leader without it, and it keeps the standby, so \
             the task is frozen while it is away. Add a worker that can run the task, run three managers, or set \
             --failover manual",
            node_display_name(witness)
        ));
    }
    let primary = store.node(standby.primary.as_str())?;
    if is_needed_for_quorum(store, primary) {
        return Some(format!(
            "node {} is a single point of failure: it runs the task, and the swarm has no leader without it, so nothing \
             fails over. Run three managers, or move the volumes to a worker",
            node_display_name(primary)
        ));
    }
    let relay = store.managers().next().filter(|_| standby.is_relayed && store.managers().nth(1).is_none())?;
    Some(format!(
        "node {} is a single point of failure: it is the only manager, and relays between {} and {}, so the task is \
         frozen while it is away. Open 2377/udp on one of those two, run three managers, or set --failover manual",
        node_display_name(relay),
        node_display_name(primary),
        node_display_name(witness)
    ))
}

/// Says so if a standby is updated much less often than was asked for.
pub(crate) fn slow_interval_risk(store: &Store, standby: &Standby) -> Option<String> {
    let wanted = standby_policy(store, standby)?.interval;
    let snapshot = standby.snapshot.as_ref()?;
    let real = Duration::from_millis(snapshot.interval_ms);
    (real.saturating_sub(wanted) > SLOW_MARGIN_MIN.max(wanted / 2)).then(|| {
        format!(
            "it is updated every {} instead of every {}, because its pauses (the last took {} ms) or transfers are \
             slow: put the data root on XFS, or set a longer --standby-interval",
            format_seconds(real),
            format_seconds(wanted),
            snapshot.pause_ms
        )
    })
}
