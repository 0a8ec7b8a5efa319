//! Decides when a host's certificate is ordered, from what the store records about earlier attempts.

use super::pacing::{AccountLimits, Priority};
use crate::stored::{Stored, UnknownFields};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3600);
/// Let's Encrypt refuses a name after 5 failed validations in an hour.
const FAILED_VALIDATIONS_PER_HOUR_MAX: usize = 4;
/// The minutes to wait after each failed validation in a row. Let's Encrypt pauses a name after 1,152 in a row and
/// forgives one a day, so the last delay never gets there.
const VALIDATION_DELAYS_MINUTES: [u64; 8] = [1, 10, 60, 120, 240, 480, 960, 1440];
/// After this many failed validations in a row, changed conditions no longer end the back-off. A name whose addresses
/// change all the time would otherwise be paused.
const EARLY_RETRIES_MAX: u32 = 100;
/// The first and the longest delay after failures other than those of a validation.
const OTHER_DELAY_MIN: Duration = Duration::from_secs(30);
const OTHER_DELAY_MAX: Duration = Duration::from_secs(1800);

/// The state of one host's orders.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct OrderRecord {
    /// The URL of the ACME directory to which the other fields apply.
    pub directory: String,
    /// When the last attempt began.
    pub attempted_at: Timestamp,
    pub is_ordering: bool,
    /// The conditions of the last attempt.
    pub conditions: Conditions,
    /// Why the last attempt failed. Empty if it succeeded.
    pub error: String,
    /// Failed validations since the last certificate.
    pub failed_validations: u32,
    /// Other failures since the last validation.
    pub other_failures: u32,
    /// Whether an order has failed since the last certificate.
    pub has_failed_order: bool,
    /// The times of the latest failed validations, oldest first. An attempt in progress counts as one, because the next
    /// leader cannot know how it ended.
    pub failed_validation_times: Vec<Timestamp>,
    pub backoff_until: Timestamp,
    /// The end of a `Retry-After` for this name.
    pub retry_after: Timestamp,
    /// What the CA said with that `Retry-After`.
    pub retry_reason: String,
    /// Why an order that is due is not placed.
    pub hold: Option<Hold>,
    pub suggested_renewal: Option<SuggestedRenewal>,
    /// When a certificate was last replaced before two thirds of its lifetime, at the CA's suggestion.
    pub renewed_early_at: Timestamp,
    /// Whether a user waits for a new certificate.
    pub is_requested: bool,
    /// Counts the requests that have ended.
    pub finished_requests: u64,
    /// Why the last request failed. Empty if it succeeded.
    pub request_error: String,
    /// A TXT record that may still have to be removed.
    pub txt_record: Option<TxtRecord>,
    /// Since when no route needs the certificate.
    pub unused_since: Timestamp,
    pub unknown: UnknownFields,
}

/// What the success of an order depends on, as far as the leader can see it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Conditions {
    /// The challenge's type, and the version of the DNS provider's secret if it has one.
    pub challenge: String,
    /// Whether the name is known to lead to the swarm, or need not.
    pub is_reachable: bool,
    pub unknown: UnknownFields,
}

impl Conditions {
    /// Whether the cause of a failure under the conditions `before` may be gone.
    fn may_be_better_than(&self, before: &Self) -> bool {
        self.challenge != before.challenge || (self.is_reachable && !before.is_reachable)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Stored)]
pub enum Hold {
    /// The order cannot succeed, for this reason.
    Blocked(String),
    /// The account has no token for this priority.
    Paced(Priority),
}

/// A time within the renewal window that the CA suggests (RFC 9773).
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct SuggestedRenewal {
    /// The serial number of the certificate that it applies to.
    pub serial: String,
    pub at: Timestamp,
    pub unknown: UnknownFields,
}

/// The record that answers a DNS-01 challenge.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct TxtRecord {
    /// The full name of the secret that describes the provider.
    pub provider: String,
    /// Fully qualified, with the final dot.
    pub zone: String,
    /// Fully qualified, with the final dot.
    pub name: String,
    pub value: String,
    pub unknown: UnknownFields,
}

/// Why an attempt produced no certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OrderFailure {
    pub message: String,
    pub stage: OrderStage,
    pub retry_after: Option<RetryAfter>,
}

/// How far an attempt got, which decides the limits that it counts towards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OrderStage {
    NoOrder,
    /// The CA has created the order, and no validation has failed.
    Ordered,
    /// The CA was asked to validate the name, and has not confirmed it.
    Validating,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryAfter {
    Host(Timestamp),
    Account(Timestamp),
}

impl OrderRecord {
    /// Returns the time before which the CA must not be asked, even at a user's request, and the reason.
    pub fn embargo(&self, limits: &AccountLimits) -> (Timestamp, String) {
        let mut latest_first = self.failed_validation_times.iter().rev();
        let hourly = latest_first.nth(FAILED_VALIDATIONS_PER_HOUR_MAX - 1).map(|time| time.saturating_add(HOUR));
        let until = hourly.unwrap_or_default().max(self.retry_after).max(limits.retry_after);
        let reason = if until == limits.retry_after {
            format!("the CA asked to wait: {}", limits.retry_reason)
        } else if until == self.retry_after {
            format!("the CA asked to wait: {}", self.retry_reason)
        } else {
            format!("{FAILED_VALIDATIONS_PER_HOUR_MAX} validations failed within an hour, and the CA allows few more")
        };
        (until, reason)
    }

    /// Returns the end of the back-off under the present `conditions`.
    pub fn backoff_end(&self, conditions: &Conditions) -> Timestamp {
        let has_changed =
            conditions.may_be_better_than(&self.conditions) && self.failed_validations < EARLY_RETRIES_MAX;
        if has_changed { Timestamp::NEVER } else { self.backoff_until }
    }

    pub fn priority(&self, has_certificate: bool, conditions: &Conditions) -> Priority {
        match (has_certificate || conditions.is_reachable, self.has_failed_order) {
            _ if self.is_requested => Priority::Normal,
            (true, false) => Priority::Normal,
            (false, false) => Priority::Doubtful,
            (true, true) if conditions.may_be_better_than(&self.conditions) => Priority::Doubtful,
            (_, true) => Priority::Retry,
        }
    }

    /// Must be stored before the CA is contacted.
    pub fn begin_attempt(&mut self, conditions: &Conditions, now: Timestamp) {
        self.attempted_at = now;
        self.is_ordering = true;
        self.hold = None;
        self.conditions.clone_from(conditions);
        self.failed_validation_times.retain(|time| time.saturating_add(HOUR) > now);
        self.failed_validation_times.push(now);
    }

    /// `usually_due_at` is the usual renewal time of the previous certificate, if there was one.
    pub fn record_success(&mut self, usually_due_at: Option<Timestamp>, now: Timestamp) {
        if !self.is_requested && usually_due_at.is_some_and(|due_at| now < due_at) {
            self.renewed_early_at = now;
        }
        self.is_ordering = false;
        self.failed_validation_times.pop();
        self.suggested_renewal = None;
        self.forget_failures();
        self.finish_request("");
    }

    pub fn record_failure(&mut self, failure: &OrderFailure, now: Timestamp) {
        self.is_ordering = false;
        self.error.clone_from(&failure.message);
        self.has_failed_order |= failure.stage != OrderStage::NoOrder;
        self.failed_validation_times.pop();
        let delay = if failure.stage == OrderStage::Validating {
            let step = (self.failed_validations as usize).min(VALIDATION_DELAYS_MINUTES.len() - 1);
            self.failed_validation_times.push(now);
            self.failed_validations = self.failed_validations.saturating_add(1);
            self.other_failures = 0;
            Duration::from_secs(60 * VALIDATION_DELAYS_MINUTES[step])
        } else {
            let delay = OTHER_DELAY_MIN.saturating_mul(2_u32.saturating_pow(self.other_failures));
            self.other_failures = self.other_failures.saturating_add(1);
            delay.min(OTHER_DELAY_MAX)
        };
        self.backoff_until = now.saturating_add(delay);
        if let Some(RetryAfter::Host(until)) = failure.retry_after {
            self.retry_after = until;
            self.retry_reason.clone_from(&failure.message);
        }
    }

    /// Ends the back-off, but not the limits that [`OrderRecord::embargo`] guards.
    pub fn forget_failures(&mut self) {
        self.error.clear();
        self.hold = None;
        self.failed_validations = 0;
        self.other_failures = 0;
        self.has_failed_order = false;
        self.backoff_until = Timestamp::NEVER;
    }

    /// Ends a user's request, if there is one. An empty `error` means success.
    pub fn finish_request(&mut self, error: &str) {
        if std::mem::take(&mut self.is_requested) {
            self.finished_requests += 1;
            error.clone_into(&mut self.request_error);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn day(days: u64) -> Timestamp {
        Timestamp(1_800_000_000_000_000_000).saturating_add(HOUR * 24 * u32::try_from(days).unwrap())
    }

    fn failure(stage: OrderStage, retry_after: Option<RetryAfter>) -> OrderFailure {
        OrderFailure { message: "no".into(), stage, retry_after }
    }

    /// Attempts as early as allowed for ten years or 5,000 times, and returns the times. If `is_interrupted`, no
    /// attempt records its end.
    fn attempts(conditions: impl Fn(usize) -> String, is_interrupted: bool) -> Vec<Timestamp> {
        let mut record = OrderRecord::default();
        let mut times = Vec::new();
        let mut now = day(0);
        while now < day(3650) && times.len() < 5000 {
            let conditions = Conditions { challenge: conditions(times.len()), ..Conditions::default() };
            now = now.max(record.backoff_end(&conditions)).max(record.embargo(&AccountLimits::default()).0);
            record.begin_attempt(&conditions, now);
            if !is_interrupted {
                record.record_failure(&failure(OrderStage::Validating, None), now);
            }
            times.push(now);
        }
        times
    }

    #[test]
    fn a_wrong_name_stays_within_the_limits_on_failed_validations() {
        let steady = attempts(|_| String::new(), false);
        let changing = attempts(|number| number.to_string(), false);
        for times in [&steady, &changing, &attempts(|_| String::new(), true)] {
            assert!(times.windows(5).all(|five| five[4].duration_since(five[0]) >= HOUR));
        }
        // One failure a day is forgiven.
        assert!(steady.len() - 3650 < 1152 && changing.len() - 3650 < 1152);
        assert_eq!(changing[1], day(0), "changed conditions end the back-off");
    }

    #[test]
    fn an_outage_of_the_ca_counts_as_no_failed_validation() {
        let mut record = OrderRecord::default();
        for _ in 0..40 {
            record.begin_attempt(&Conditions::default(), day(0));
            record.record_failure(&failure(OrderStage::NoOrder, None), day(0));
        }
        assert_eq!(record.backoff_end(&Conditions::default()), day(0).saturating_add(OTHER_DELAY_MAX));
        assert!(!record.embargo(&AccountLimits::default()).0.is_set());
        assert_eq!(record.priority(true, &Conditions::default()), Priority::Normal);
    }

    #[test]
    fn nothing_shortens_a_retry_after() {
        let mut record = OrderRecord::default();
        record.begin_attempt(&Conditions::default(), day(0));
        record.record_failure(&failure(OrderStage::NoOrder, Some(RetryAfter::Host(day(2)))), day(0));
        record.forget_failures();
        assert_eq!(record.embargo(&AccountLimits::default()).0, day(2));
        assert_eq!(record.embargo(&AccountLimits { retry_after: day(3), ..AccountLimits::default() }).0, day(3));
    }
}
