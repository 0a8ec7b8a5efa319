//! Decides where the certificate of each host comes from. Routes of several services can share a host.

use skep_manager::{ControlApi, service_https_routes};
use skep_model::https_routing::{HttpsRoute, certificate_secret_name, covering_wildcard};
use skep_model::route_labels::{AcmeChallenge, CHALLENGE, CertificateSource, DNS, find_setting};
use skep_model::secret::Secret;
use skep_model::service::Service;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A host that has at least one route.
#[derive(Debug, Clone)]
pub struct Host {
    pub source: HostSource,
    /// The service whose route decided `source`. Names of secrets are relative to its stack.
    pub owner: Arc<Service>,
    pub services: Vec<Arc<Service>>,
}

/// Where a host's certificate comes from. If its routes differ, the greatest source wins.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum HostSource {
    None,
    /// The certificate of this wildcard host is served.
    Wildcard(String),
    Acme(Challenge),
    /// The user's own secret, by the name in the label.
    Secret(String),
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Challenge {
    Http,
    TlsAlpn,
    /// Holds the name, as in the label, of the secret that describes the DNS provider.
    Dns(String),
}

impl Challenge {
    /// The challenge's type in ACME.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Http => "http-01",
            Self::TlsAlpn => "tls-alpn-01",
            Self::Dns(_) => "dns-01",
        }
    }
}

/// Lists the hosts of all routes of `services`, by name.
pub fn list_hosts(services: &[Arc<Service>]) -> BTreeMap<String, Host> {
    let mut routes = Vec::new();
    for service in services {
        for route in service_https_routes(service) {
            routes.push((service, route));
        }
    }
    let mut wildcards = Vec::new();
    for (service, route) in &routes {
        if route.is_wildcard() && CertificateSource::of_route(&service.spec.labels, route) != CertificateSource::None {
            wildcards.push(route.host.as_str());
        }
    }
    let mut hosts = BTreeMap::new();
    for (service, route) in &routes {
        let source = source_of_route(service, route, &wildcards);
        let new = || Host { source: HostSource::None, owner: Arc::clone(service), services: Vec::new() };
        let host = hosts.entry(route.host.clone()).or_insert_with(new);
        if source > host.source {
            host.source = source;
            host.owner = Arc::clone(service);
        }
        if !host.services.iter().any(|known| known.id == service.id) {
            host.services.push(Arc::clone(service));
        }
    }
    hosts
}

fn source_of_route(service: &Service, route: &HttpsRoute, wildcards: &[&str]) -> HostSource {
    let labels = &service.spec.labels;
    let challenge = match CertificateSource::of_route(labels, route) {
        CertificateSource::None => return HostSource::None,
        CertificateSource::Secret(name) => return HostSource::Secret(name.to_owned()),
        CertificateSource::Acme(AcmeChallenge::Http) => Challenge::Http,
        CertificateSource::Acme(AcmeChallenge::TlsAlpn) => Challenge::TlsAlpn,
        CertificateSource::Acme(AcmeChallenge::Dns(provider)) => Challenge::Dns(provider.to_owned()),
    };
    // A DNS provider for the whole service is there for its wildcard, and asks for no further certificate.
    let names_challenge = find_setting(labels, route, CHALLENGE).is_some()
        || find_setting(labels, route, DNS).is_some_and(|label| label.place.is_some());
    match covering_wildcard(&route.host) {
        Some(wildcard) if !route.is_wildcard() && !names_challenge && wildcards.contains(&wildcard.as_str()) => {
            HostSource::Wildcard(wildcard)
        }
        _ => HostSource::Acme(challenge),
    }
}

/// Returns the secret with the certificate and key of the host `name`. Its content must never reach a client.
pub fn certificate_secret(control: &ControlApi, hosts: &BTreeMap<String, Host>, name: &str) -> Option<Secret> {
    let host = hosts.get(name)?;
    match &host.source {
        HostSource::None => None,
        HostSource::Wildcard(wildcard) => certificate_secret(control, hosts, wildcard),
        HostSource::Acme(_) => control.unredacted_secret(&certificate_secret_name(name), None),
        HostSource::Secret(secret) => control.unredacted_secret(secret, Some(&host.owner)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::feature_level::FeatureLevel;

    fn sources(services: &[&[(&str, &str)]]) -> Vec<HostSource> {
        let service = |labels: &&[(&str, &str)]| {
            let mut service = Service { level: FeatureLevel::OWN, ..Service::default() };
            service.spec.labels = labels.iter().map(|(key, value)| (format!("skep.{key}"), (*value).into())).collect();
            Arc::new(service)
        };
        let services: Vec<_> = services.iter().map(service).collect();
        list_hosts(&services).into_values().map(|host| host.source).collect()
    }

    #[test]
    fn an_own_secret_on_any_route_prevents_the_order() {
        let own = [("https", "a.test/api:80"), ("https-secret", "own")];
        let other = [("https", "a.test:80")];
        assert_eq!(sources(&[&own, &other]), [HostSource::Secret("own".into())]);
        assert_eq!(sources(&[&other, &own]), [HostSource::Secret("own".into())]);
    }

    #[test]
    fn a_wildcard_serves_the_hosts_that_name_no_challenge() {
        let wildcard = [("https", "*.a.test:80,x.a.test:80"), ("https-dns", "dns")];
        let others = [("https", "y.a.test:80,z.z.a.test:80"), ("https-challenge@y.a.test", "tls-alpn")];
        let expected = [
            HostSource::Acme(Challenge::Dns("dns".into())),
            HostSource::Wildcard("*.a.test".into()),
            HostSource::Acme(Challenge::TlsAlpn),
            HostSource::Acme(Challenge::Http),
        ];
        assert_eq!(sources(&[&wildcard, &others]), expected);
        let without = [("https", "*.a.test:80,x.a.test:80"), ("https-challenge@*.a.test", "none")];
        assert_eq!(sources(&[&without]), [HostSource::None, HostSource::Acme(Challenge::Http)]);
    }
}
