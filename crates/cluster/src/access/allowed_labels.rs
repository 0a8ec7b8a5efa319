//! The `skep.*` service labels that the role `deploy` may set, and the objects that they may name.

use super::generated_names::stack_of_service;
use crate::labels::lookup::non_empty_label;
use crate::labels::references::{
    current_references, follow, resolve_references, turns_route_setting_off, written_name,
};
use crate::labels::service::unknown_label_warning;
use crate::routes::table::service_https_routes;
use crate::store::Store;
use skep_model::access::Grant;
use skep_model::https_routing::HttpsRoute;
use skep_model::route_labels::split_setting_key;
use skep_model::service::{Service, ServiceSpec};
use skep_settings::{Access, BACKUP, HTTPS, PREFIX};
use std::collections::BTreeMap;

type Labels = BTreeMap<String, String>;

/// Checks a service's labels. A label may also keep a value that it has in one of the `earlier` specs, so that what an
/// administrator has set does not stop a deploy. The present spec is the first of those.
pub(super) fn check_labels(
    store: &Store,
    grant: &Grant,
    labels: &Labels,
    earlier: &[&ServiceSpec],
) -> Result<(), String> {
    // An earlier value, such as a lower number of backups to keep, would remove backups.
    let with_backups = earlier.first().filter(|present| non_empty_label(&present.labels, BACKUP).is_some());
    let is_kept = |key: &String| match with_backups.filter(|_| key.starts_with(BACKUP)) {
        Some(present) => present.labels.get(key) == labels.get(key),
        None => earlier.iter().any(|spec| spec.labels.get(key) == labels.get(key)),
    };
    for key in labels.keys().filter(|key| key.starts_with(PREFIX) && !is_kept(key)) {
        let Some(value) = non_empty_label(labels, key) else { continue };
        let is_of_routes = split_setting_key(key).is_some();
        if turns_route_setting_off(key, value) {
            continue;
        }
        match skep_settings::find(key) {
            Some(setting) if setting.access == Access::Deploy => {}
            None if !is_of_routes => return Err(unknown_label_warning(key)),
            _ => {
                let label = skep_settings::without_place(key);
                return Err(format!("only an administrator may set or change the label {label}"));
            }
        }
        // A fork has only its own host names.
        if key == HTTPS && store.fork_of(labels).is_none() {
            check_hosts(store, grant, labels, earlier)?;
        }
    }
    Ok(())
}

fn check_hosts(store: &Store, grant: &Grant, labels: &Labels, earlier: &[&ServiceSpec]) -> Result<(), String> {
    let had: Vec<_> =
        earlier.iter().flat_map(|spec| HttpsRoute::from_labels(&spec.labels).unwrap_or_default()).collect();
    let is_kept = |route: &HttpsRoute| had.iter().any(|old| (&old.host, &old.path) == (&route.host, &route.path));
    let routes = HttpsRoute::from_labels(labels).map_err(|error| error.message)?;
    for HttpsRoute { host, .. } in routes.iter().filter(|route| !is_kept(route)) {
        if !grant.may_route(host) {
            return Err(format!("the host name {host} is not granted to it (access create --host)"));
        }
        let serves_it = |service: &Service| service_https_routes(service).iter().any(|route| route.host == *host);
        if !grant.hosts.contains(host)
            && let Some(other) = store.services().find(|it| !grant.has_stack(stack_of_service(it)) && serves_it(it))
        {
            return Err(format!(
                "service {} serves {host}, so a wildcard does not grant that name (access create --host {host})",
                other.spec.name
            ));
        }
    }
    Ok(())
}

/// Refuses a setting that names a secret, config or service of another stack, unless it has stood for that very object
/// in one of the `earlier` specs.
pub(super) fn check_references(
    store: &Store,
    grant: &Grant,
    spec: &ServiceSpec,
    present: Option<&Service>,
    earlier: &[&ServiceSpec],
) -> Result<(), String> {
    let known = present.map(|present| current_references(store, present)).unwrap_or_default();
    let references = resolve_references(store, spec, present);
    for (key, value) in &spec.labels {
        let Some(written) = written_name(&spec.labels, key) else { continue };
        let Some(reference) = references.get(&written.key()) else { continue };
        let old = known.get(&written.key());
        let is_kept = earlier.iter().any(|spec| spec.labels.get(key) == Some(value));
        let is_allowed = match follow(store, written.kind, reference) {
            Some(object) => grant.has_stack(&object.meta().owner) || (is_kept && old == Some(reference)),
            // An administrator's name for a missing object can come to stand for one of any stack.
            None => is_kept || old.is_none_or(|old| grant.has_any_stack(&old.stacks)),
        };
        if !is_allowed {
            let kind = written.kind.name();
            return Err(format!(
                "the label {key} names {value}, which is not the stack's; give the full name of a {kind} of the stack"
            ));
        }
    }
    Ok(())
}

/// Lists the backup settings of `present` that `spec` lacks. They are an administrator's, and an identity's update must
/// keep them.
pub fn missing_backup_labels<'a>(
    spec: &'a ServiceSpec,
    present: &'a ServiceSpec,
) -> impl Iterator<Item = (String, String)> + 'a {
    let is_missing = |key: &String| key.starts_with(BACKUP) && non_empty_label(&spec.labels, key).is_none();
    let missing = present.labels.iter().filter(move |(key, value)| is_missing(key) && !value.trim().is_empty());
    missing.map(|(key, value)| (key.clone(), value.clone()))
}
