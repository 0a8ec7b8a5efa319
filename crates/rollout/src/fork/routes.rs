//! Moves a service's HTTPS routes below the domain of forks, behind the fork's password.

use skep_api_types::fork::{CLOSED_DOMAIN, Fork};
use skep_api_types::service::ServiceSpec;
use skep_model::fork::password_secret_name;
use skep_model::https_routing::HttpsRoute;
use skep_model::route_labels::{find_setting, parse_place};
use skep_settings::stack_names::to_swarm_name;
use skep_settings::{self as settings, HTTPS, HTTPS_BASIC_AUTH, REQUEST_WATCH};
use std::collections::BTreeMap;

type Labels = BTreeMap<String, String>;

/// The other settings name the source's secrets, services or addresses, or would let requests past the password.
const KEPT_SETTINGS: [&str; 11] = [
    settings::HTTPS_ACCESS_LOG,
    settings::HTTPS_ALLOW,
    settings::HTTPS_CHALLENGE,
    settings::HTTPS_COMPRESS,
    settings::HTTPS_MAX_BODY,
    settings::HTTPS_PLAIN,
    settings::HTTPS_REQUEST_HEADERS,
    settings::HTTPS_STICKY_COOKIE,
    settings::HTTPS_STRIP_PREFIX,
    settings::HTTPS_TASK_PROTOCOL,
    settings::HTTPS_TIMEOUT,
];

/// Returns the shortest host name, which becomes the fork's plain one.
pub(super) fn main_host<'a>(specs: impl Iterator<Item = &'a ServiceSpec>) -> String {
    let routes = specs.flat_map(|spec| served_routes(&spec.labels));
    let main = routes.min_by_key(|route| (route.is_wildcard(), route.host.len(), route.host.clone()));
    main.map(|route| route.host).unwrap_or_default()
}

/// Leaves out redirects, which would lead to production.
fn served_routes(labels: &Labels) -> Vec<HttpsRoute> {
    // The compose file's reader and the managers have refused a malformed route.
    let mut routes = HttpsRoute::from_labels(labels).unwrap_or_default();
    routes.retain(|route| find_setting(labels, route, "redirect").is_none_or(|label| label.is_off()));
    routes
}

/// Returns the labels of the routes in `fork`, for a service that has `labels` in production.
pub(super) fn route_labels(fork: &Fork, main_host: &str, labels: &Labels) -> Labels {
    let routes = served_routes(labels);
    if routes.is_empty() {
        return Labels::new();
    }
    let domain = if fork.domain.is_empty() { CLOSED_DOMAIN } else { &fork.domain };
    let host = |host: &str| match host {
        "" => String::new(),
        _ if host == main_host => format!("{}.{domain}", fork.name),
        _ => format!("{}.{domain}", to_swarm_name(&format!("{}--{}", fork.name, host.replace('*', "any")))),
    };
    let texts: Vec<String> = routes.iter().map(|it| format!("{}{}:{}", host(&it.host), it.path, it.port)).collect();
    let mut own = Labels::from([
        (HTTPS.into(), texts.join(",")),
        (HTTPS_BASIC_AUTH.into(), password_secret_name(&fork.name)),
        (REQUEST_WATCH.into(), "off".into()),
    ]);
    if fork.domain.is_empty() {
        // No certificate is ordered for these.
        own.insert(settings::HTTPS_PLAIN.into(), "only".into());
        return own;
    }
    for (key, value) in labels.iter().filter(|(key, _)| KEPT_SETTINGS.contains(&settings::without_place(key))) {
        let Some((setting, place)) = key.split_once('@') else {
            own.insert(key.clone(), value.clone());
            continue;
        };
        if let Ok(place) = parse_place(place)
            && (place.host.is_empty() || routes.iter().any(|route| route.host == place.host))
        {
            let path = if place.host.is_empty() && place.path.is_empty() { "/" } else { &place.path };
            own.insert(format!("{setting}@{}{path}", host(&place.host)), value.clone());
        }
    }
    own
}

pub(super) fn remove_routes(labels: &mut Labels) {
    labels.retain(|key, _| !key.starts_with(HTTPS) && key != REQUEST_WATCH);
}
