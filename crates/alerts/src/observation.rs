//! Finds the swarm's problems, including those that the store alone does not show.

use crate::disks::DiskUsages;
use crate::outages::RouteOutages;
use skep_certificates::details::CertificateDetails;
use skep_certificates::format_time;
use skep_certificates::status::{CertificateState, CertificateStatus, list_certificates};
use skep_manager::ControlApi;
use skep_manager::control::alerts::{Alert, AlertKind, Observation};
use skep_model::Timestamp;
use skep_model::backup_status::SwarmBackupOutcome;
use std::time::Duration;

const DAY: Duration = Duration::from_secs(24 * 3600);
const CERTIFICATE_LEFT_MIN: Duration = DAY.saturating_mul(14);
const ROOT_LEFT_MIN: Duration = DAY.saturating_mul(30);
/// An ordered certificate is renewed with a third of its lifetime left. With less than this share, that has failed.
const ORDERED_LEFT_MIN: f64 = 0.2;
/// The first order for a host often fails until its DNS record is visible.
const FIRST_ORDER_DELAY: Duration = Duration::from_secs(600);
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Returns all problems that exist now.
pub fn observe(control: &ControlApi, disks: &DiskUsages, outages: &RouteOutages, now: Timestamp) -> Observation {
    let mut found = control.observe_problems(now);
    disks.observe(control, &mut found);
    outages.observe(control, &mut found);
    list_certificates(control, now)
        .into_iter()
        .filter_map(|one| certificate_alert(one, now))
        .for_each(|one| found.add(one));
    root_certificate_alert(control, now).into_iter().for_each(|alert| found.add(alert));
    let cause = control.swarm_record::<SwarmBackupOutcome>().swarm_backup_error;
    if !cause.is_empty() {
        let command = "skep swarm backup".into();
        let alert = Alert::new(AlertKind::BackupFailed, "the swarm".into(), "has a failing backup", cause, command);
        found.add(Alert { delay: RETRY_DELAY, ..alert });
    }
    found
}

fn certificate_alert(status: CertificateStatus, now: Timestamp) -> Option<Alert> {
    let is_users = status.source.starts_with("secret ");
    let expiry = status.certificate.as_ref().and_then(|details| {
        let of_lifetime = details.not_after.duration_since(details.not_before).mul_f64(ORDERED_LEFT_MIN);
        let left_min = if is_users { CERTIFICATE_LEFT_MIN } else { CERTIFICATE_LEFT_MIN.min(of_lifetime) };
        let is_close = details.not_after.duration_since(now) < left_min;
        is_close.then(|| format!("it is valid until {}", format_time(details.not_after)))
    });
    let delay = match status.state {
        // The wildcard has its own entry.
        _ if status.source.starts_with("*.") => return None,
        CertificateState::Unused => return None,
        CertificateState::Valid | CertificateState::Renewing if expiry.is_none() => return None,
        CertificateState::Pending | CertificateState::Failed => FIRST_ORDER_DELAY,
        _ => Duration::ZERO,
    };
    let command = match status.source.strip_prefix("secret ") {
        Some(secret) => format!("skep secret update {secret} FILE"),
        None => format!("skep certificate renew '{}'", status.host),
    };
    let cause = expiry.into_iter().chain(status.problem).collect::<Vec<_>>().join("; ");
    let cause = if cause.is_empty() { "none has been issued yet".into() } else { cause };
    let subject = format!("host {}", status.host);
    Some(Alert { delay, ..Alert::new(AlertKind::Certificate, subject, "needs a new certificate", cause, command) })
}

fn root_certificate_alert(control: &ControlApi, now: Timestamp) -> Option<Alert> {
    let root = control.redacted_cluster().ok()?.root_ca.cert_pem.clone();
    let end = CertificateDetails::from_chain(root.as_bytes()).ok()?.not_after;
    (end.duration_since(now) < ROOT_LEFT_MIN).then(|| {
        let cause = format!("it is valid until {}", format_time(end));
        let command = "skep swarm ca --rotate".into();
        Alert::new(AlertKind::Certificate, "the swarm".into(), "needs a new root certificate", cause, command)
    })
}
