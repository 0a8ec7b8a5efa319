//! Store writes made by the leader's background jobs, such as backups and certificate renewal. Unlike a user's service
//! update, they replace no task and keep the service's previous spec.

use crate::id_source::IdSource;
use crate::store::Store;
use crate::store_command::{Object, Write};
use crate::version_compatibility;
use skep_model::id::ServiceId;
use skep_model::image::ImageReference;
use skep_model::secret::{Secret, SecretSpec};
use skep_model::service::{PullCredentials, Service};
use std::sync::Arc;

/// Changes a service's status fields by calling the closure `note`. Does nothing if the service no longer exists.
pub fn update_service_status(store: &Store, id: &ServiceId, note: impl FnOnce(&mut Service)) -> Vec<Write> {
    let Some(present) = store.service(id.as_str()) else { return Vec::new() };
    let mut service = Service::clone(present);
    note(&mut service);
    if service == **present { Vec::new() } else { vec![Write::put(Object::Service(Arc::new(service)))] }
}

/// Stores a new login for `registry` in all services that already pull from it with the same user name. Returns the
/// names of those services and the writes.
pub fn update_registry_credentials(
    store: &Store,
    registry: &str,
    login: &PullCredentials,
) -> (Vec<String>, Vec<Write>) {
    let mut names = Vec::new();
    let mut writes = Vec::new();
    for present in store
        .services()
        .filter(|service| !service.pending_delete && version_compatibility::service_too_new_reason(service).is_none())
    {
        let mut service = Service::clone(present);
        let mut is_changed = false;
        for spec in service.specs_mut() {
            let container = &mut spec.task.container;
            let is_there = ImageReference::parse(&container.image).is_ok_and(|image| image.registry == registry);
            let known = &mut container.pull_auth;
            if is_there
                && !known.username.is_empty()
                && known.username == login.username
                && !known.has_same_credentials(login)
            {
                *known = login.clone();
                is_changed = true;
            }
        }
        if is_changed {
            names.push(service.spec.name.clone());
            writes.push(Write::put(Object::Service(Arc::new(service))));
        }
    }
    (names, writes)
}

/// Creates or replaces an internal secret, which is for the managers' own use rather than for a service.
pub fn put_internal_secret(store: &Store, spec: SecretSpec, ids: &mut dyn IdSource) -> Vec<Write> {
    let new = || Secret { id: ids.next_object_id().into(), ..Secret::default() };
    let secret = store.secret_by_name(&spec.name).map_or_else(new, |present| Secret::clone(present));
    vec![Write::put(Object::Secret(Arc::new(Secret { spec, ..secret })))]
}
