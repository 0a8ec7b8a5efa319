//! Decides when a certificate is due for renewal.

use crate::details::CertificateDetails;
use skep_model::Timestamp;
use skep_model::certificate_orders::schedule::OrderRecord;
use std::time::Duration;

/// Bounds the orders if the CA asks to replace each new certificate at once.
const EARLY_RENEWAL_INTERVAL_MIN: Duration = Duration::from_secs(6 * 3600);

/// Returns when `certificate` is due for renewal: when the CA suggests, or else after two thirds of its lifetime.
pub(crate) fn renewal_time(record: &OrderRecord, certificate: &CertificateDetails) -> Timestamp {
    let usual = usual_renewal_time(certificate);
    let Some(suggested) = record.suggested_renewal.as_ref().filter(|one| one.serial == certificate.serial) else {
        return usual;
    };
    let earliest = record.renewed_early_at.saturating_add(EARLY_RENEWAL_INTERVAL_MIN).min(usual);
    suggested.at.max(earliest).min(certificate.after_tenths_of_lifetime(9))
}

pub(crate) fn usual_renewal_time(certificate: &CertificateDetails) -> Timestamp {
    certificate.not_before.saturating_add(certificate.lifetime() / 3 * 2)
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::certificate_orders::schedule::SuggestedRenewal;

    #[test]
    fn the_suggested_renewal_time_applies_within_bounds() {
        let day = |days: i64| Timestamp((20_000 + days) * 86_400_000_000_000);
        let certificate =
            CertificateDetails { serial: "s".into(), not_before: day(0), not_after: day(90), ..Default::default() };
        let renewal = |serial: &str, at, renewed_early_at| {
            let suggested_renewal = Some(SuggestedRenewal { serial: serial.into(), at, ..Default::default() });
            renewal_time(&OrderRecord { suggested_renewal, renewed_early_at, ..OrderRecord::default() }, &certificate)
        };
        assert_eq!(renewal("other", day(1), Timestamp::NEVER), day(60));
        assert_eq!(renewal("s", day(1), Timestamp::NEVER), day(1));
        assert_eq!(renewal("s", day(100), Timestamp::NEVER), day(81));
        assert_eq!(renewal("s", day(0), day(0)), day(0).saturating_add(EARLY_RENEWAL_INTERVAL_MIN));
    }
}
