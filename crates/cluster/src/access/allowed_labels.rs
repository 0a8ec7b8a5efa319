//! The `skep.*` service labels that the role `deploy` may set, and the objects that they may name.

use super::names::stack_of_name;
use crate::label_lookup::{find_referenced_config, find_referenced_secret, full_names, non_empty_label};
use crate::route_label_parsing::parse_auth_endpoint;
use crate::service_label_parsing::{BACKUP, is_known_label, unknown_label_warning};
use crate::store::Store;
use skep_model::access::Grant;
use skep_model::https_routing::{HttpsRoute, ROUTES_LABEL};
use skep_model::route_labels::{self as route, split_setting_key};
use skep_model::service::ServiceSpec;
use std::collections::BTreeMap;

type Labels = BTreeMap<String, String>;

/// The labels without their prefix `skep.`. Those of backups are missing, because they name directories on the nodes
/// and addresses that the leader connects to.
const ALLOWED: [&str; 20] = [
    "autoscale-cpu",
    "autoscale-delay",
    "autoscale-max",
    "autoscale-min",
    "autoscale-requests",
    "bind-mounts",
    "failover",
    "failover-max-age",
    "follow-tag",
    "schedule",
    "schedule-missed",
    "schedule-overlap",
    "schedule-zone",
    // Its values are checked with the task's other privileges.
    "security-opt",
    "session-affinity",
    "shm-size",
    "standby",
    "standby-interval",
    "stopped-replicas",
    "volumes",
];
/// The settings of routes that name no object.
const ALLOWED_ROUTE_SETTINGS: [&str; 16] = [
    route::ACCESS_LOG,
    route::ALLOW,
    route::CHALLENGE,
    route::COMPRESS,
    route::FORWARD_AUTH_HEADERS,
    route::HSTS,
    route::MAINTENANCE,
    route::MAX_BODY,
    route::PLAIN,
    route::REDIRECT,
    route::REQUEST_HEADERS,
    route::RESPONSE_HEADERS,
    route::STICKY_COOKIE,
    route::STRIP_PREFIX,
    route::TASK_PROTOCOL,
    route::TIMEOUT,
];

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
    for key in labels.keys().filter(|key| !is_kept(key)) {
        let (Some(name), Some(value)) = (key.strip_prefix("skep."), non_empty_label(labels, key)) else { continue };
        match split_setting_key(key) {
            Some(_) if value == route::OFF && !key.contains(route::SECRET) => {}
            Some((setting, _)) => check_route_setting(store, grant, labels, setting, value)?,
            None if key == ROUTES_LABEL => check_hosts(grant, labels, earlier)?,
            None if ALLOWED.contains(&name) => {}
            None if !is_known_label(key) => return Err(unknown_label_warning(key)),
            None => return Err(format!("only an administrator may set or change the label {key}")),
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

fn check_route_setting(
    store: &Store,
    grant: &Grant,
    labels: &Labels,
    setting: &str,
    value: &str,
) -> Result<(), String> {
    let is_own = match setting {
        route::SECRET | route::BASIC_AUTH => {
            find_referenced_secret(store, labels, value).is_none_or(|secret| grant.sees(&secret.meta.owner))
        }
        route::ERROR_PAGE => find_referenced_config(store, labels, value).is_none_or(|it| grant.sees(&it.meta.owner)),
        // The service may be created or removed later, so no name that the label can stand for may be another's.
        route::FORWARD_AUTH => parse_auth_endpoint(value).is_none_or(|endpoint| {
            full_names(labels, endpoint.service).all(|name| match store.service_by_name(&name) {
                Some(service) => grant.sees(&service.meta.owner),
                None => stack_of_name(store, &name).is_none_or(|stack| grant.sees(stack)),
            })
        }),
        _ if ALLOWED_ROUTE_SETTINGS.contains(&setting) => true,
        _ => return Err(format!("only an administrator may set or change the label skep.https-{setting}")),
    };
    if is_own { Ok(()) } else { Err(format!("the label skep.https-{setting} names {value}, which is not the stack's")) }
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
