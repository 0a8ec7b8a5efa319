//! The settings that all proxies of a swarm share. They are labels of the swarm, set by `swarm update`.

use crate::labels::lookup::non_empty_label;
use crate::labels::routes::parse_address_ranges;
use crate::placement_constraint::{node_satisfies_placement, parse_constraints};
use crate::store::Store;
use ipnet::IpNet;
use skep_model::fork::FORK_DOMAIN_LABEL;
use skep_model::https_routing::{DEFAULT_SECRET_LABEL, FRONTS_LABEL, HttpsRoute, INGRESS_LABEL};
use skep_model::node::Node;
use skep_model::secret::Secret;
use skep_model::service::Placement;
use std::collections::BTreeMap;

type Labels = BTreeMap<String, String>;

/// Returns the first of the proxy settings that `labels` has.
pub(crate) fn first_proxy_setting(labels: &Labels) -> Option<&'static str> {
    [FRONTS_LABEL, DEFAULT_SECRET_LABEL, INGRESS_LABEL].into_iter().find(|key| non_empty_label(labels, key).is_some())
}

/// Validates those settings in the swarm's new `labels` that differ from the present ones.
///
/// # Errors
/// A setting is malformed, or would take all routes down.
pub(crate) fn validate_proxy_settings(store: &Store, labels: &Labels) -> Result<(), String> {
    let changed = |key| non_empty_label(labels, key).filter(|value| setting(store, key) != Some(value));
    if let Some(fronts) = changed(FRONTS_LABEL) {
        parse_address_ranges(fronts).map_err(|reason| format!("https-fronts: {reason}"))?;
    }
    if let Some(domain) = changed(FORK_DOMAIN_LABEL) {
        let host = format!("fork.{domain}");
        if !HttpsRoute::parse_place(&host).is_ok_and(|route| route.host == host) {
            return Err(format!("fork-domain: {domain:?} is not a name in lower case, such as preview.example.com"));
        }
    }
    if let Some(name) = changed(DEFAULT_SECRET_LABEL) {
        let secret = store.secret_by_name(name).ok_or_else(|| format!("secret not found: {name}"))?;
        require_certificate_and_key(name, &secret.spec.data)?;
    }
    if let Some(constraint) = changed(INGRESS_LABEL) {
        parse_constraints(&[constraint.to_owned()]).map_err(|reason| {
            format!("https-ingress: {reason}: give a constraint such as node.labels.ingress==true")
        })?;
        if !store.nodes().any(|node| satisfies(constraint, node)) {
            return Err(format!(
                "https-ingress: no node satisfies {constraint}, so no route would be served: label the nodes first"
            ));
        }
    }
    Ok(())
}

/// Checks the outline of a secret that should hold a certificate.
pub(crate) fn require_certificate_and_key(secret_name: &str, data: &[u8]) -> Result<(), String> {
    let pem = String::from_utf8_lossy(data);
    if pem.contains("BEGIN CERTIFICATE") && pem.contains("PRIVATE KEY") {
        return Ok(());
    }
    Err(format!("secret {secret_name} must hold the certificate chain and its key, both in PEM form"))
}

fn setting<'a>(store: &'a Store, key: &str) -> Option<&'a str> {
    non_empty_label(&store.cluster()?.spec.labels, key)
}

pub fn fork_domain(store: &Store) -> Option<&str> {
    setting(store, FORK_DOMAIN_LABEL)
}

pub(crate) fn trusted_fronts(store: &Store) -> Vec<IpNet> {
    // An older manager may have stored the label without validating it.
    setting(store, FRONTS_LABEL).and_then(|fronts| parse_address_ranges(fronts).ok()).unwrap_or_default()
}

pub(crate) fn default_certificate(store: &Store) -> Option<&Secret> {
    store.secret_by_name(setting(store, DEFAULT_SECRET_LABEL)?).map(|secret| &**secret)
}

/// Whether the node's proxy serves clients, and therefore has the certificates.
pub fn is_ingress_node(store: &Store, node: &Node) -> bool {
    setting(store, INGRESS_LABEL).is_none_or(|constraint| satisfies(constraint, node))
}

fn satisfies(constraint: &str, node: &Node) -> bool {
    node_satisfies_placement(&Placement { constraints: vec![constraint.to_owned()], ..Placement::default() }, node)
}
