//! Records the problems of certificates on their services, where `skep service why` shows them.

use crate::details::CertificateDetails;
use crate::format_time;
use crate::hosts::{HostSource, list_hosts};
use crate::orders::context::OrderContext;
use crate::records::{read_limits, read_record};
use crate::status::order_problem;
use crate::validation::{find_problem, own_certificates};
use skep_jobs::{TROUBLE_LENGTH_MAX, supported_services};
use skep_manager::ControlApi;
use skep_model::id::ServiceId;
use skep_model::service::Service;
use skep_os::now;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const USER_CERTIFICATE_TOPIC: &str = "own certificate";
/// The host follows.
const ORDER_TOPIC_PREFIX: &str = "certificate of ";
/// A user's certificate is reported once it expires within this time.
const EXPIRY_WARNING: Duration = Duration::from_secs(14 * 24 * 3600);
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Certificates also expire while the store does not change.
const INTERVAL_MAX: Duration = Duration::from_secs(30);

type Troubles = BTreeMap<String, String>;

/// Whether [`report_certificate_problems`] sets and clears this key of a service's troubles.
pub fn is_certificate_topic(topic: &str) -> bool {
    topic == USER_CERTIFICATE_TOPIC || topic.starts_with(ORDER_TOPIC_PREFIX)
}

pub async fn report_certificate_problems(context: &OrderContext) {
    let control = &context.control;
    let mut version = control.watch_store_version();
    loop {
        version.mark_unchanged();
        let services = supported_services(control);
        let limits = read_limits(control);
        let mut troubles = BTreeMap::<ServiceId, Troubles>::new();
        for (name, host) in list_hosts(&services) {
            if matches!(host.source, HostSource::Acme(_))
                && let Some(problem) = order_problem(&read_record(control, &name), &limits, now())
            {
                for service in &host.services {
                    let topic = format!("{ORDER_TOPIC_PREFIX}{name}");
                    troubles.entry(service.id.clone()).or_default().insert(topic, problem.clone());
                }
            }
        }
        for service in &services {
            let mut found = troubles.remove(&service.id).unwrap_or_default();
            found.extend(user_certificate_problems(control, service).map(|text| (USER_CERTIFICATE_TOPIC.into(), text)));
            store_troubles(control, service, &found).await;
        }
        sleep(INTERVAL_MIN).await;
        if timeout(INTERVAL_MAX, version.changed()).await.is_err() {
            tracing::debug!("checking the certificates of an unchanged store");
        }
    }
}

fn user_certificate_problems(control: &ControlApi, service: &Service) -> Option<String> {
    let check = |(name, hosts): (&str, BTreeSet<String>)| {
        let Some(secret) = control.unredacted_secret(name, Some(service)) else {
            return Some(format!("secret not found: {name}"));
        };
        if let Some(problem) = find_problem(&secret.spec, &hosts, now()) {
            return Some(problem.message);
        }
        let end = CertificateDetails::from_chain(&secret.spec.data).ok()?.not_after;
        (end.duration_since(now()) <= EXPIRY_WARNING).then(|| {
            format!("secret {} holds until {}: renew it with skep secret update", secret.spec.name, format_time(end))
        })
    };
    let problems: Vec<String> = own_certificates(&service.spec).into_iter().filter_map(check).collect();
    (!problems.is_empty()).then(|| problems.join("; ").chars().take(TROUBLE_LENGTH_MAX).collect())
}

async fn store_troubles(control: &ControlApi, service: &Service, found: &Troubles) {
    if service.troubles.iter().filter(|(topic, _)| is_certificate_topic(topic)).eq(found) {
        return;
    }
    for (topic, reason) in found.iter().filter(|(topic, reason)| service.troubles.get(*topic) != Some(reason)) {
        tracing::warn!(service = service.spec.name, reason, "{topic} failed");
    }
    let note = |service: &mut Service| {
        service.troubles.retain(|topic, _| !is_certificate_topic(topic));
        service.troubles.extend(found.clone());
    };
    if let Err(error) = control.update_service_status(&service.id, &note).await {
        tracing::debug!(%error, service = service.spec.name, "cannot store the problems of certificates");
    }
}
