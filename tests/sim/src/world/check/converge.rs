//! The state that a healed swarm must converge to.

use crate::world::World;
use crate::world::load::is_bad;
use crate::world::update_state::{has_unscheduled_task, is_update_able_to_advance};
use skep_cluster::backups;
use skep_cluster::node_assignments::derive_assignments;
use skep_cluster::store::Store;
use skep_model::node::{Availability, NodeState};
use skep_model::service::{RestartCondition, Service, ServiceMode, UpdateState};
use skep_model::task::{Task, TaskState};
use skep_model::volume::VolumeMovePhase;
use std::sync::Arc;

/// Returns the first convergence condition that is not met.
pub fn unmet(world: &World) -> Option<String> {
    let Some(leader) = world.raft.leader else { return Some("there is no leader".into()) };
    let store = &world.managers[leader].store;
    let lagging = world.managers.iter().position(|manager| manager.store.applied_index() != store.applied_index());
    if let Some(manager) = lagging {
        return Some(format!("manager {manager} lags"));
    }
    if !world.managers[leader].idle() {
        return Some("the leader still plans".into());
    }
    if world.recovery.as_ref().is_some_and(|recovery| !recovery.has_settled(world)) {
        return Some("machines are still joining".into());
    }
    if let Some(reason) = store.services().find_map(|service| backups::unfinished_restore::explain(&service.spec)) {
        return Some(reason);
    }
    for (number, node) in world.nodes.iter().enumerate() {
        let Some(stored) = store.node(node.id.as_str()) else { continue };
        if stored.status.state != NodeState::Ready || !world.managers[leader].sessions.contains_key(&number) {
            return Some(format!("node {number} has no session"));
        }
        let wanted = derive_assignments(store, &node.id);
        if let Some(difference) = node.kernel.difference(&wanted.network) {
            return Some(format!("node {number}: {difference}"));
        }
        if let Some(container) = node.agent.containers().iter().find(|c| !wanted.tasks.contains_key(c.task.id.as_str()))
        {
            return Some(format!("node {number} still has task {}", container.task.id));
        }
    }
    if let Some(task) = store.tasks().find(|task| task.is_stranded()) {
        return Some(format!("task {} is still stranded", task.container_name()));
    }
    if world.storage.is_some()
        && let Some(reason) = databases_unmet(store)
    {
        return Some(reason);
    }
    store.services().find_map(|service| service_unmet(store, service))
}

/// Every database runs, also if its node is drained and no other can take it.
fn databases_unmet(store: &Store) -> Option<String> {
    if let Some(task) = store.tasks().find(|task| task.is_active() && task.status.state != TaskState::Running) {
        return Some(format!("task {} does not run: {}", task.container_name(), task.status.err));
    }
    let mut moves = store.nodes().flat_map(|node| &node.moves);
    moves
        .find(|moving| moving.phase != VolumeMovePhase::Failed)
        .map(|moving| format!("{:?} are moving", moving.volumes))
}

fn service_unmet(store: &Store, service: &Arc<Service>) -> Option<String> {
    let name = &service.spec.name;
    if service.pending_delete {
        return Some(format!("service {name} is not gone"));
    }
    let state = service.update_status.as_ref().map(|status| status.state);
    if is_update_able_to_advance(store, service) {
        return Some(format!("service {name} is still being updated"));
    }
    if is_bad(&service.spec) {
        return Some(format!("service {name} has a bad image"));
    }
    for task in store.tasks_of_service(service.id.as_str()).filter(|task| task.is_active()) {
        if task.status.state < TaskState::Assigned && task.status.err.is_empty() {
            return Some(format!("task {} of {name} waits without a reason", task.id));
        }
        let node = store.node(task.node_id.as_str());
        if node.is_some_and(|node| node.spec.availability == Availability::Drain) && !is_kept(store, service, task) {
            return Some(format!("task {} of {name} is on a drained node", task.id));
        }
        let held = task.desired_state < TaskState::Running && !is_paused(state);
        let ends = service.spec.mode.is_job();
        if (task.status.state >= TaskState::Assigned && (ends || task.status.state != TaskState::Running)) || held {
            return Some(format!("task {} of {name} is {} ", task.id, task.status.state.as_str()));
        }
    }
    count_unmet(store, service)
}

/// Returns whether a task may stay on its node: its start-first replacement or its volumes cannot be placed elsewhere.
fn is_kept(store: &Store, service: &Service, task: &Task) -> bool {
    if !task.volumes.is_empty() {
        return true;
    }
    let successor = |other: &&Arc<Task>| other.slot == task.slot && other.id != task.id && other.is_active();
    let found = store.tasks_of_service(service.id.as_str()).find(successor);
    found.is_some_and(|other| other.status.state < TaskState::Assigned)
}

fn is_paused(state: Option<UpdateState>) -> bool {
    matches!(state, Some(UpdateState::Paused | UpdateState::RollbackPaused))
}

fn done(store: &Store, service: &Service) -> u64 {
    let iteration = service.job_status.as_ref().map(|status| status.iteration);
    let result = |task: &&Arc<Task>| task.job_iteration == iteration && task.status.state == TaskState::Complete;
    store.tasks_of_service(service.id.as_str()).filter(result).count() as u64
}

fn count_unmet(store: &Store, service: &Service) -> Option<String> {
    let policy = &service.spec.task.restart;
    if policy.condition != RestartCondition::Any || policy.max_attempts > 0 {
        return None;
    }
    let tasks: Vec<&Arc<Task>> = store.tasks_of_service(service.id.as_str()).filter(|task| task.is_active()).collect();
    let present: std::collections::BTreeSet<(u64, &str)> =
        tasks.iter().map(|task| (task.slot, if task.slot == 0 { task.node_id.as_str() } else { "" })).collect();
    let present = present.len() as u64;
    match service.spec.mode {
        ServiceMode::Replicated { replicas } if present != replicas => {
            Some(format!("service {} has {present} of {replicas} slots", service.spec.name))
        }
        ServiceMode::ReplicatedJob { total_completions, max_concurrent } => {
            let done = done(store, service);
            let possible = max_concurrent > 0 && !has_unscheduled_task(store, service);
            (possible && done < total_completions)
                .then(|| format!("job {} has {done} of {total_completions} results", service.spec.name))
        }
        ServiceMode::GlobalJob if service.spec.task.placement.constraints.is_empty() => {
            let active = store.nodes().filter(|node| node.spec.availability == Availability::Active).count() as u64;
            let done = done(store, service);
            (done < active && !has_unscheduled_task(store, service))
                .then(|| format!("job {} has {done} results on {active} nodes", service.spec.name))
        }
        ServiceMode::Global if service.spec.task.placement.constraints.is_empty() => {
            let active = store.nodes().filter(|node| node.spec.availability == Availability::Active).count() as u64;
            (present < active).then(|| format!("service {} is on {present} of {active} nodes", service.spec.name))
        }
        _ => None,
    }
}
