//! Logs rejected peers at most once per minute and address, so that an attacker cannot fill the disk.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of addresses tracked. The least recently logged one is evicted.
const ADDRESSES_MAX: usize = 1024;

/// Rate limiter for logging rejected peers.
#[derive(Default)]
pub(crate) struct RejectionLog {
    table: Mutex<BTreeMap<IpAddr, LastLoggedRejection>>,
}

struct LastLoggedRejection {
    at: Instant,
    /// Number of rejections suppressed since the last log line.
    silent: u64,
}

impl RejectionLog {
    /// Logs that a peer was rejected, subject to the rate limit.
    pub(crate) fn log_rejection(&self, peer: IpAddr, reason: impl Display) {
        match self.check_rate_limit(peer, Instant::now()) {
            Some(0) => tracing::warn!(%peer, %reason, "refused a peer on the cluster port"),
            Some(silent) => {
                tracing::warn!(%peer, %reason, not_logged = silent, "refused a peer on the cluster port repeatedly");
            }
            None => tracing::debug!(%peer, %reason, "refused a peer on the cluster port"),
        }
    }

    /// Decides whether the rejection of `peer` should be logged now. If so, returns how many of its rejections were
    /// suppressed since the last log line; otherwise returns `None`.
    fn check_rate_limit(&self, peer: IpAddr, now: Instant) -> Option<u64> {
        let mut table = self.table.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(logged) = table.get_mut(&peer) {
            if now.saturating_duration_since(logged.at) < INTERVAL {
                logged.silent += 1;
                return None;
            }
            let silent = logged.silent;
            *logged = LastLoggedRejection { at: now, silent: 0 };
            return Some(silent);
        }
        if table.len() >= ADDRESSES_MAX {
            let oldest = table.iter().min_by_key(|(_, logged)| logged.at).map(|(peer, _)| *peer);
            oldest.map(|oldest| table.remove(&oldest));
        }
        table.insert(peer, LastLoggedRejection { at: now, silent: 0 });
        Some(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_logged_once_a_minute_with_the_number_left_out() {
        let refusals = RejectionLog::default();
        let start = Instant::now();
        let check = |last: u8, second: u64, expect: Option<u64>| {
            let got = refusals.check_rate_limit([10, 0, 0, last].into(), start + Duration::from_secs(second));
            assert_eq!(got, expect, "address {last} at {second}");
        };
        check(1, 0, Some(0));
        check(1, 1, None);
        check(2, 2, Some(0));
        check(1, 59, None);
        check(1, 60, Some(2));
        check(1, 61, None);
    }

    #[test]
    fn any_number_of_addresses_takes_bounded_room() {
        let refusals = RejectionLog::default();
        let start = Instant::now();
        for number in 0..10_000u32 {
            refusals
                .check_rate_limit(IpAddr::from(number.to_be_bytes()), start + Duration::from_millis(u64::from(number)));
        }
        assert_eq!(refusals.table.lock().unwrap().len(), ADDRESSES_MAX);
    }
}
