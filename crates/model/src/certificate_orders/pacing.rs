//! Paces the orders of the ACME account with two token buckets.
//!
//! Every order takes a token from the first. An order that is likely to fail also takes one from the second, smaller
//! bucket, and returns it if it succeeds. Wrong names thus never use up what good names need.

use crate::stored::{Stored, UnknownFields};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Let's Encrypt's limit of new orders per account and [`LIMIT_PERIOD`].
pub const ORDER_LIMIT_DEFAULT: u32 = 300;
/// The lowest limit at which each priority still has tokens of its own.
pub const ORDER_LIMIT_MIN: u32 = 30;
pub const LIMIT_PERIOD: Duration = Duration::from_secs(3 * 3600);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
pub enum Priority {
    /// The name is known to lead to the swarm, has had a certificate, or a user asked for the order.
    #[default]
    Normal,
    /// The first order for a name that may not lead to the swarm.
    Doubtful,
    /// The last order for the name failed.
    Retry,
}

/// What limits all orders of the account.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct AccountLimits {
    /// The URL of the ACME directory to which the other fields apply.
    pub directory: String,
    /// The most orders in any [`LIMIT_PERIOD`].
    pub order_limit: u32,
    /// The end of a `Retry-After` that is not about one name.
    pub retry_after: Timestamp,
    /// What the CA said with that `Retry-After`.
    pub retry_reason: String,
    /// When the bucket of all orders is full again.
    pub all_full_at: Timestamp,
    /// When the bucket of orders that are likely to fail is full again.
    pub doubtful_full_at: Timestamp,
    pub unknown: UnknownFields,
}

impl AccountLimits {
    /// Returns the time from which the buckets allow an order of this priority.
    pub fn next_turn(&self, priority: Priority) -> Timestamp {
        let limit = self.limit();
        let of_all = earlier_by(self.all_full_at, self.all_interval() * (limit / 3 - 1));
        // Retries leave half of the small bucket to new names.
        let usable = match priority {
            Priority::Normal => return of_all,
            Priority::Doubtful => limit / 5,
            Priority::Retry => limit / 10,
        };
        of_all.max(earlier_by(self.doubtful_full_at, self.doubtful_interval() * (usable - 1)))
    }

    pub fn take_tokens(&mut self, priority: Priority, now: Timestamp) {
        self.all_full_at = self.all_full_at.max(now).saturating_add(self.all_interval());
        if priority != Priority::Normal {
            self.doubtful_full_at = self.doubtful_full_at.max(now).saturating_add(self.doubtful_interval());
        }
    }

    /// Returns the token that an order took for being likely to fail.
    pub fn return_doubtful_token(&mut self, priority: Priority) {
        if priority != Priority::Normal {
            self.doubtful_full_at = earlier_by(self.doubtful_full_at, self.doubtful_interval());
        }
    }

    /// Returns the tokens of an attempt for which the CA created no order.
    pub fn return_all_tokens(&mut self, priority: Priority) {
        self.all_full_at = earlier_by(self.all_full_at, self.all_interval());
        self.return_doubtful_token(priority);
    }

    fn limit(&self) -> u32 {
        self.order_limit.max(ORDER_LIMIT_MIN)
    }

    /// The bucket holds a third of the limit, and gains the rest in one period.
    fn all_interval(&self) -> Duration {
        LIMIT_PERIOD / (self.limit() - self.limit() / 3)
    }

    fn doubtful_interval(&self) -> Duration {
        LIMIT_PERIOD / (self.limit() / 10)
    }
}

fn earlier_by(time: Timestamp, by: Duration) -> Timestamp {
    Timestamp(time.0.saturating_sub(i64::try_from(by.as_nanos()).unwrap_or(i64::MAX)).max(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Timestamp = Timestamp(1_800_000_000_000_000_000);

    fn limits() -> AccountLimits {
        AccountLimits { order_limit: ORDER_LIMIT_DEFAULT, ..AccountLimits::default() }
    }

    /// Orders as fast as allowed from `START` until `period` later, and returns the number of orders.
    fn exhaust(limits: &mut AccountLimits, priority: Priority, period: Duration) -> u32 {
        let mut count = 0;
        while limits.next_turn(priority) <= START.saturating_add(period) {
            limits.take_tokens(priority, limits.next_turn(priority).max(START));
            count += 1;
        }
        count
    }

    #[test]
    fn no_period_has_more_orders_than_the_limit() {
        assert_eq!(exhaust(&mut limits(), Priority::Normal, Duration::ZERO), 100);
        assert_eq!(exhaust(&mut limits(), Priority::Normal, LIMIT_PERIOD), 300);
        assert_eq!(exhaust(&mut limits(), Priority::Doubtful, LIMIT_PERIOD), 90);
    }

    #[test]
    fn wrong_names_leave_tokens_for_better_ones() {
        let mut limits = limits();
        assert_eq!(exhaust(&mut limits, Priority::Retry, Duration::ZERO), 30);
        assert_eq!(exhaust(&mut limits, Priority::Doubtful, Duration::ZERO), 30);
        assert_eq!(exhaust(&mut limits, Priority::Normal, Duration::ZERO), 40);
    }

    #[test]
    fn doubtful_names_that_succeed_are_as_fast_as_others() {
        let mut limits = limits();
        for _ in 0..100 {
            assert!(limits.next_turn(Priority::Doubtful) <= START);
            limits.take_tokens(Priority::Doubtful, START);
            limits.return_doubtful_token(Priority::Doubtful);
        }
        assert!(limits.next_turn(Priority::Doubtful) > START);
    }
}
