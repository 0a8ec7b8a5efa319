//! Applies the flags for skep-specific service settings, which are stored as `skep.*` labels.

use crate::flags::service_skep_labels::SkepLabelFlags;
use anyhow::Result;
use skep_api_types::service::ServiceSpec;
use skep_model::https_routing::{HttpsRoute, ROUTES_LABEL};
use std::collections::BTreeMap;

/// The suffix that marks a `--publish` value as an HTTPS route.
const HTTPS: &str = "/https";

pub(super) fn is_https_route(published: &str) -> bool {
    published.ends_with(HTTPS)
}

pub(super) fn apply_skep_label_flags(spec: &mut ServiceSpec, flags: &SkepLabelFlags) {
    for (label, value) in &flags.labels {
        set_label(&mut spec.labels, label, value.clone());
    }
}

/// Sets a label in the spec of a service or swarm. An empty value removes it.
pub(crate) fn set_label(labels: &mut BTreeMap<String, String>, label: &str, value: String) {
    if value.is_empty() {
        labels.remove(label);
    } else {
        labels.insert(label.to_owned(), value);
    }
}

/// Edits the HTTPS routes in a service spec. `add` and `remove` hold `--publish` values, of which only those ending in
/// `/https` are used. Two routes are the same if their host and path match.
pub(super) fn update_https_routes(spec: &mut ServiceSpec, add: &[String], remove: &[String]) -> Result<()> {
    let routes = |given: &[String]| {
        given.iter().filter_map(|text| text.strip_suffix(HTTPS)).map(HttpsRoute::parse).collect::<Result<Vec<_>, _>>()
    };
    let added = routes(add)?;
    let removed = routes(remove)?;
    if added.is_empty() && removed.is_empty() {
        return Ok(());
    }
    let label = spec.labels.get(ROUTES_LABEL).cloned().unwrap_or_default();
    let mut all = HttpsRoute::from_labels(&[(ROUTES_LABEL.to_owned(), label)].into())?;
    all.retain(|route| {
        !added.iter().chain(&removed).any(|other| (&other.host, &other.path) == (&route.host, &route.path))
    });
    let texts: Vec<String> =
        all.iter().chain(&added).map(|HttpsRoute { host, path, port }| format!("{host}{path}:{port}")).collect();
    set_label(&mut spec.labels, ROUTES_LABEL, texts.join(","));
    Ok(())
}

/// Formats a service's HTTPS routes for the ports column of `service ls`.
pub(super) fn format_https_routes(spec: &ServiceSpec) -> Vec<String> {
    let label = spec.labels.get(ROUTES_LABEL).cloned().unwrap_or_default();
    let routes = HttpsRoute::from_labels(&[(ROUTES_LABEL.to_owned(), label)].into());
    routes
        .unwrap_or_default()
        .iter()
        .map(|HttpsRoute { host, path, port }| format!("{host}{path}->{port}{HTTPS}"))
        .collect()
}
