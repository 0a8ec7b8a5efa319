//! What the store says about the history of stacks; see [`history`].

use super::ControlApi;
use skep_cluster::{Store, history, releases};
use skep_model::Timestamp;
use skep_model::history::{HistoryOwners, TimelineEvent};
use skep_model::node::Node;
use skep_model::release::Release;
use skep_model::stack::FormerService;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The state of the store up to which events have been looked for.
#[derive(Default)]
pub struct TimelineCursor(Option<Arc<Store>>);

impl ControlApi {
    /// Returns the events since `cursor`, each with its stack, and advances it.
    pub fn find_timeline_events(&self, cursor: &mut TimelineCursor) -> Vec<(String, TimelineEvent)> {
        let store = self.store_snapshot();
        // A restore of the swarm may set the index back.
        let before = cursor.0.replace(Arc::clone(&store)).filter(|it| it.applied_index() <= store.applied_index());
        history::find_events(&store, before.as_deref())
    }

    /// See [`history::stacks_on_node`].
    pub fn stacks_on_node(&self, node: &Node, at: Timestamp) -> Vec<String> {
        history::stacks_on_node(&self.store_snapshot(), node, at).into_iter().map(str::to_owned).collect()
    }

    pub fn history_owners(&self) -> HistoryOwners {
        history::history_owners(&self.store_snapshot())
    }

    /// Returns `None` if there is no such stack.
    pub fn stack_created_at(&self, stack: &str) -> Option<Timestamp> {
        history::stack_created_at(&self.store_snapshot(), stack)
    }

    /// See [`history::is_between_services`].
    pub fn is_between_services(&self, stack: &str) -> bool {
        history::is_between_services(&self.store_snapshot(), stack)
    }

    /// Lists the removed services of `stack` whose history the caller may read, also those that are still stopping.
    pub fn former_services(&self, stack: &str) -> Vec<FormerService> {
        let store = self.store_snapshot();
        let stopping = store.services().filter(|service| {
            service.pending_delete
                && skep_cluster::bind_mounts::stack_of(&service.spec) == stack
                && store.stack(stack).is_some_and(|stack| stack.meta.created_at <= service.meta.updated_at)
        });
        let stopping = stopping.map(|service| FormerService {
            id: service.id.clone(),
            name: service.spec.name.clone(),
            owner: service.meta.owner.clone(),
            ..FormerService::default()
        });
        let all = history::former_services(&store, stack).iter().cloned().chain(stopping);
        all.filter(|former| self.limits.as_ref().is_none_or(|grant| grant.sees(&former.owner))).collect()
    }

    /// Whether a service of this name exists, or was removed from `stack`, that the caller may not see.
    pub fn hides_service(&self, stack: &str, name: &str) -> bool {
        let store = self.store_snapshot();
        let is_hidden = |former: &FormerService| self.limits.as_ref().is_some_and(|grant| !grant.sees(&former.owner));
        store.service_by_name(name).is_some_and(|service| !self.sees(&service.meta))
            || history::former_services(&store, stack).iter().any(|former| former.name == name && is_hidden(former))
    }

    pub fn volume_bytes_by_service(&self) -> BTreeMap<String, u64> {
        history::volume_bytes_by_service(&self.store_snapshot())
    }

    /// Lists the releases of all stacks, in no order. Some lack their content.
    pub fn release_headers(&self) -> Vec<Arc<Release>> {
        releases::release_headers(&self.store_snapshot()).collect()
    }
}
