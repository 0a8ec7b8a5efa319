//! Moves volumes away from a node that their tasks must leave: a drained one, or one that a constraint excludes.
//! The tasks keep running there until most of the data has been copied.

use super::move_targets::{MoveTargetRequirements, loads_after_other_moves};
use super::placement::{volume_records_of_slot, volumes_out_of_sync_reason};
use crate::placement_constraint;
use crate::plan::draft_plan::DraftPlan;
use crate::plan::node_suitability::node_display_name;
use crate::store::Store;
use crate::volumes::{
    find_volume_move, has_volume_affinity, node_has_current_copy, slots_mounting_volume, volumes_pinning_task_to_node,
    volumes_that_must_move_together,
};
use skep_model::Timestamp;
use skep_model::node::{Availability, Node, NodeState};
use skep_model::service::Service;
use skep_model::task::Task;
use skep_model::volume::{Volume, VolumeMove, VolumeMovePhase};
use skep_model::volume_mounts::SlotVolumeMounts;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Delay before a failed move to the same node is tried again. It doubles with each failure.
const RETRY_DELAY: Duration = Duration::from_secs(30);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3600);
/// Minimum time that a failed volume move stays in the store, so that the leader can remove the partial copy from the
/// destination node.
const FAILURE_KEPT: Duration = Duration::from_secs(60);
/// Maximum number of nodes whose rejection reasons are listed in one message.
const REFUSALS_NAMED_MAX: usize = 3;

/// The outcome of asking for volumes to be moved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum VolumeMoveRequestOutcome {
    /// The volumes are being moved to the node with this name.
    Moving(String),
    /// The volumes cannot move now, for the given reason.
    Blocked(String),
}

/// Starts moving a running task's volumes to another node if the service's placement constraints exclude the task's
/// node. Returns `None` if the constraints allow that node, or if the task has no volumes there.
pub(crate) fn move_volumes_for_constraints(
    draft: &mut DraftPlan<'_>,
    service: &Service,
    task: &Task,
) -> Option<VolumeMoveRequestOutcome> {
    let node = draft.store.node(task.node_id.as_str()).cloned()?;
    let volumes = volumes_on_excluded_node(&draft.store, service, task);
    (!volumes.is_empty()).then(|| ensure_volume_move_started(draft, &node, volumes, Some((service, task.slot)), None))
}

/// Lists the volumes of `task` that its service still names, if the service's constraints exclude the task's node.
pub(crate) fn volumes_on_excluded_node(store: &Store, service: &Service, task: &Task) -> BTreeSet<String> {
    let node = store.node(task.node_id.as_str());
    if node.is_none_or(|node| placement_constraint::node_satisfies_placement(&service.spec.task.placement, node)) {
        return BTreeSet::new();
    }
    &volumes_pinning_task_to_node(store, task) & &SlotVolumeMounts::for_service_slot(service, task.slot).volume_names()
}

/// Starts moving `volumes` off the node `from`, unless they are already moving. Other volumes that the same tasks mount
/// are moved with them. `slot` is the replica that needs the move, or `None` if the node is being drained. If `only` is
/// given, it is the only permitted target node.
pub(crate) fn ensure_volume_move_started(
    draft: &mut DraftPlan<'_>,
    from: &Node,
    volumes: BTreeSet<String>,
    slot: Option<(&Service, u64)>,
    only: Option<&Node>,
) -> VolumeMoveRequestOutcome {
    let Some(from) = draft.store.node(from.id.as_str()).cloned() else {
        return VolumeMoveRequestOutcome::Blocked("its node is gone".into());
    };
    let volumes = volumes_that_must_move_together(&draft.store, &from, volumes);
    if let Some(moving) = find_volume_move(&from, &volumes).filter(|moving| moving.phase != VolumeMovePhase::Failed) {
        return VolumeMoveRequestOutcome::Moving(move_target_hostname(&draft.store, moving));
    }
    let to = match choose_target_node(&draft.store, &from, &volumes, (slot, only), draft.now) {
        Ok(to) => to,
        Err(MoveBlockedReason { reason, retry_at }) => {
            retry_at.into_iter().for_each(|at| draft.schedule_replan(at));
            return VolumeMoveRequestOutcome::Blocked(reason);
        }
    };
    draft.add_action_to_report(|| format!("volumes {volumes:?} move from node {} to node {}", from.id, to.id));
    let is_earlier_try = |moving: &VolumeMove| moving.to == to.id && !moving.volumes.is_disjoint(&volumes);
    let moving = VolumeMove {
        id: draft.generate_id(),
        source_copies: crate::volumes::identify_copies(&from, &volumes),
        volumes: volumes.clone(),
        to: to.id.clone(),
        phase: VolumeMovePhase::Copying,
        by_drain: slot.is_none(),
        by_constraint: slot.is_some(),
        retries: from.moves.iter().find(|moving| is_earlier_try(moving)).map_or(0, |failed| failed.retries + 1),
        ..VolumeMove::default()
    };
    draft.edit_node(from.id.as_str(), |node| {
        node.moves.retain(|moving| !is_earlier_try(moving));
        // A manager before level 0.4 looks only at the first move of a volume.
        node.moves.insert(0, moving);
    });
    VolumeMoveRequestOutcome::Moving(node_display_name(&to).to_owned())
}

fn move_target_hostname(store: &Store, moving: &VolumeMove) -> String {
    store.node(moving.to.as_str()).map_or(moving.to.as_str(), |to| node_display_name(to)).to_owned()
}

/// The reason why a set of volumes cannot be moved to any node at the moment.
struct MoveBlockedReason {
    reason: String,
    /// When a move to a node that failed before may be retried.
    retry_at: Option<Timestamp>,
}

/// Chooses the target node for `volumes`, preferring the fewest failed attempts, then the node of their standby, then
/// the fewest tasks.
fn choose_target_node(
    store: &Store,
    from: &Node,
    volumes: &BTreeSet<String>,
    (slot, only): (Option<(&Service, u64)>, Option<&Node>),
    now: Timestamp,
) -> Result<Arc<Node>, MoveBlockedReason> {
    let needs = MoveTargetRequirements::for_volumes(store, from, volumes, slot);
    // The move could put data from different times on one node, where the task would start on it.
    let mismatch = needs.users.iter().find_map(|(task, _)| {
        let service = store.service(task.service_id.as_str())?;
        volumes_out_of_sync_reason(&volume_records_of_slot(store, service, task))
    });
    if let Some(reason) = mismatch {
        return Err(MoveBlockedReason { reason, retry_at: None });
    }
    let loads = loads_after_other_moves(store, from, volumes);
    let mut fit = Vec::new();
    let mut refusals = Vec::new();
    let mut retry_at: Option<Timestamp> = None;
    for to in store.nodes().filter(|to| to.id != from.id && only.is_none_or(|only| only.id == to.id)) {
        let failed = from.moves.iter().find(|moving| moving.to == to.id && !moving.volumes.is_disjoint(volumes));
        let failed = failed.filter(|moving| moving.by_drain || moving.by_constraint);
        match (needs.rejection_reason(store, &loads, to), failed) {
            (Some(reason), _) => refusals.push(reason),
            (None, Some(failed)) if next_retry_at(failed, now) > now => {
                let at = next_retry_at(failed, now);
                retry_at = Some(retry_at.map_or(at, |earlier| earlier.min(at)));
                refusals.insert(
                    0,
                    format!("the move to {} failed and will be tried again: {}", node_display_name(to), failed.error),
                );
            }
            (None, failed) => fit.push((failed.map(|failed| failed.retries), to)),
        }
    }
    let load = |node: &Node| loads.index_of_node(node.id.as_str()).map_or(0, |at| loads.0[at].active);
    if let Some((_, to)) =
        fit.into_iter().min_by_key(|(retries, to)| (*retries, !needs.has_standby_on(store, to), load(to)))
    {
        return Ok(Arc::clone(to));
    }
    refusals.dedup();
    refusals.truncate(REFUSALS_NAMED_MAX);
    let reason = if refusals.is_empty() { "there is no other node".to_owned() } else { refusals.join("; ") };
    Err(MoveBlockedReason { reason, retry_at })
}

fn next_retry_at(failed: &VolumeMove, now: Timestamp) -> Timestamp {
    let delay = RETRY_DELAY.saturating_mul(2_u32.saturating_pow(failed.retries)).min(RETRY_DELAY_MAX);
    if failed.failed_at.is_set() { failed.failed_at.saturating_add(delay) } else { now.saturating_add(delay) }
}

/// Returns the reason, if any, to reject a user's request to move `volumes` between two nodes.
///
/// Free disk space is not checked, because the user might just have freed some, and the move itself measures it again.
///
/// The placement constraints of services without tasks are not checked either, because the user could still change
/// them. If they exclude the destination node when the service starts, the volumes are moved back.
pub(crate) fn manual_move_rejection_reason(
    store: &Store,
    from: &Node,
    to: &Node,
    volumes: &BTreeSet<String>,
) -> Option<String> {
    let mut needs = MoveTargetRequirements::for_volumes(store, from, volumes, None);
    needs.size_bytes = 0;
    needs.users.retain(|(_, is_active)| *is_active);
    needs.rejection_reason(store, &loads_after_other_moves(store, from, volumes), to)
}

/// Explains why a volume that a service needs cannot leave its drained node.
pub fn drain_blocked_reason(store: &Store, record: &Volume) -> Option<String> {
    let node = store.node(record.node.as_str()).filter(|node| must_volume_leave_node(store, node, record))?;
    let volumes = volumes_that_must_move_together(store, node, BTreeSet::from([record.name.clone()]));
    if find_volume_move(node, &volumes).is_some_and(|moving| moving.phase != VolumeMovePhase::Failed) {
        return None;
    }
    choose_target_node(store, node, &volumes, (None, None), Timestamp::NEVER).err().map(|obstacle| obstacle.reason)
}

fn must_volume_leave_node(store: &Store, node: &Node, record: &Volume) -> bool {
    node.spec.availability == Availability::Drain
        && node.status.state == NodeState::Ready
        && node_has_current_copy(record, node)
        && slots_mounting_volume(store, record).any(|(user, _)| has_volume_affinity(user))
}

/// Starts moving volumes off drained nodes, and cancels automatic volume moves that are no longer needed. Checks all
/// nodes, because a change to any node can make a blocked move possible.
pub(crate) fn reconcile_volume_moves(draft: &mut DraftPlan<'_>) {
    if draft.store.volumes().next().is_none() {
        return;
    }
    let is_concerned = |node: &&Arc<Node>| !node.moves.is_empty() || node.spec.availability == Availability::Drain;
    for node in draft.store.nodes().filter(is_concerned).cloned().collect::<Vec<_>>() {
        cancel_unneeded_moves(draft, &node);
        move_volumes_off_node(draft, &node);
    }
}

fn move_volumes_off_node(draft: &mut DraftPlan<'_>, node: &Node) {
    let records = draft
        .store
        .volumes_of_node(node.id.as_str())
        .filter(|record| must_volume_leave_node(&draft.store, node, record));
    let mut records: Vec<Arc<Volume>> = records.cloned().collect();
    while let Some(record) = records.pop() {
        let volumes = volumes_that_must_move_together(&draft.store, node, BTreeSet::from([record.name.clone()]));
        let (same_unit, others): (Vec<_>, Vec<_>) =
            records.into_iter().partition(|other| volumes.contains(&other.name));
        records = others;
        let outcome = match ensure_volume_move_started(draft, node, volumes, None, None) {
            VolumeMoveRequestOutcome::Moving(to) => {
                format!("moves from drained node {} to {to}", node_display_name(node))
            }
            VolumeMoveRequestOutcome::Blocked(reason) => {
                format!("and its tasks stay on drained node {}: {reason}", node_display_name(node))
            }
        };
        let users = same_unit.iter().chain([&record]).flat_map(|record| slots_mounting_volume(&draft.store, record));
        for service in users.map(|(user, _)| user.spec.name.clone()).collect::<BTreeSet<_>>() {
            draft.record_wait_reason(|| format!("service {service}: volume {} {outcome}", record.name));
        }
    }
}

/// Cancels the volume moves away from `node` that are no longer needed, unless a task has already been stopped for
/// them. Also deletes the records of old failed moves.
fn cancel_unneeded_moves(draft: &mut DraftPlan<'_>, node: &Node) {
    let now = draft.now;
    let mut moves = Vec::new();
    for mut moving in node.moves.iter().cloned() {
        let is_planned = moving.by_drain || moving.by_constraint;
        let is_needed = is_planned && is_move_needed(&draft.store, node, &moving);
        if is_planned && !is_needed && moving.phase == VolumeMovePhase::Copying {
            // Mark it as failed, so that the leader removes the partial copy.
            moving.phase = VolumeMovePhase::Failed;
            moving.error =
                if moving.by_drain { "the drain was taken back" } else { "it is not needed any more" }.into();
        }
        if is_planned && moving.phase == VolumeMovePhase::Failed {
            if !moving.failed_at.is_set() {
                moving.failed_at = now;
            }
            let forget_at = moving.failed_at.saturating_add(FAILURE_KEPT);
            match is_needed {
                false if forget_at <= now => continue,
                false => draft.schedule_replan(forget_at),
                true => {}
            }
        }
        moves.push(moving);
    }
    if moves != node.moves {
        draft.edit_node(node.id.as_str(), |node| node.moves = moves);
    }
}

fn is_move_needed(store: &Store, node: &Node, moving: &VolumeMove) -> bool {
    if node.spec.availability == Availability::Drain {
        return true;
    }
    let names_one = |task: &Task| !SlotVolumeMounts::for_task(task).volume_names().is_disjoint(&moving.volumes);
    let is_excluded = |(user, _): (&Arc<Service>, u64)| {
        !placement_constraint::node_satisfies_placement(&user.spec.task.placement, node)
    };
    let mut records = store.volumes_of_node(node.id.as_str()).filter(|record| moving.volumes.contains(&record.name));
    moving.by_constraint
        && (records.any(|record| slots_mounting_volume(store, record).any(is_excluded))
            || store.unassigned_tasks().any(|task| task.is_active() && names_one(task)))
}
