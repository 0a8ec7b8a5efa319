//! Finds out whether the nodes have room for all replicas of a stack's next release.

use super::{NodeLoads, SchedulerFilters, no_suitable_node_message};
use crate::bind_mounts::stack_of;
use crate::store::Store;
use crate::store_command::Object;
use crate::volumes::must_update_stop_first;
use skep_model::service::{Service, ServiceMode, ServiceSpec, UpdateOrder};
use skep_model::task::Task;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Bounds the work for one service.
const REPLICAS_MAX: u64 = 1000;

/// Returns the reason for each of the replicated `services` that would be left with a pending task, by name.
pub(crate) fn find_services_without_room(
    store: &Store,
    stack: &str,
    services: &[ServiceSpec],
) -> BTreeMap<String, String> {
    let mut rest = store.clone();
    let mut changed = Vec::new();
    let mut problems = BTreeMap::new();
    for spec in services {
        let ServiceMode::Replicated { replicas } = spec.mode else { continue };
        if let Some(present) = store.service_by_name(&spec.name).filter(|it| stack_of(&it.spec) == stack) {
            problems.extend(find_problem_of_overlap(store, present, spec).map(|reason| (spec.name.clone(), reason)));
            if needs_same_room(&present.spec, spec) {
                continue;
            }
            for task in store.tasks_of_service(present.id.as_str()) {
                rest.remove_from_working_copy(&Object::Task(Arc::clone(task)).key());
            }
        }
        changed.push((spec, replicas));
    }
    let mut loads = NodeLoads::from_store(&rest);
    let find_problem = |(spec, replicas): (&ServiceSpec, u64)| {
        place_replicas(&rest, &mut loads, spec, replicas).err().map(|reason| (spec.name.clone(), reason))
    };
    problems.extend(changed.into_iter().filter_map(find_problem));
    problems
}

/// A start-first update needs room for one new task beside all old ones.
fn find_problem_of_overlap(store: &Store, present: &Service, spec: &ServiceSpec) -> Option<String> {
    let starts_first = spec.update.as_ref().is_some_and(|update| update.order == UpdateOrder::StartFirst);
    let mut old_tasks = store.tasks_of_service(present.id.as_str());
    let overlaps = starts_first && old_tasks.any(|task| task.is_active() && !must_update_stop_first(present, task));
    let is_cramped = || place_replicas(store, &mut NodeLoads::from_store(store), spec, 1).is_err();
    (overlaps && gets_new_tasks(&present.spec, spec) && is_cramped()).then(|| {
        "no node has room for its new task beside the old one: give it the update order stop-first, or add a node"
            .into()
    })
}

/// The release is not built yet, so a service that runs a build is taken to get another one.
fn gets_new_tasks(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let [before, after] = [old, new].map(|spec| &spec.task.container);
    before.image_pin.is_some()
        || !before.image.starts_with(&after.image)
        || (&before.env, &before.command, &before.args) != (&after.env, &after.command, &after.args)
        || old.task.resources != new.task.resources
}

fn needs_same_room(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    old.mode == new.mode
        && old.task.resources == new.task.resources
        && old.task.placement.constraints == new.task.placement.constraints
        && old.task.placement.max_replicas_per_node == new.task.placement.max_replicas_per_node
}

/// Spreads the replicas over the nodes as the scheduler does, and adds them to `loads`.
fn place_replicas(store: &Store, loads: &mut NodeLoads, spec: &ServiceSpec, replicas: u64) -> Result<(), String> {
    let mut task = Task { slot: 1, spec: Arc::new(spec.task.clone()), ..Task::default() };
    task.endpoint.ports.clone_from(&spec.endpoint.ports);
    let filters = SchedulerFilters::for_task(store, &task);
    let mut nodes: Vec<_> = loads.0.iter_mut().map(|load| (load, 0)).collect();
    for placed in 0..replicas.min(REPLICAS_MAX) {
        let suitable = nodes.iter_mut().filter(|(load, count)| filters.find_failed_filter(load, *count).is_none());
        let Some((load, count)) = suitable.min_by_key(|(load, count)| (*count, load.active)) else {
            let failed =
                Vec::from_iter(nodes.iter().filter_map(|(load, count)| filters.find_failed_filter(load, *count)));
            return Err(format!(
                "only {placed} of {replicas} replicas would run: {}. Change its reservations, replicas or placement, or \
                 add a node",
                no_suitable_node_message(&failed)
            ));
        };
        load.reserve_resources(&filters.reservation);
        *count += 1;
    }
    Ok(())
}
