//! Tracks when users last changed each node and service.
//!
//! Managers also write to these objects, such as node reports and update progress. Such writes must not cause a version
//! conflict for a user's update.

use super::cow_table::CowTable;
use super::table_key::TableKey;
use crate::store_command::Object;
use skep_model::service::Service;
use std::sync::Arc;

/// For each node and service id, the object version that the most recent edit by a user produced. This data is local to
/// this manager: it is not replicated, and is ignored when stores are compared.
#[derive(Debug, Clone, Default)]
pub(super) struct LastUserEditVersions(CowTable<u64>);

impl PartialEq for LastUserEditVersions {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl LastUserEditVersions {
    /// Records a write to a node or service. It counts as a user's change only if the object is new, or if `new`
    /// differs from `old` in a field that users can edit.
    pub(super) fn record_change(&mut self, old: Option<&Object>, new: &Object) {
        let Some(id) = node_or_service_id(new) else { return };
        let unchanged_since = match old.filter(|old| has_same_user_editable_fields(old, new)) {
            Some(_) if self.0.get_by_key(&id).is_some() => return,
            Some(old) => old.version(),
            None => new.version(),
        };
        self.0.insert(id, Arc::new(unchanged_since));
    }

    /// Forgets an object that is removed.
    pub(super) fn remove_object(&mut self, old: &Object) {
        if let Some(id) = node_or_service_id(old) {
            self.0.take_by_key(&id);
        }
    }

    /// Whether it is certain that no user has changed the object since version `seen`.
    pub(super) fn is_unchanged_since(&self, id: &str, seen: u64) -> bool {
        self.0.get(id).is_some_and(|since| **since <= seen)
    }
}

/// Returns the object's id if it is a node or a service. These are the kinds of object that both users and managers
/// modify.
fn node_or_service_id(object: &Object) -> Option<TableKey> {
    match object {
        Object::Node(node) => Some(TableKey::new(node.id.as_str())),
        Object::Service(service) => Some(TableKey::new(service.id.as_str())),
        _ => None,
    }
}

fn has_same_user_editable_fields(old: &Object, new: &Object) -> bool {
    match (old, new) {
        (Object::Node(old), Object::Node(new)) => old.spec == new.spec,
        // An update that changes nothing still counts: it reruns a job, and can be rolled back.
        (Object::Service(old), Object::Service(new)) => {
            let by_user = |service: &Service| service.schedule.is_none();
            let runs =
                |service: &Service| service.job_status.as_ref().filter(|_| by_user(service)).map(|job| job.iteration);
            // The autoscaler changes only the replica count, which a user's update keeps.
            let is_by_autoscaler = old.last_scaling != new.last_scaling;
            // Users saw the spec of an update from when they requested it.
            let has_begun =
                new.pending_update.is_none() && old.waiting_update().is_some_and(|waiting| waiting.spec == new.spec);
            let (old, new) = (old.as_requested(), new.as_requested());
            is_by_autoscaler
                || has_begun
                || (runs(&old) == runs(&new) && old.spec == new.spec && old.previous_spec == new.previous_spec)
        }
        _ => false,
    }
}
