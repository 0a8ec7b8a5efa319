//! The planners, which compute the leader's next store writes from a snapshot of the store. They receive no events,
//! only the keys of the objects that changed. They are idempotent and reach a fixed point: after their writes are
//! applied, planning again writes nothing.
//!
//! Each folder plans one subject. `tasks` and `node_suitability` hold what several planners share, and `diagnosis`
//! explains their decisions to users.

mod allocate;
mod backups;
mod diagnosis;
mod draft_plan;
mod jobs;
mod networks;
mod node_suitability;
mod nodes;
mod plan_scope;
mod reaper;
mod scheduler;
mod services;
mod standbys;
mod tasks;
pub(crate) mod updates;
mod volumes;

pub(crate) use crate::placement_constraint::parse_constraints;
pub use crate::placement_constraint::{is_constrained_to_one_node, node_satisfies_placement as meets_constraints};
pub(crate) use allocate::{
    VNI_MIN, VNI_OPTION, find_free_subnet, find_free_subnet_ipv6, find_overlapping_subnet, first_host_address,
    has_subnet_of_family, is_network_allocated, next_free_address, parse_requested_vni, record_last_allocated_address,
    validate_static_address,
};
pub(crate) use diagnosis::failure_causes::describe_exit;
pub use diagnosis::service::{ServiceDiagnosis, TaskDiagnosis, diagnose_service};
pub use diagnosis::volume_reuse::volume_reuse_warnings;
pub(crate) use networks::key_rotation::supports_encryption;
pub(crate) use networks::predefined::{PREDEFINED, build_predefined_network};
pub(crate) use node_suitability::find_services_without_room;
pub(crate) use nodes::eviction::is_held_on_excluded_node;
pub(crate) use scheduler::bind_mounts::find_stale_directory;
pub use scheduler::rebalance::{RebalancePlan, TaskMove, plan_rebalance};
pub use scheduler::release_room::require_nodes_for_release;
pub use scheduler::restore_room::require_room_after_restore;
pub use standbys::automatic_failover::{AutomaticFailover, decide_automatic_failover, run_obstacle};
pub use standbys::placement::standby_node_problem;
pub(crate) use tasks::recent_failures::failures_before_restart;
pub use tasks::recent_failures::most_recent_failures_of_a_replica;
pub use tasks::slots::is_task_up_to_date;
pub(crate) use tasks::slots::is_waiting_for_room;
pub use volumes::{create_missing_volume_records, drain_blocked_reason, tasks_after_move};
pub(crate) use volumes::{manual_move_rejection_reason as move_refusal, reason_to_abandon_move};

use crate::id_source::IdSource;
use crate::store::Store;
use crate::store_command::{ObjectKey, Write};
use draft_plan::DraftPlan;
use plan_scope::PlanScope;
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
pub struct ReconcilePlan {
    /// The writes to propose to Raft. They must be split into commands of at most `WRITES_PER_COMMAND_MAX` writes, with
    /// `independent` set.
    pub writes: Vec<Write>,
    /// When to plan again even if nothing changes, for example because a restart delay ends.
    ///
    /// A plan considers only the objects that changed, so a later plan's time does not replace this one. The caller
    /// must keep the earliest time of all plans, and at that time plan all objects by passing an empty set of changed
    /// keys.
    pub wake_at: Option<Timestamp>,
    /// One line for each action that the plan takes and each condition that it waits for. Shown in logs and by `service
    /// why`.
    pub report: Vec<String>,
}

/// Computes the leader's next store writes by running all planners in a fixed order: node roles, networks, eviction,
/// restarts, scaling and jobs, rolling updates, address allocation, scheduling and cleanup. Each planner sees `store`
/// plus the writes planned so far. Node liveness is tracked by the dispatcher, not here.
///
/// `dirty` holds the keys of the changed objects, and limits the work to what depends on them. An empty set plans
/// everything, as in a new leader's first round and when `wake_at` is reached.
pub fn run_planners(
    store: &Store,
    dirty: &BTreeSet<ObjectKey>,
    now: Timestamp,
    ids: &mut dyn IdSource,
) -> ReconcilePlan {
    if store.cluster().is_none() {
        return ReconcilePlan::default();
    }
    let mut draft = DraftPlan::new(store, now, ids);
    let mut scope = PlanScope::from_changed_keys(store, dirty);
    for _ in 0..ROUNDS_MAX {
        let before = draft.begin_planning_round();
        run_planning_round(&mut draft, &mut scope);
        if draft.change_count() == before {
            break;
        }
    }
    draft.finish()
}

fn run_planning_round(draft: &mut DraftPlan<'_>, scope: &mut PlanScope) {
    nodes::roles::reconcile_node_roles(draft, &scope.nodes);
    networks::predefined::create_predefined_networks(draft);
    allocate::allocate_networks(draft);
    networks::key_rotation::rotate_overlay_keys(draft);
    networks::link_numbers::assign_link_numbers(draft, &scope.nodes);
    volumes::follow_volumes_after_disk_restore(draft);
    volumes::relink_volumes_of_rejoined_nodes(draft, &scope.nodes);
    nodes::eviction::evict_tasks_from_nodes(draft, &scope.nodes);
    scope.calm.clear();
    for id in scope.services.clone() {
        match draft.store.service(&id).cloned().filter(|service| !service.pending_delete) {
            None => {
                scheduler::bind_mounts::follow_move_of_removed_service(draft, &id);
                reaper::mark_service_tasks_for_removal(draft, &id);
            }
            Some(service) if !scope.postponed.contains(&id) => orchestrate_service(draft, scope, &service),
            Some(_) => {}
        }
    }
    updates::rolling_update::replace_tasks_that_trade_room(draft);
    volumes::reconcile_volume_moves(draft);
    // Tasks waiting for addresses, ports or a node may be able to use what was just freed.
    let (mut waiters, owners) = tasks::waiting::collect_waiting_tasks(&draft.store);
    scope.services.extend(owners);
    allocate::allocate_service_endpoints(draft, &scope.services);
    allocate::allocate_task_addresses(draft, &mut waiters);
    nodes::stranded_tasks::withhold_replacements_of_returning_tasks(&draft.store, &mut waiters);
    scheduler::schedule_pending_tasks(draft, waiters);
    for id in scope.services.iter().filter(|id| !scope.calm.contains(*id)) {
        reaper::reap_service(draft, id);
    }
    scope.balancers.append(&mut draft.touched_nodes);
    volumes::update_volume_records_of_nodes(draft, &scope.balancers);
    standbys::reconcile::reconcile_standbys(draft);
    if allocate::is_any_network_nearly_full(&draft.store) {
        scope.balancers.extend(draft.store.nodes().map(|node| node.id.0.clone()));
    }
    allocate::allocate_node_addresses(draft, &scope.balancers);
    reaper::reap_networks(draft);
    reaper::reap_old_secrets_and_configs(draft);
}

fn orchestrate_service(draft: &mut DraftPlan<'_>, scope: &mut PlanScope, service: &Arc<Service>) {
    if let Some(reason) = crate::version_compatibility::service_too_new_reason(service) {
        draft.record_wait_reason(|| reason);
        scope.calm.insert(service.id.0.clone());
        return;
    }
    if service.schedule.as_ref().is_some_and(|schedule| jobs::scheduled::start_due_run(draft, service, schedule)) {
        scope.postponed.insert(service.id.0.clone());
        return;
    }
    backups::destinations::inherit_backup_destinations(draft, service);
    volumes::record_service_volumes(draft, service);
    scheduler::bind_mounts::record_bind_mount_homes(draft, service);
    nodes::eviction::evict_or_replace_service_tasks(draft, service);
    if is_replicated_service_reconciled(draft, service) {
        scope.calm.insert(service.id.0.clone());
        return;
    }
    nodes::stranded_tasks::reconcile_stranded_tasks(draft, service);
    tasks::restart::restart_exited_tasks(draft, service);
    let Some(service) = draft.store.service(service.id.as_str()).cloned() else { return };
    match service.spec.mode {
        ServiceMode::Replicated { replicas } => {
            let is_new = draft.store.task_count_of_service(service.id.as_str()) == 0;
            services::replicated::reconcile_replicated_service(draft, &service, replicas);
            // Newly created tasks need no update, release or reaping.
            if is_new && !tasks::slots::is_update_in_progress(&service) {
                scope.calm.insert(service.id.0.clone());
                return;
            }
        }
        ServiceMode::Global => services::global::reconcile_global_service(draft, &service),
        ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob => match &service.schedule {
            Some(schedule) => jobs::scheduled::reconcile_scheduled_job(draft, &service, schedule),
            None => _ = jobs::runs::reconcile_job(draft, &service),
        },
    }
    if !service.spec.mode.is_job() {
        updates::rolling_update::reconcile_rolling_update(draft, &service);
    }
    let after = draft.store.service(service.id.as_str());
    if after.is_some_and(|after| after.spec != service.spec) {
        // The new spec's version is assigned by the store, so continue in the next plan.
        scope.postponed.insert(service.id.0.clone());
        return;
    }
    tasks::restart::start_tasks_held_in_ready(draft, &service);
}

/// Whether a replicated service already has exactly the tasks that it should have, as far as one quick pass over its
/// tasks can tell.
fn is_replicated_service_reconciled(draft: &DraftPlan<'_>, service: &Service) -> bool {
    let ServiceMode::Replicated { replicas } = service.spec.mode else { return false };
    !tasks::slots::is_update_in_progress(service)
        && tasks::slots::are_all_replicas_up_to_date(&draft.store, service, replicas)
}

#[cfg(test)]
mod tests;
