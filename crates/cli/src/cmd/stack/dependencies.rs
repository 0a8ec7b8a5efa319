//! Finds what a deploy must wait for. Does no I/O.

use skep_compose::{DependsOnCondition, Reading, StackService};
use skep_model::https_routing::ROUTES_LABEL;
use skep_rollout::wait::dependencies::{Condition, DependencyWait};
use std::collections::BTreeSet;

/// Lists the dependencies of `service` that are among `all`.
pub(super) fn dependencies_of(service: &StackService, all: &[StackService]) -> Vec<DependencyWait> {
    let mut waits = Vec::new();
    for dependency in &service.depends_on {
        let Some(needed) = all.iter().find(|other| other.key == dependency.service) else { continue };
        waits.push(DependencyWait {
            service: service.name.clone(),
            needed: needed.name.clone(),
            condition: match dependency.condition {
                DependsOnCondition::Started => Condition::Started,
                DependsOnCondition::Healthy => Condition::Healthy,
                DependsOnCondition::Completed => Condition::Completed,
            },
            is_required: dependency.required,
            has_health_check: needed.has_health_check,
        });
    }
    waits
}

/// Lists the `changed` services that `service` needs by way of unchanged ones, as an app needs its database by way of a
/// migration. An unchanged service does not wait, so its dependents must.
pub(super) fn indirect_dependencies_of(
    service: &StackService,
    all: &[StackService],
    changed: &[&str],
) -> Vec<DependencyWait> {
    let mut pending = dependencies_of(service, all);
    let direct = pending.clone();
    let mut visited = BTreeSet::new();
    let mut waits = Vec::new();
    while let Some(wait) = pending.pop() {
        if changed.contains(&wait.needed.as_str()) {
            if !direct.contains(&wait) && !waits.contains(&wait) {
                waits.push(wait);
            }
        } else if visited.insert((wait.needed.clone(), wait.is_required)) {
            let between = all.iter().filter(|other| other.name == wait.needed);
            pending.extend(between.flat_map(|other| dependencies_of(other, all)).map(|next| DependencyWait {
                service: service.name.clone(),
                is_required: wait.is_required && next.is_required,
                ..next
            }));
        }
    }
    waits
}

/// Lists a wait for each service that another one needs to complete, such as a migration.
///
/// An unchanged service does not wait for its dependencies, and a migration that is still running has not succeeded.
pub(super) fn completions(all: &[StackService]) -> Vec<DependencyWait> {
    let mut waits: Vec<DependencyWait> = all.iter().flat_map(|service| dependencies_of(service, all)).collect();
    waits.retain(|wait| wait.is_required && wait.condition == Condition::Completed);
    // A scheduled job only runs when it is due.
    let unscheduled = all.iter().filter(|service| !service.spec.labels.contains_key(skep_settings::SCHEDULE));
    unscheduled.filter_map(|needed| waits.iter().find(|wait| wait.needed == needed.name).cloned()).collect()
}

pub(super) fn names_of_routed(all: &[StackService]) -> Vec<String> {
    let routed = all.iter().filter(|service| service.spec.labels.contains_key(ROUTES_LABEL));
    routed.map(|service| service.name.clone()).collect()
}

/// Whether `service` must get new tasks, because it has `restart: true` for one of `all` whose tasks are `replaced`.
pub(super) fn restarts_with_dependency(service: &StackService, all: &[StackService], replaced: &[&str]) -> bool {
    let is_replaced =
        |key: &String| all.iter().any(|other| other.key == *key && replaced.contains(&other.name.as_str()));
    Reading::of(&service.spec) == Reading::Compose
        && service.depends_on.iter().any(|dependency| dependency.restart && is_replaced(&dependency.service))
}
