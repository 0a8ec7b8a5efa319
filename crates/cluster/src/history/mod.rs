//! Says which history belongs to which stack, and what a stack's timeline gets from the store.

mod events;
#[cfg(test)]
mod tests;

use crate::bind_mounts::stack_of;
use crate::releases::{release_headers, services_of};
use crate::store::Store;
pub use events::{find_events, stacks_on_node};
use skep_model::Timestamp;
use skep_model::history::HistoryOwners;
use skep_model::service::ClusterNetwork;
use skep_model::stack::FormerService;
use skep_settings::STACK_LABEL;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Lists the stacks that have a service or a release. `stack rm` removes both, and `service rm` only the former.
pub fn living_stacks(store: &Store) -> BTreeSet<String> {
    let of_services = store.services().filter(|service| !service.pending_delete).map(|service| stack_of(&service.spec));
    let of_releases = release_headers(store).map(|release| release.stack.clone());
    of_services.filter(|stack| !stack.is_empty()).map(str::to_owned).chain(of_releases).collect()
}

/// Returns the age of the stack's oldest object. Earlier events belong to a removed stack of the same name, and are still
/// on a manager that was down at its removal.
pub fn stack_created_at(store: &Store, stack: &str) -> Option<Timestamp> {
    if !living_stacks(store).contains(stack) {
        return None;
    }
    let services = services_of(store, stack).filter(|it| !it.pending_delete).map(|service| service.meta.created_at);
    let releases = release_headers(store).filter(|release| release.stack == stack).map(|release| release.created_at);
    // A network may outlive its stack, so it counts only where no release says when the stack began.
    let networks = networks_of(store, stack).map(|network| network.meta.created_at);
    services.chain(releases.min().or_else(|| networks.min())).min()
}

/// Whether only a network is left of the stack. `stack deploy --prune` passes through this state when it replaces all
/// services, because it removes the old ones first.
pub fn is_between_services(store: &Store, stack: &str) -> bool {
    networks_of(store, stack).next().is_some() && !living_stacks(store).contains(stack)
}

fn networks_of<'a>(store: &'a Store, stack: &'a str) -> impl Iterator<Item = &'a Arc<ClusterNetwork>> {
    store.networks().filter(move |network| {
        !network.pending_delete && network.spec.labels.get(STACK_LABEL).is_some_and(|label| label == stack)
    })
}

/// Lists the removed services of a stack that still has their history.
pub fn former_services<'a>(store: &'a Store, stack: &str) -> &'a [FormerService] {
    store.stack(stack).map_or(&[], |stack| &stack.former_services)
}

/// Lists those whose history the nodes must keep.
pub fn history_owners(store: &Store) -> HistoryOwners {
    let stacks = living_stacks(store);
    let former = stacks.iter().flat_map(|stack| former_services(store, stack)).map(|service| &service.id);
    HistoryOwners {
        services: store.services().map(|service| &service.id).chain(former).map(ToString::to_string).collect(),
        stacks,
    }
}

/// Adds up the sizes of each service's volumes, by its id. A shared volume counts for each of its users.
pub fn volume_bytes_by_service(store: &Store) -> BTreeMap<String, u64> {
    let mut sums = BTreeMap::<String, u64>::new();
    for (volume, bytes) in store.volumes().filter_map(|volume| Some((volume, volume.size_bytes?))) {
        let users = crate::volumes::slots_mounting_volume(store, volume).map(|(service, _)| service.id.to_string());
        for service in BTreeSet::from_iter(users) {
            let sum = sums.entry(service).or_default();
            *sum = sum.saturating_add(bytes);
        }
    }
    sums
}
