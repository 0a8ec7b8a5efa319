//! Leaves the history of a removed service to its stack. The logs of a service that a failed release has added are the ones
//! that explain the failure.

use crate::bind_mounts::stack_of;
use crate::plan::draft_plan::DraftPlan;
use crate::store::Store;
use skep_model::release::RELEASE_PREFIX;
use skep_model::service::Service;
use skep_model::stack::FormerService;

const FORMER_SERVICES_MAX: usize = 50;

/// `service` is about to leave the store. Only a stack with releases or variables has a record to keep it in.
pub(super) fn record_former_service(draft: &mut DraftPlan<'_>, service: &Service) {
    let name = stack_of(&service.spec);
    if draft.store.stack(name).is_none() {
        return;
    }
    let goes_on = draft.store.services().any(|other| !other.pending_delete && stack_of(&other.spec) == name)
        || has_release(&draft.store, name);
    draft.edit_stack(name, |stack| {
        let former = &mut stack.former_services;
        // A record that is younger than the removal is that of a new stack with the same name.
        let is_own = stack.meta.created_at <= service.meta.updated_at;
        if !goes_on {
            former.clear();
        } else if is_own && former.iter().all(|known| known.id != service.id) {
            let (id, name, owner) = (service.id.clone(), service.spec.name.clone(), service.meta.owner.clone());
            former.push(FormerService { id, name, owner, ..FormerService::default() });
            let excess = former.len().saturating_sub(FORMER_SERVICES_MAX);
            former.drain(..excess);
        }
    });
}

/// While a manager may return to 0.4, a release is a secret with the release's id as its name.
fn has_release(store: &Store, stack: &str) -> bool {
    let is_own = |id: &str| {
        id.strip_prefix(RELEASE_PREFIX).and_then(|id| id.rsplit_once('.')).is_some_and(|(of, _)| of == stack)
    };
    store.releases().any(|release| is_own(&release.id)) || store.secrets().any(|secret| is_own(&secret.spec.name))
}
