//! Finds the largest packet that passes a path, without relying on ICMP. Does no I/O.

use super::{SECOND, Ticks};
use crate::wireguard::LINK_MTU;

/// WireGuard pads packets below its MTU to multiples of 16.
const SIZES: [u32; 16] =
    [LINK_MTU, 1408, 1392, 1376, 1360, 1344, 1328, 1312, 1280, 1248, 1216, 1200, 1136, 1024, 896, 640];
const CHECK_INTERVAL: Ticks = 5 * SECOND;
const ROUND: Ticks = 5;
/// So many rounds must lose a size, so that ordinary loss does not lower the MTU.
const ROUNDS_PER_SEARCH: u32 = 4;
/// One search may lose all sizes because an outage has begun.
const EMPTY_SEARCHES_MAX: u32 = 1;
/// Every so many checks try larger sizes again.
const CHECKS_PER_RAISE: u32 = 6;

pub(super) struct PathMtu {
    pub(super) mtu: u32,
    next_round: Ticks,
    /// The rounds since the present size last passed, and the largest size that passed in them.
    rounds: u32,
    largest: Option<u32>,
    checks: u32,
    /// The searches in a row in which no size has passed.
    empty_searches: u32,
}

impl PathMtu {
    /// Starts with a check of `mtu` and all larger sizes.
    pub(super) fn new(mtu: u32) -> Self {
        Self { mtu, next_round: 0, rounds: 0, largest: None, checks: 0, empty_searches: 0 }
    }

    /// Whether the path is too narrow for every size, although it responds to small probes.
    pub(super) fn loses_all_sizes(&self) -> bool {
        self.empty_searches > EMPTY_SEARCHES_MAX
    }

    /// Returns the sizes to probe now. `limit` returns the room on the first hop.
    pub(super) fn tick(&mut self, now: Ticks, limit: impl FnOnce() -> u32) -> Vec<u32> {
        if now < self.next_round {
            return Vec::new();
        }
        if self.rounds == ROUNDS_PER_SEARCH {
            let empty_searches = if self.largest.is_none() { self.empty_searches.saturating_add(1) } else { 0 };
            self.finish_check(self.largest.unwrap_or(self.mtu), now);
            self.empty_searches = empty_searches;
            return Vec::new();
        }
        let limit = limit();
        let sizes = SIZES.into_iter().filter(|size| *size <= limit);
        self.mtu = sizes.clone().find(|size| *size <= self.mtu).unwrap_or(self.mtu);
        self.next_round = now + ROUND;
        self.rounds += 1;
        match self.rounds {
            1 if self.checks.is_multiple_of(CHECKS_PER_RAISE) => sizes.filter(|size| *size >= self.mtu).collect(),
            1 => vec![self.mtu],
            _ => sizes.filter(|size| *size <= self.mtu).collect(),
        }
    }

    pub(super) fn record_response(&mut self, size: u32, now: Ticks) {
        if !SIZES.contains(&size) {
            return;
        }
        if size >= self.mtu {
            self.finish_check(size, now);
        } else if self.rounds > 0 {
            self.largest = self.largest.max(Some(size));
        }
    }

    fn finish_check(&mut self, mtu: u32, now: Ticks) {
        *self = Self { next_round: now + CHECK_INTERVAL, checks: self.checks.wrapping_add(1), ..Self::new(mtu) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mtu_follows_the_path_down_and_up_and_outlives_an_outage() {
        let mut search = PathMtu::new(LINK_MTU);
        let mut clock = 0..;
        for (seconds, first_hop, room, expected) in
            [(3, 1440, 1340, 1328), (60, 1440, 0, 1328), (40, 1440, 1440, LINK_MTU), (6, 1220, 1440, 1216)]
        {
            for now in clock.by_ref().take(seconds * 10) {
                for size in search.tick(now, || first_hop).into_iter().filter(|size| *size <= room) {
                    search.record_response(size, now);
                }
            }
            assert_eq!((search.mtu, search.loses_all_sizes()), (expected, room == 0));
        }
    }
}
