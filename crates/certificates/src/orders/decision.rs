//! Decides what happens to an order that is due.

use crate::format_time;
use skep_model::Timestamp;
use skep_model::certificate_orders::pacing::{AccountLimits, Priority};
use skep_model::certificate_orders::schedule::{Conditions, Hold, OrderRecord};

/// What the leader has found out about a name, without asking the CA.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum NameCheck {
    Passed(Conditions),
    /// The leader's resolver does not know the name. The CA's might, if the leader sees a private view of the zone.
    NotInDns(Conditions),
    /// No order can succeed, for this reason.
    Impossible(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Decision {
    Order(Priority, Conditions),
    /// Holds the reason to show, unless that is the last failure.
    Wait(Option<Hold>),
    /// Ends a user's request with this error.
    Refuse(String),
}

pub(super) fn decide(
    record: &OrderRecord,
    limits: &AccountLimits,
    check: &NameCheck,
    has_certificate: bool,
    now: Timestamp,
) -> Decision {
    let conditions = match check {
        NameCheck::Impossible(reason) if record.is_requested => return Decision::Refuse(reason.clone()),
        NameCheck::Impossible(reason) => return Decision::Wait(Some(Hold::Blocked(reason.clone()))),
        NameCheck::NotInDns(_) if !record.is_requested && !has_certificate => {
            let reason = "the name has no address in DNS: add an A or AAAA record that leads to a node, or order \
                          regardless with skep certificate renew";
            return Decision::Wait(Some(Hold::Blocked(reason.to_owned())));
        }
        NameCheck::Passed(conditions) | NameCheck::NotInDns(conditions) => conditions,
    };
    let priority = record.priority(has_certificate, conditions);
    let (embargo, reason) = record.embargo(limits);
    let turn = limits.next_turn(priority);
    let refuse = |until, reason: &str| Decision::Refuse(format!("try again after {}: {reason}", format_time(until)));
    match record.is_requested {
        true if embargo > now => refuse(embargo, &reason),
        true if turn > now => refuse(turn, "the account has used up its orders for now; see acme-order-limit"),
        false if record.backoff_end(conditions) > now => Decision::Wait(None),
        false if embargo > now && !record.error.is_empty() => Decision::Wait(None),
        false if embargo > now && limits.retry_after <= now => {
            Decision::Wait(Some(Hold::Blocked(format!("no order before {}: {reason}", format_time(embargo)))))
        }
        false if embargo.max(turn) > now => Decision::Wait(Some(Hold::Paced(priority))),
        _ => Decision::Order(priority, conditions.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp(1_800_000_000_000_000_000);
    const LATER: Timestamp = Timestamp(NOW.0 + 1);

    fn passed(is_reachable: bool) -> NameCheck {
        NameCheck::Passed(Conditions { is_reachable, ..Conditions::default() })
    }

    fn priority(record: &OrderRecord, check: &NameCheck, has_certificate: bool) -> Option<Priority> {
        match decide(record, &AccountLimits::default(), check, has_certificate, NOW) {
            Decision::Order(priority, _) => Some(priority),
            Decision::Wait(_) | Decision::Refuse(_) => None,
        }
    }

    #[test]
    fn only_a_new_name_without_an_address_is_held_back() {
        let new = OrderRecord::default();
        let missing = NameCheck::NotInDns(Conditions::default());
        assert_eq!(priority(&new, &passed(true), false), Some(Priority::Normal));
        assert_eq!(priority(&new, &passed(false), false), Some(Priority::Doubtful));
        assert_eq!(priority(&new, &missing, false), None);
        assert_eq!(priority(&new, &missing, true), Some(Priority::Normal));
        assert_eq!(priority(&OrderRecord { is_requested: true, ..new }, &missing, false), Some(Priority::Normal));
    }

    #[test]
    fn a_name_that_begins_to_lead_to_the_swarm_ends_its_back_off() {
        let failed = OrderRecord { backoff_until: LATER, has_failed_order: true, ..OrderRecord::default() };
        assert_eq!(priority(&failed, &passed(false), false), None);
        assert_eq!(priority(&failed, &passed(true), false), Some(Priority::Doubtful));
    }

    #[test]
    fn a_request_overrides_the_back_off_but_no_retry_after() {
        let record = OrderRecord { is_requested: true, backoff_until: LATER, ..OrderRecord::default() };
        assert_eq!(priority(&record, &passed(false), false), Some(Priority::Normal));
        let limits = AccountLimits { retry_after: LATER, ..AccountLimits::default() };
        assert!(matches!(decide(&record, &limits, &passed(true), true, NOW), Decision::Refuse(_)));
        assert_eq!(priority(&OrderRecord { retry_after: LATER, ..record }, &passed(true), true), None);
    }
}
