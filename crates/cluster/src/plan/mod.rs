//! The planners, which compute the leader's next store writes from a snapshot of the store. They receive no events,
//! only the keys of the objects that changed. They are idempotent and reach a fixed point: after their writes are
//! applied, planning again writes nothing.

mod allocate;
mod constraint;
mod draft;
mod eviction;
mod failure_causes;
mod fit;
mod global;
mod job;
mod overlay_keys;
mod predefined_networks;
mod reap;
mod rebalance;
mod replicated;
mod restart;
mod roles;
mod schedule;
mod scheduled_jobs;
mod scope;
mod slots;
mod update;
mod volume_affinity;
mod waiting_tasks;
mod why;

pub(crate) use allocate::{
    VNI_MIN, VNI_OPTION, claim, find_free_subnet, find_free_subnet_ipv6, find_overlapping_subnet, first_host,
    has_family, is_allocated, next_free_address, parse_requested_vni, record_last_address,
};
pub use constraint::is_constrained_to_one_node;
pub(crate) use constraint::{matches as meets_constraints, parse as parse_constraints};
pub(crate) use overlay_keys::supports_encryption;
pub(crate) use predefined_networks::{PREDEFINED, predefined_network};
pub use rebalance::{Move, Rebalance, rebalance};
pub use slots::is_current;
pub(crate) use volume_affinity::refusal as move_refusal;
pub use volume_affinity::{adopt_volumes, drain_obstacle, takeover_warnings};
pub use why::{TaskReason, Why, why};

use crate::command::{Key, Write};
use crate::ids::IdSource;
use crate::store::Store;
use draft::Draft;
use scope::PlanScope;
use skep_model::Timestamp;
use skep_model::service::{Service, ServiceMode};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum number of times that the planners run in one planning call. A new service needs two rounds: one to assign
/// its tasks, and one to find nothing left to do. Work beyond the limit is left to the next call, so that a planner bug
/// causes visible writes rather than a silent infinite loop.
const ROUNDS_MAX: usize = 8;

/// The result of one planning round.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Plan {
    /// The writes to propose to Raft. They must be split into commands of at most `WRITES_PER_COMMAND_MAX` writes, with
    /// `independent` set.
    pub writes: Vec<Write>,
    /// When to plan again even if nothing changes, for example because a restart delay ends.
    ///
    /// The time covers only the objects that this plan looked at. The caller must therefore keep the earliest time of
    /// all plans, and at that time plan all objects by passing an empty set of changed keys.
    pub wake_at: Option<Timestamp>,
    /// One line for each action that the plan takes and each condition that it waits for. Shown in logs and by `service
    /// why`.
    pub report: Vec<String>,
}

/// Runs all planners in a fixed order, each seeing the snapshot plus the writes so far: roles, networks, enforce,
/// restart, replicated, global, update, allocate, schedule, reap. Node liveness is tracked by the dispatcher, not here.
///
/// `dirty` limits the work to what depends on those keys. An empty set plans everything, as in a new leader's first
/// round and when `wake_at` is reached.
pub fn plan(store: &Store, dirty: &BTreeSet<Key>, now: Timestamp, ids: &mut dyn IdSource) -> Plan {
    if store.cluster().is_none() {
        return Plan::default();
    }
    let mut draft = Draft::new(store, now, ids);
    let mut scope = PlanScope::of(store, dirty);
    for _ in 0..ROUNDS_MAX {
        let before = draft.begin_round();
        plan_round(&mut draft, &mut scope);
        if draft.changes() == before {
            break;
        }
    }
    draft.finish()
}

fn plan_round(draft: &mut Draft<'_>, scope: &mut PlanScope) {
    roles::run(draft, &scope.nodes);
    predefined_networks::run(draft);
    allocate::networks(draft);
    overlay_keys::run(draft);
    volume_affinity::reattach_records(draft, &scope.nodes);
    eviction::run(draft, &scope.nodes);
    scope.calm.clear();
    for id in scope.services.clone() {
        match draft.store.service(&id).cloned().filter(|service| !service.pending_delete) {
            None => reap::remove_all_tasks(draft, &id),
            Some(service) if !scope.postponed.contains(&id) => orchestrate(draft, scope, &service),
            Some(_) => {}
        }
    }
    volume_affinity::reconcile_moves(draft);
    // Tasks waiting for addresses, ports or a node may be able to use what was just freed.
    let (mut waiters, owners) = waiting_tasks::collect_waiting_tasks(&draft.store);
    scope.services.extend(owners);
    allocate::services(draft, &scope.services);
    allocate::tasks(draft, &mut waiters);
    schedule::run(draft, waiters);
    for id in scope.services.iter().filter(|id| !scope.calm.contains(*id)) {
        reap::service(draft, id);
    }
    scope.balancers.append(&mut draft.touched_nodes);
    volume_affinity::update_node_records(draft, &scope.balancers);
    if allocate::any_is_nearly_full(&draft.store) {
        scope.balancers.extend(draft.store.nodes().map(|node| node.id.0.clone()));
    }
    allocate::nodes(draft, &scope.balancers);
    reap::networks(draft);
    reap::reap_previous_versions(draft);
}

fn orchestrate(draft: &mut Draft<'_>, scope: &mut PlanScope, service: &Arc<Service>) {
    if let Some(reason) = crate::levels::too_new_reason(service) {
        draft.record_wait_reason(|| reason);
        scope.calm.insert(service.id.0.clone());
        return;
    }
    if service.schedule.as_ref().is_some_and(|schedule| scheduled_jobs::start_due_run(draft, service, schedule)) {
        scope.postponed.insert(service.id.0.clone());
        return;
    }
    volume_affinity::of_service(draft, service);
    eviction::service(draft, service);
    if is_converged(draft, service) {
        scope.calm.insert(service.id.0.clone());
        return;
    }
    restart::run(draft, service);
    let Some(service) = draft.store.service(service.id.as_str()).cloned() else { return };
    match service.spec.mode {
        ServiceMode::Replicated { replicas } => {
            let is_new = draft.store.task_count_of_service(service.id.as_str()) == 0;
            replicated::run(draft, &service, replicas);
            // Newly created tasks need no update, release or reaping.
            if is_new && !update::is_update_in_progress(&service) {
                scope.calm.insert(service.id.0.clone());
                return;
            }
        }
        ServiceMode::Global => global::run(draft, &service),
        ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob => match &service.schedule {
            Some(schedule) => scheduled_jobs::run(draft, &service, schedule),
            None => _ = job::run(draft, &service),
        },
    }
    if !service.spec.mode.is_job() {
        update::run(draft, &service);
    }
    let after = draft.store.service(service.id.as_str());
    if after.is_some_and(|after| after.spec != service.spec) {
        // The new spec's version is assigned by the store, so continue in the next plan.
        scope.postponed.insert(service.id.0.clone());
        return;
    }
    restart::release_held_tasks(draft, &service);
}

/// Whether a replicated service already has exactly the tasks that it should have, as far as one quick pass over its
/// tasks can tell.
fn is_converged(draft: &Draft<'_>, service: &Service) -> bool {
    let ServiceMode::Replicated { replicas } = service.spec.mode else { return false };
    !update::is_update_in_progress(service) && slots::is_converged(&draft.store, service, replicas)
}

#[cfg(test)]
mod attempt_tests;
#[cfg(test)]
mod failure_causes_tests;
#[cfg(test)]
mod identity_tests;
#[cfg(test)]
mod job_tests;
#[cfg(test)]
mod rebalance_tests;
#[cfg(test)]
mod schedule_tests;
#[cfg(test)]
mod scheduled_jobs_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod update_tests;
#[cfg(test)]
mod volume_affinity_tests;
#[cfg(test)]
mod writers_tests;
