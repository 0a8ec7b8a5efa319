//! Describes the state of each host's certificate, for `skep certificate ls` and `skep service why`.

use crate::details::CertificateDetails;
use crate::hosts::{Host, HostSource, certificate_secret, list_hosts};
use crate::records::{read_limits, read_record};
use crate::renewal_time::renewal_time;
use crate::{DIRECTORY_LABEL, format_time, validation};
use skep_manager::ControlApi;
use skep_model::Timestamp;
use skep_model::certificate_orders::pacing::{AccountLimits, Priority};
use skep_model::certificate_orders::schedule::{Hold, OrderRecord};
use skep_model::https_routing::SECRETS_PREFIX;
use skep_model::secret::SecretSpec;
use std::collections::BTreeMap;

#[derive(Debug, Clone)]
pub struct CertificateStatus {
    pub host: String,
    pub services: Vec<String>,
    /// Such as `http-01` or `secret NAME`.
    pub source: String,
    pub certificate: Option<CertificateDetails>,
    pub state: CertificateState,
    pub problem: Option<String>,
    pub next_attempt: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateState {
    Valid,
    /// The certificate is valid, and an order for the next one is in progress.
    Renewing,
    /// The first order is in progress or waits for its turn.
    Pending,
    /// There is no certificate, because the order failed or cannot succeed.
    Failed,
    Expired,
    /// A user's certificate does not fit its key or its host.
    Invalid,
    /// No route needs the certificate, and it will be removed.
    Unused,
}

impl CertificateState {
    pub fn name(self) -> &'static str {
        match self {
            Self::Valid => "valid",
            Self::Renewing => "renewing",
            Self::Pending => "pending",
            Self::Failed => "failed",
            Self::Expired => "expired",
            Self::Invalid => "invalid",
            Self::Unused => "unused",
        }
    }
}

/// Lists the hosts that have or need a certificate, by name.
pub fn list_certificates(control: &ControlApi, now: Timestamp) -> Vec<CertificateStatus> {
    let hosts = list_hosts(&control.services());
    let limits = read_limits(control);
    let mut all: Vec<_> = hosts.keys().filter_map(|name| host_status(control, &hosts, name, &limits, now)).collect();
    for secret in control.secrets() {
        let Some(host) = host_of_acme_certificate(&secret.spec) else { continue };
        let is_used = hosts.get(&host).is_some_and(|routed| matches!(routed.source, HostSource::Acme(_)));
        if !is_used && all.iter().all(|listed| listed.host != host) {
            let secret = control.unredacted_secret(&secret.spec.name, None);
            all.push(CertificateStatus {
                host,
                services: Vec::new(),
                source: String::new(),
                certificate: secret.and_then(|secret| CertificateDetails::from_chain(&secret.spec.data).ok()),
                state: CertificateState::Unused,
                problem: None,
                next_attempt: None,
            });
        }
    }
    all.sort_by(|a, b| a.host.cmp(&b.host));
    all
}

/// Returns the host of the certificate in `secret`, if the managers ordered it.
pub fn host_of_acme_certificate(secret: &SecretSpec) -> Option<String> {
    let host = secret.name.strip_prefix(SECRETS_PREFIX)?.strip_prefix('.')?;
    secret.labels.contains_key(DIRECTORY_LABEL).then(|| host.replace('_', "*"))
}

fn host_status(
    control: &ControlApi,
    hosts: &BTreeMap<String, Host>,
    name: &str,
    limits: &AccountLimits,
    now: Timestamp,
) -> Option<CertificateStatus> {
    let host = hosts.get(name)?;
    let secret = certificate_secret(control, hosts, name);
    let certificate = secret.as_ref().and_then(|secret| CertificateDetails::from_chain(&secret.spec.data).ok());
    let is_expired = certificate.as_ref().is_some_and(|certificate| certificate.not_after <= now);
    let (source, state, problem, next_attempt) = match &host.source {
        HostSource::None => return None,
        HostSource::Wildcard(wildcard) => {
            let served = host_status(control, hosts, wildcard, limits, now)?;
            (wildcard.clone(), served.state, served.problem, served.next_attempt)
        }
        HostSource::Secret(label) => {
            let problem = match &secret {
                Some(secret) => {
                    validation::find_problem(&secret.spec, &[name.to_owned()].into(), now).map(|found| found.message)
                }
                None => Some(format!("secret not found: {label}")),
            };
            let state = match problem {
                _ if is_expired => CertificateState::Expired,
                Some(_) => CertificateState::Invalid,
                None => CertificateState::Valid,
            };
            (format!("secret {}", secret.as_ref().map_or(label, |secret| &secret.spec.name)), state, problem, None)
        }
        HostSource::Acme(challenge) => {
            let record = read_record(control, name);
            let state = match (&certificate, &record.hold) {
                _ if is_expired => CertificateState::Expired,
                (Some(_), _) if record.is_ordering => CertificateState::Renewing,
                (Some(_), _) => CertificateState::Valid,
                (None, Some(Hold::Blocked(_))) => CertificateState::Failed,
                (None, _) if record.is_ordering || record.error.is_empty() => CertificateState::Pending,
                (None, _) => CertificateState::Failed,
            };
            let next = next_attempt(&record, limits, certificate.as_ref(), now);
            (challenge.name().to_owned(), state, order_problem(&record, limits, now), next)
        }
    };
    let services = host.services.iter().map(|service| service.spec.name.clone()).collect();
    Some(CertificateStatus { host: name.to_owned(), services, source, certificate, state, problem, next_attempt })
}

/// Says why a host's last order failed, or why its next one is held back.
pub fn order_problem(record: &OrderRecord, limits: &AccountLimits, now: Timestamp) -> Option<String> {
    match &record.hold {
        Some(Hold::Blocked(reason)) => Some(reason.clone()),
        _ if !record.error.is_empty() => Some(record.error.clone()),
        Some(Hold::Paced(_)) if limits.retry_after > now => {
            Some(format!("the CA asked to wait until {}: {}", format_time(limits.retry_after), limits.retry_reason))
        }
        Some(Hold::Paced(_)) => Some(format!(
            "the order waits for its turn, to stay within {} orders in 3 hours: see skep certificate ls",
            limits.order_limit
        )),
        None => None,
    }
}

/// Returns the earliest time of the next order, unless one is in progress or none can succeed.
fn next_attempt(
    record: &OrderRecord,
    limits: &AccountLimits,
    certificate: Option<&CertificateDetails>,
    now: Timestamp,
) -> Option<Timestamp> {
    let priority = match record.hold {
        _ if record.is_ordering => return None,
        Some(Hold::Blocked(_)) => return None,
        Some(Hold::Paced(priority)) => priority,
        None => Priority::Normal,
    };
    let due = certificate.map_or(now, |certificate| renewal_time(record, certificate).max(now));
    Some(due.max(record.backoff_until).max(record.embargo(limits).0).max(limits.next_turn(priority)))
}
