//! Removes what orders leave behind: the certificates of hosts that have no route any more, and the TXT records and
//! challenge certificates of interrupted orders.

use super::{dns, hosts_to_order};
use crate::DIRECTORY_LABEL;
use crate::details::CertificateDetails;
use crate::orders::context::OrderContext;
use crate::records::{order_secret_name, read_record};
use crate::status::host_of_acme_certificate;
use skep_jobs::TICK;
use skep_manager::control::RecordChanges;
use skep_model::certificate_orders::schedule::OrderRecord;
use skep_model::https_routing::{certificate_secret_name, challenge_secret_name};
use skep_model::{Result, Timestamp};
use skep_os::now;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long an unused certificate is kept. Let's Encrypt issues 5 certificates a week for the same name, so a service
/// that is removed and created again must find its certificate.
const GRACE_PERIOD: Duration = Duration::from_secs(7 * 24 * 3600);
/// How long a record without a certificate is kept. Its failed validations count for this time.
const RECORD_GRACE_PERIOD: Duration = Duration::from_secs(3600);
const INTERVAL_MAX: Duration = Duration::from_secs(600);
const HOSTS_PER_COMMAND_MAX: usize = 50;

pub async fn clean_up_certificates(context: &OrderContext) {
    let control = &context.control;
    let mut version = control.watch_store_version();
    version.mark_changed();
    let mut used = BTreeSet::new();
    let mut next_at = Timestamp::NEVER;
    loop {
        if version.has_changed().unwrap_or(false) {
            version.mark_unchanged();
            let hosts = hosts_to_order(control, &control.services()).into_iter().map(|(host, _)| host).collect();
            if used != hosts {
                used = hosts;
                next_at = Timestamp::NEVER;
            }
        }
        if now() >= next_at {
            match clean_up(context, &used).await {
                Ok(at) => next_at = at,
                Err(error) => tracing::debug!(%error, "cannot remove unused certificates yet"),
            }
        }
        tokio::time::sleep(TICK).await;
    }
}

/// Returns when to run again.
async fn clean_up(context: &OrderContext, used: &BTreeSet<String>) -> Result<Timestamp> {
    let control = &context.control;
    let mut known = control.hosts_with_certificate_orders();
    known.extend(control.secrets().iter().filter_map(|secret| host_of_acme_certificate(&secret.spec)));
    let unused: Vec<&String> = known.difference(used).collect();
    let mut next_at = now().saturating_add(INTERVAL_MAX);
    for hosts in unused.chunks(HOSTS_PER_COMMAND_MAX) {
        let retired = control.change_job_records(|changes| {
            let mut earliest = next_at;
            for host in hosts {
                earliest = retire(changes, host)?.map_or(earliest, |at| at.min(earliest));
            }
            Ok(earliest)
        });
        next_at = retired.await?;
    }
    for host in known.iter().filter(|host| read_record(control, host).txt_record.is_some()) {
        match context.locks.txt_record(host).await.try_lock() {
            Ok(_alone) => Box::pin(dns::remove_txt_record(context, host)).await,
            // The order that holds the lock removes its record by itself.
            Err(_) if used.contains(host) => {}
            // The host's job has yet to be stopped.
            Err(_) => next_at = now(),
        }
    }
    Ok(next_at)
}

/// Adds the changes for a host that has no order job. Returns when its certificate is to be removed, if it stays.
fn retire(changes: &mut RecordChanges<'_>, host: &str) -> Result<Option<Timestamp>> {
    let mut record: OrderRecord = changes.read(host);
    if !record.unused_since.is_set() {
        record.unused_since = now();
        record.is_ordering = false;
        record.finish_request("the host no longer has a route that needs the certificate");
    }
    changes.remove_secret(&challenge_secret_name(host));
    changes.remove_secret(&order_secret_name(host));
    let secret =
        changes.secret(&certificate_secret_name(host)).filter(|one| one.spec.labels.contains_key(DIRECTORY_LABEL));
    let mut kept_until = None;
    if let Some(secret) = secret {
        let end = removal_time(&record, CertificateDetails::from_chain(&secret.spec.data).ok().as_ref());
        match now() < end {
            true => kept_until = Some(end),
            false => changes.remove_secret(&secret.spec.name),
        }
    }
    let limits_end = record.unused_since.saturating_add(RECORD_GRACE_PERIOD).max(record.retry_after);
    if kept_until.is_some() || record.txt_record.is_some() || now() < limits_end {
        changes.put(host, record)?;
    } else {
        changes.remove::<OrderRecord>(host);
    }
    Ok(kept_until)
}

/// An unused certificate goes before it expires, because the proxies would prefer it to that of a wildcard.
fn removal_time(record: &OrderRecord, certificate: Option<&CertificateDetails>) -> Timestamp {
    let end = record.unused_since.saturating_add(GRACE_PERIOD);
    certificate.map_or(end, |certificate| end.min(certificate.after_tenths_of_lifetime(9)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unused_certificate_stays_for_a_week_but_not_until_it_expires() {
        let day = |days: i64| Timestamp(days * 86_400_000_000_000);
        let certificate = CertificateDetails { not_before: day(10), not_after: day(100), ..Default::default() };
        let removal =
            |unused_since| removal_time(&OrderRecord { unused_since, ..Default::default() }, Some(&certificate));
        assert_eq!([removal(day(20)), removal(day(90))], [day(27), day(91)]);
    }
}
