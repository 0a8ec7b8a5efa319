//! Tells a user which existing volumes a service takes over.

use super::constraint;
use crate::store::Store;
use crate::volumes::{holds, of_slot, spec_binds};
use skep_model::service::{ServiceMode, ServiceSpec};
use std::collections::BTreeSet;

/// Slots whose volume names are looked for when a service is created or updated.
const SLOTS_CHECKED_MAX: u64 = 1000;
/// Volumes that the warnings of one response name.
const TAKEN_NAMED_MAX: usize = 10;

/// Warns of the existing volumes that draw tasks of `spec` to their node, and did not draw those of `before`. Any node
/// can create a volume of any name.
pub fn takeover_warnings(store: &Store, spec: &ServiceSpec, before: Option<&ServiceSpec>) -> Vec<String> {
    // With one node there is no choice that a volume could make.
    if !spec_binds(spec) || store.nodes().nth(1).is_none() {
        return Vec::new();
    }
    let (names, names_before) = (drawing(spec), before.map(drawing).unwrap_or_default());
    let mut warnings = Vec::new();
    for node in store.nodes().filter(|node| constraint::matches(&spec.task.placement, node)) {
        let was_eligible = before.is_some_and(|before| constraint::matches(&before.task.placement, node));
        let is_new = |name: &&String| holds(node, name) && !(was_eligible && names_before.contains(*name));
        warnings.extend(node.volumes.intersection(&names).filter(is_new).map(|volume| {
            format!(
                "volume {volume} already exists on node {}: service {} takes over its data, and its task goes there \
                 with its secrets. To prevent that, use another volume name or a constraint.",
                node.description.hostname, spec.name
            )
        }));
    }
    if warnings.len() > TAKEN_NAMED_MAX {
        let more = warnings.split_off(TAKEN_NAMED_MAX).len();
        warnings.push(format!("{more} more existing volumes are taken over: see skep volume ls --swarm."));
    }
    warnings
}

/// Lists the names of the volumes that the slots of a service follow.
fn drawing(spec: &ServiceSpec) -> BTreeSet<String> {
    let (first, count) = match spec.mode {
        ServiceMode::Replicated { replicas } => (1, replicas),
        ServiceMode::ReplicatedJob { total_completions, .. } => (0, total_completions),
        ServiceMode::Global | ServiceMode::GlobalJob => (0, 0),
    };
    let slots = (first..first + count.clamp(1, SLOTS_CHECKED_MAX)).filter(|_| spec_binds(spec));
    slots.flat_map(|slot| of_slot(&spec.task, &spec.name, slot)).collect()
}
