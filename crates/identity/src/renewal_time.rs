//! Computes when to renew a certificate. The caller supplies the time and the randomness.

use crate::certificate_fields::ValidityPeriod;
use skep_model::Timestamp;
use std::time::Duration;

/// Returns when to renew a certificate: after 50 % to 80 % of its lifetime, as selected by the random number `random`.
/// The spread keeps nodes from all renewing at once, and the early renewal lets them survive a manager outage of
/// several days.
pub fn choose_renewal_time(validity: ValidityPeriod, random: u64) -> Timestamp {
    let life_ns = validity.not_after.duration_since(validity.not_before).as_nanos();
    // 50 % plus a random share of 30 %, in integer arithmetic.
    let half = life_ns / 2;
    let span = life_ns * 3 / 10;
    let offset = half + (span * u128::from(random >> 32)) / u128::from(u32::MAX);
    validity.not_before.saturating_add(Duration::from_nanos(u64::try_from(offset).unwrap_or(u64::MAX)))
}

/// How long from `now` until renewal; zero when it is due or overdue.
pub fn time_until_renewal(validity: ValidityPeriod, now: Timestamp, random: u64) -> Duration {
    choose_renewal_time(validity, random).duration_since(now)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_NS: i64 = 24 * 3600 * 1_000_000_000;

    fn validity() -> ValidityPeriod {
        ValidityPeriod { not_before: Timestamp(10 * DAY_NS), not_after: Timestamp(110 * DAY_NS) }
    }

    #[test]
    fn renewal_falls_between_half_and_four_fifths_of_the_life() {
        assert_eq!(choose_renewal_time(validity(), 0), Timestamp(60 * DAY_NS));
        assert_eq!(choose_renewal_time(validity(), u64::MAX), Timestamp(90 * DAY_NS));
        let middle = choose_renewal_time(validity(), u64::MAX / 2);
        assert!(middle > Timestamp(74 * DAY_NS) && middle < Timestamp(76 * DAY_NS));
    }

    #[test]
    fn overdue_means_now() {
        assert_eq!(time_until_renewal(validity(), Timestamp(60 * DAY_NS), 0), Duration::ZERO);
        assert_eq!(time_until_renewal(validity(), Timestamp(200 * DAY_NS), u64::MAX), Duration::ZERO);
        assert_eq!(time_until_renewal(validity(), Timestamp(59 * DAY_NS), 0), Duration::from_secs(24 * 3600));
    }
}
