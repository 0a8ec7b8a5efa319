//! Chooses the node that keeps a standby.

use crate::plan::draft_plan::DraftPlan;
use crate::plan::node_suitability::{NodeLoad, NodeLoads, SchedulerFilters, format_failed_filter, node_display_name};
use crate::plan::volumes::move_targets::{MoveTargetRequirements, hypothetical_next_task};
use crate::standbys::{is_needed_for_quorum, is_replaced, previous_copy, standby_policy, standby_tasks};
use crate::store::Store;
use skep_model::id::NodeId;
use skep_model::node::{Availability, Node, NodeState};
use skep_model::standby::Standby;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// How long a standby's node may be down before another node takes over. A reboot should not cause a full copy.
const NODE_DOWN_MAX: Duration = Duration::from_secs(120);
/// Maximum number of nodes whose rejection reasons are listed in one message.
const REFUSALS_NAMED_MAX: usize = 3;

/// How well a node suits a standby, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fitness {
    Good,
    /// Its loss would take the leader too, so that nobody renews the lease.
    SinglePointOfFailure,
    /// It can keep the data, but would not start the tasks.
    RejectsTasks,
    /// It is away, drained, or excluded.
    Unsuitable,
}

/// Returns the node that should keep the standby. An unsuitable node keeps it until there is a better one, because an
/// old copy is better than none.
pub(super) fn choose_node(draft: &mut DraftPlan<'_>, standby: &Standby) -> NodeId {
    let store = &draft.store;
    let present = store.node(standby.node.as_str());
    let fitness = present.map_or(Fitness::Unsuitable, |node| present_fitness(store, standby, node));
    // The node with the newest copy needs only the changes.
    if let Some((node, snapshot)) = previous_copy(store, standby)
        && standby.snapshot.as_ref().is_none_or(|own| own.taken_at <= snapshot.taken_at)
        && is_available(node)
        && present_fitness(store, standby, node) <= fitness.min(Fitness::RejectsTasks)
    {
        return node.id.clone();
    }
    let kept = present.map(|node| node.id.clone()).unwrap_or_default();
    if let Some(node) = present.filter(|node| node.status.state == NodeState::Down) {
        let replace_at = node.status.since.saturating_add(NODE_DOWN_MAX);
        if draft.now < replace_at {
            draft.schedule_replan(replace_at);
            return kept;
        }
    }
    if fitness == Fitness::Good {
        return kept;
    }
    find_new_node(store, standby).ok().filter(|(_, found)| *found < fitness).map_or(kept, |(node, _)| node)
}

fn is_available(node: &Node) -> bool {
    node.status.state == NodeState::Ready
        && node.spec.availability == Availability::Active
        && !node.description.shutting_down
}

/// Rates a node that has a copy already.
fn present_fitness(store: &Store, standby: &Standby, node: &Arc<Node>) -> Fitness {
    match present_node_problem(store, standby, node) {
        Some(_) => Fitness::Unsuitable,
        None => eligible_fitness(store, standby, node),
    }
}

fn eligible_fitness(store: &Store, standby: &Standby, node: &Arc<Node>) -> Fitness {
    let is_automatic = standby_policy(store, standby).is_some_and(|policy| policy.automatic_max_age.is_some());
    // A node that is paused or reconnects takes no tasks either, but only for a while.
    let rejects = match is_available(node) {
        true => task_rejection_on_standby_node(store, standby, node).is_some(),
        false => standby.rejections.contains_key(node.id.as_str()),
    };
    if rejects {
        Fitness::RejectsTasks
    } else if is_automatic && is_needed_for_quorum(store, node) {
        Fitness::SinglePointOfFailure
    } else {
        Fitness::Good
    }
}

/// Explains why a standby has no node, or why its node is unsuitable.
pub fn standby_node_problem(store: &Store, standby: &Standby) -> Option<String> {
    match store.node(standby.node.as_str()) {
        Some(node) => present_node_problem(store, standby, node)
            .or_else(|| task_rejection_on_standby_node(store, standby, node).filter(|_| is_available(node))),
        None if standby.node.is_empty() => {
            find_new_node(store, standby).err().map(|reason| format!("no node can keep it: {reason}"))
        }
        None => Some("its node is not in the swarm".into()),
    }
}

fn present_node_problem(store: &Store, standby: &Standby, node: &Node) -> Option<String> {
    let host = node_display_name(node);
    match (node.status.state, node.spec.availability) {
        (NodeState::Down, _) => Some(format!("node {host} is down")),
        (_, Availability::Drain) => Some(format!("node {host} is drained")),
        _ if is_available(node) => {
            let names = standby.volumes.keys().cloned().collect();
            let needs = MoveTargetRequirements::for_volumes(store, store.node(standby.primary.as_str())?, &names, None);
            // The loads matter only for a new node.
            needs.standby_rejection_reason(store, &NodeLoads(Vec::new()), node, false)
        }
        _ => None,
    }
}

/// Explains why the tasks that use a standby's volumes would not all start on `node` if the volumes were there now.
pub(crate) fn task_rejection_on_standby_node(store: &Store, standby: &Standby, node: &Arc<Node>) -> Option<String> {
    let host = node_display_name(node);
    if let Some(reason) = standby.rejections.get(node.id.as_str()) {
        return Some(format!("node {host} would reject the task: {reason}"));
    }
    let slots: BTreeSet<_> = standby_tasks(store, standby).iter().map(|task| (&task.service_id, task.slot)).collect();
    let mut load = NodeLoad::for_node(store, node);
    for (service, slot) in slots {
        let task = hypothetical_next_task(store.service(service.as_str())?, slot);
        let filters = SchedulerFilters::for_task(store, &task);
        let tasks = store.tasks_of_node(node.id.as_str());
        let siblings = tasks.filter(|other| other.service_id == *service && other.is_active()).count();
        if let Some(filter) = filters.failed_filter_ignoring_drain(&load, u32::try_from(siblings).unwrap_or(u32::MAX)) {
            let cause = format_failed_filter(filter, 1);
            return Some(format!("task {} cannot run on node {host} ({cause})", task.slot_name()));
        }
        load.reserve_resources(&filters.reservation);
    }
    None
}

/// Chooses the fittest node, then the one with the fewest standbys, then with the fewest tasks. The error says why
/// there is none.
fn find_new_node(store: &Store, standby: &Standby) -> Result<(NodeId, Fitness), String> {
    let primary = store.node(standby.primary.as_str()).ok_or("the volumes' node is not in the swarm")?;
    let names = standby.volumes.keys().cloned().collect();
    let needs = MoveTargetRequirements::for_volumes(store, primary, &names, None);
    let loads = NodeLoads::from_store(store);
    let mut suitable = Vec::new();
    let mut refusals = Vec::new();
    for node in store.nodes().filter(|node| node.id != standby.primary && node.id != standby.node) {
        // Two standbys of the same name could not both be promoted.
        let competes = |other: &Arc<Standby>| {
            (other.node == node.id || other.previous.as_ref().is_some_and(|previous| previous.node == node.id))
                && other.id != standby.id
                && !other.unwanted_since.is_set()
                && other.volumes.keys().any(|name| names.contains(name))
                && !is_replaced(store, other)
        };
        let host = node_display_name(node);
        match needs.standby_rejection_reason(store, &loads, node, true) {
            _ if node.status.state == NodeState::Down => refusals.push(format!("node {host} is down")),
            Some(reason) => refusals.push(reason),
            None if store.standbys().any(competes) => {
                refusals.push(format!("node {host} has the standby of another volume of that name"));
            }
            None => suitable.push((node, eligible_fitness(store, standby, node))),
        }
    }
    let rank = |(node, fitness): &(&Arc<Node>, Fitness)| {
        let standbys = store.standbys().filter(|other| other.node == node.id && !is_replaced(store, other)).count();
        (*fitness, standbys, loads.index_of_node(node.id.as_str()).map_or(0, |at| loads.0[at].active))
    };
    refusals.truncate(REFUSALS_NAMED_MAX);
    match suitable.into_iter().min_by_key(rank) {
        Some((node, fitness)) => Ok((node.id.clone(), fitness)),
        None if refusals.is_empty() => Err("there is no other node".into()),
        None => Err(refusals.join("; ")),
    }
}
