//! Checks users' own certificates and DNS providers when they are given.
//!
//! A certificate for another name, or an expired one, can still serve behind a CDN that does not verify it. Such a
//! certificate is refused only where that cannot stop a working service from being updated or deployed again.

use crate::details::CertificateDetails;
use crate::dns_provider::{DnsProvider, ProviderApi};
use crate::format_time;
use skep_manager::ControlApi;
use skep_model::address_records::requested_records;
use skep_model::https_routing::DEFAULT_SECRET_LABEL;
use skep_model::https_routing::HttpsRoute;
use skep_model::route_labels::{AcmeChallenge, CertificateSource};
use skep_model::secret::SecretSpec;
use skep_model::service::ServiceSpec;
use skep_model::{Error, Result, Timestamp};
use skep_settings::STACK_LABEL;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How far the clock of a certificate's issuer may be ahead.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(300);
/// The most names that a message lists.
const NAMES_SHOWN_MAX: usize = 5;

/// What is wrong with a user's certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateProblem {
    pub severity: Severity,
    /// Names the secret, the reason and the next step.
    pub message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Severity {
    /// It is valid for some of its hosts.
    SomeHosts,
    /// Clients that verify it reject it for every host.
    AllHosts,
    /// No TLS server can use it.
    Unusable,
}

/// Checks the certificates and DNS providers of a service that is created, or updated from `before`. Returns warnings.
///
/// # Errors
/// A DNS provider is malformed, or a certificate that is new to the service is wrong.
pub async fn check_service(
    control: &ControlApi,
    spec: &ServiceSpec,
    before: Option<&ServiceSpec>,
) -> Result<Vec<String>> {
    let find = |spec: &ServiceSpec, name: &str| Some(control.unredacted_secret_of_spec(spec, name)?.spec);
    let certificates = own_certificates(spec);
    let providers = dns_providers(spec);
    if !certificates.is_empty() || !providers.is_empty() {
        // The secrets may just have been written through another manager.
        control.catch_up_for_read().await;
    }
    // The write of the service reports a missing secret.
    for secret in providers.iter().filter_map(|name| find(spec, name)) {
        DnsProvider::from_secret(&secret)?;
    }
    for request in requested_records(&spec.labels) {
        let secret = request.provider.as_ref().and_then(|name| find(spec, name));
        let api = secret.map(|secret| DnsProvider::from_secret(&secret)).transpose()?.map(|provider| provider.api);
        if request.provider.is_none() || matches!(api, Some(ProviderApi::Hook(_))) {
            return Err(crate::address_records::no_provider_error().context(&request.host));
        }
    }
    let mut warnings = Vec::new();
    for (name, hosts) in &certificates {
        let Some(secret) = find(spec, name) else { continue };
        if CertificateDetails::from_chain(&secret.data).is_ok_and(|details| details.lacks_dns_names) {
            warnings.push(format!(
                "the certificate in secret {} has no subject alternative name, so browsers reject it",
                secret.name
            ));
        }
        let Some(problem) = find_problem(&secret, hosts, skep_os::now()) else { continue };
        let is_in_use = before.is_some_and(|before| {
            own_certificates(before).keys().filter_map(|name| find(before, name)).any(|old| old.data == secret.data)
        });
        let is_new_stack_service = before.is_none() && spec.labels.contains_key(STACK_LABEL);
        let is_refused = match problem.severity {
            Severity::SomeHosts => false,
            Severity::AllHosts => !is_in_use && !is_new_stack_service,
            Severity::Unusable => !is_in_use,
        };
        if is_refused {
            return Err(Error::invalid(problem.message));
        }
        warnings.push(problem.message);
    }
    Ok(warnings)
}

/// Checks the content that is to replace that of the secret `name`, if a proxy uses that secret.
///
/// # Errors
/// The content is no DNS provider, or a certificate that is worse than the present one.
pub async fn check_secret_update(control: &ControlApi, name: &str, new: &SecretSpec) -> Result<()> {
    control.catch_up_for_read().await;
    // The update itself reports a missing secret.
    let Some(target) = control.secret(name).ok().filter(|_| !new.data.is_empty()) else { return Ok(()) };
    if default_certificate_name(&control.redacted_cluster()?.spec.labels) == Some(&target.spec.name) {
        require_usable_default(new)?;
    }
    for service in control.services() {
        let find_target = |name: &str| {
            let found = control.unredacted_secret(name, Some(&service));
            found.filter(|old| old.id == target.id && old.spec.data != new.data)
        };
        let refusal = |error: Error| error.context(format!("service {} uses this secret", service.spec.name));
        if dns_providers(&service.spec).into_iter().any(|name| find_target(name).is_some()) {
            DnsProvider::from_secret(new).map_err(refusal)?;
        }
        for (name, hosts) in own_certificates(&service.spec) {
            if let Some(old) = find_target(name) {
                check_replacement(&old.spec, new, hosts, skep_os::now()).map_err(refusal)?;
            }
        }
    }
    Ok(())
}

/// Checks the default certificate that the swarm's new `labels` name, unless it is the present one.
///
/// # Errors
/// The certificate does not match its key, or is not valid now.
pub async fn check_default_certificate(control: &ControlApi, labels: &BTreeMap<String, String>) -> Result<()> {
    let present = control.redacted_cluster()?;
    let name =
        default_certificate_name(labels).filter(|name| Some(*name) != default_certificate_name(&present.spec.labels));
    let Some(name) = name else { return Ok(()) };
    control.catch_up_for_read().await;
    // The update itself reports a missing secret.
    control.unredacted_secret(name, None).map_or(Ok(()), |secret| require_usable_default(&secret.spec))
}

fn default_certificate_name(labels: &BTreeMap<String, String>) -> Option<&str> {
    labels.get(DEFAULT_SECRET_LABEL).map(|name| name.trim())
}

fn require_usable_default(secret: &SecretSpec) -> Result<()> {
    find_problem(secret, &BTreeSet::new(), skep_os::now())
        .map_or(Ok(()), |problem| Err(Error::invalid(problem.message)))
}

/// A replacement has to cover only those `hosts` that the present certificate covers.
fn check_replacement(old: &SecretSpec, new: &SecretSpec, mut hosts: BTreeSet<String>, now: Timestamp) -> Result<()> {
    if let Ok(old) = CertificateDetails::from_chain(&old.data) {
        hosts.retain(|host| old.covers(host));
    }
    find_problem(new, &hosts, now).map_or(Ok(()), |problem| Err(Error::invalid(problem.message)))
}

/// Returns the hosts for which a service has its own certificates, by the name of the secret in the label.
pub fn own_certificates(spec: &ServiceSpec) -> BTreeMap<&str, BTreeSet<String>> {
    let mut certificates = BTreeMap::<_, BTreeSet<_>>::new();
    for route in routes(spec) {
        if let CertificateSource::Secret(name) = CertificateSource::of_route(&spec.labels, &route) {
            certificates.entry(name).or_default().insert(route.host);
        }
    }
    certificates
}

fn dns_providers(spec: &ServiceSpec) -> BTreeSet<&str> {
    let provider = |route| match CertificateSource::of_route(&spec.labels, &route) {
        CertificateSource::Acme(AcmeChallenge::Dns(name)) => Some(name),
        _ => None,
    };
    routes(spec).into_iter().filter_map(provider).collect()
}

fn routes(spec: &ServiceSpec) -> Vec<HttpsRoute> {
    // The write of the service reports a malformed route.
    HttpsRoute::from_labels(&spec.labels).unwrap_or_default()
}

/// Checks the key, the validity period and the names of the certificate in `secret`.
pub fn find_problem(secret: &SecretSpec, hosts: &BTreeSet<String>, now: Timestamp) -> Option<CertificateProblem> {
    let problem = |severity, text: String| {
        Some(CertificateProblem { severity, message: format!("the certificate in secret {} {text}", secret.name) })
    };
    let details = match CertificateDetails::from_chain_and_key(&secret.data) {
        Ok(details) => details,
        Err(error) => {
            let advice = "give the chain, starting with the host's certificate, and its key";
            return problem(Severity::Unusable, format!("cannot be used: {}; {advice}", error.message));
        }
    };
    if details.not_after <= now {
        return problem(Severity::AllHosts, format!("expired at {}: renew it", format_time(details.not_after)));
    }
    if details.not_before > now.saturating_add(CLOCK_SKEW_MAX) {
        let start = format_time(details.not_before);
        return problem(Severity::AllHosts, format!("is not valid before {start}: wait, or check the clock"));
    }
    let missing: Vec<String> = hosts.iter().filter(|host| !details.covers(host)).cloned().collect();
    if missing.is_empty() {
        return None;
    }
    let severity = if missing.len() == hosts.len() { Severity::AllHosts } else { Severity::SomeHosts };
    let names = list_names(&details.names);
    problem(severity, format!("is for {names}, not for {}: give one that covers each host", list_names(&missing)))
}

fn list_names(names: &[String]) -> String {
    match names.len() {
        0 => "no name".to_owned(),
        1..=NAMES_SHOWN_MAX => names.join(", "),
        count => format!("{} and {} more", names[..NAMES_SHOWN_MAX].join(", "), count - NAMES_SHOWN_MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IN_2027: Timestamp = Timestamp(1_800_000_000_000_000_000);

    fn certificate(names: &[&str], years: std::ops::Range<i32>) -> SecretSpec {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::new(Vec::from_iter(hosts(names))).unwrap();
        params.not_before = rcgen::date_time_ymd(years.start, 1, 1);
        params.not_after = rcgen::date_time_ymd(years.end, 1, 1);
        let pem = params.self_signed(&key).unwrap().pem() + &key.serialize_pem();
        SecretSpec { name: "own".into(), data: pem.into(), ..SecretSpec::default() }
    }

    fn hosts(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn names_and_validity_decide_the_severity() {
        let severity = |names: &[&str], years| {
            find_problem(&certificate(names, years), &hosts(&["a.test", "b.test"]), IN_2027).map(|one| one.severity)
        };
        assert_eq!(severity(&["a.test", "b.test"], 2020..2030), None);
        assert_eq!(severity(&["a.test"], 2020..2030), Some(Severity::SomeHosts));
        assert_eq!(severity(&["c.test"], 2020..2030), Some(Severity::AllHosts));
        assert_eq!(severity(&["a.test", "b.test"], 2020..2021), Some(Severity::AllHosts));
        assert_eq!(severity(&["a.test", "b.test"], 2029..2030), Some(Severity::AllHosts));
    }

    #[test]
    fn a_replacement_may_lose_no_host() {
        let is_accepted = |old: &[&str], new: &[&str]| {
            let [old, new] = [old, new].map(|names| certificate(names, 2020..2030));
            check_replacement(&old, &new, hosts(&["a.test", "b.test"]), IN_2027).is_ok()
        };
        assert!(is_accepted(&["a.test"], &["a.test"]) && is_accepted(&["c.test"], &["c.test"]));
        assert!(!is_accepted(&["a.test", "b.test"], &["a.test"]));
    }
}
