//! The `skep.*` service labels that the role `deploy` may set, and the objects that they may name.

use super::names::stack_of_name;
use crate::labels::lookup::{find_referenced_config, find_referenced_secret, full_names, non_empty_label};
use crate::labels::routes::parse_auth_endpoint;
use crate::labels::service::unknown_label_warning;
use crate::store::Store;
use skep_model::access::Grant;
use skep_model::https_routing::HttpsRoute;
use skep_model::route_labels::{self as route, split_setting_key};
use skep_model::service::ServiceSpec;
use skep_settings::{Access, BACKUP, HTTPS, PREFIX, Setting, ValueType};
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
        if is_of_routes && value == route::OFF && !key.contains(route::SECRET) {
            continue;
        }
        match skep_settings::find(key) {
            Some(setting) if setting.access == Access::Deploy => {
                check_named_object(store, grant, labels, setting, value)?
            }
            None if !is_of_routes => return Err(unknown_label_warning(key)),
            _ => {
                let label = skep_settings::without_place(key);
                return Err(format!("only an administrator may set or change the label {label}"));
            }
        }
        if key == HTTPS {
            check_hosts(grant, labels, earlier)?;
        }
    }
    Ok(())
}

fn check_hosts(grant: &Grant, labels: &Labels, earlier: &[&ServiceSpec]) -> Result<(), String> {
    let had: Vec<_> =
        earlier.iter().flat_map(|spec| HttpsRoute::from_labels(&spec.labels).unwrap_or_default()).collect();
    let is_kept = |route: &HttpsRoute| had.iter().any(|old| (&old.host, &old.path) == (&route.host, &route.path));
    let routes = HttpsRoute::from_labels(labels).map_err(|error| error.message)?;
    match routes.iter().find(|route| !grant.may_route(&route.host) && !is_kept(route)) {
        Some(route) => Err(format!("the host name {} is not granted to it (access create --host)", route.host)),
        None => Ok(()),
    }
}

/// Refuses a value that names a secret, config or service of another stack.
fn check_named_object(
    store: &Store,
    grant: &Grant,
    labels: &Labels,
    setting: &Setting,
    value: &str,
) -> Result<(), String> {
    let is_own = match setting.value_type {
        ValueType::Secret => {
            find_referenced_secret(store, labels, value).is_none_or(|secret| grant.sees(&secret.meta.owner))
        }
        ValueType::Config => find_referenced_config(store, labels, value).is_none_or(|it| grant.sees(&it.meta.owner)),
        // The service may be created or removed later, so no name that the label can stand for may be another's.
        ValueType::ServiceUrl => parse_auth_endpoint(value).is_none_or(|endpoint| {
            full_names(labels, endpoint.service).all(|name| match store.service_by_name(&name) {
                Some(service) => grant.sees(&service.meta.owner),
                None => stack_of_name(store, &name).is_none_or(|stack| grant.sees(stack)),
            })
        }),
        ValueType::Text
        | ValueType::Choice
        | ValueType::Switch
        | ValueType::Number
        | ValueType::Size
        | ValueType::Duration
        | ValueType::Schedule
        | ValueType::List
        | ValueType::Headers => true,
    };
    if is_own { Ok(()) } else { Err(format!("the label {} names {value}, which is not the stack's", setting.label)) }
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
