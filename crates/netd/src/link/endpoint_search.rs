//! Tries a peer's addresses in turn while nothing arrives from it. WireGuard itself follows a peer that sends from a
//! new address. Does no I/O.

use super::{SECOND, Ticks};
use crate::wireguard::DevicePeer;
use skep_model::node_link::{LINK_PORT, is_public_address};
use std::net::{IpAddr, SocketAddr};

/// How late the peer's packets must be before another address is tried.
const SEARCH_AFTER: Ticks = 15;
/// Until then the session is kept, so that a short outage needs no handshake.
const HANDSHAKE_AFTER: Ticks = 7 * SECOND;
/// After this many attempts, a pair that has another path tries less often.
const QUICK_ATTEMPTS: usize = 20;
const SLOW_INTERVAL: Ticks = 5 * SECOND;
/// A failed try of a private address loses the packets of one tick, so the pause between tries grows quickly.
const PRIVATE_RETRY_FIRST: Ticks = 5 * SECOND;
const PRIVATE_RETRY_MAX: Ticks = 6 * 3600 * SECOND;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Attempt {
    pub(super) endpoint: SocketAddr,
    /// Whether to start a handshake at once. WireGuard alone would wait up to 15 s.
    pub(super) is_fresh: bool,
}

#[derive(Default)]
pub(super) struct EndpointSearch {
    /// Where the peer's last packet came from.
    pub(super) known: Option<SocketAddr>,
    heard_at: Option<Ticks>,
    received_bytes: u64,
    attempts: usize,
    next_attempt: Ticks,
    private_retry_pause: Ticks,
    next_private_retry: Ticks,
}

impl EndpointSearch {
    /// Returns the endpoint for a peer that is added to the device.
    pub(super) fn begin(&mut self, addresses: &[IpAddr], now: Ticks) -> Option<SocketAddr> {
        *self = Self { known: self.known, attempts: 1, next_attempt: now + SECOND, ..Self::default() };
        self.candidate(addresses, 0)
    }

    pub(super) fn observe(&mut self, peer: &DevicePeer, now: Ticks) {
        if peer.received_bytes > std::mem::replace(&mut self.received_bytes, peer.received_bytes) {
            self.known = peer.endpoint;
            self.heard_at = Some(now);
            self.attempts = 1;
        }
    }

    pub(super) fn was_heard_within(&self, duration: Ticks, now: Ticks) -> bool {
        self.heard_at.is_some_and(|at| now < at + duration)
    }

    /// Returns since when an attempt is due, for a peer that sends something every `interval`.
    pub(super) fn due_since(&self, now: Ticks, interval: Ticks) -> Option<Ticks> {
        (now >= self.next_attempt && !self.was_heard_within(interval + SEARCH_AFTER, now)).then_some(self.next_attempt)
    }

    /// `jitter` keeps the two nodes from cancelling each other's handshakes again and again.
    pub(super) fn attempt(
        &mut self,
        addresses: &[IpAddr],
        now: Ticks,
        can_wait: bool,
        jitter: Ticks,
    ) -> Option<Attempt> {
        let is_fresh = !self.was_heard_within(HANDSHAKE_AFTER, now);
        let pause = if can_wait && self.attempts > QUICK_ATTEMPTS { SLOW_INTERVAL } else { SECOND };
        self.next_attempt = if is_fresh { now + pause + jitter } else { now };
        let endpoint = self.candidate(addresses, self.attempts)?;
        self.attempts += 1;
        if is_fresh {
            self.received_bytes = 0;
        }
        Some(Attempt { endpoint, is_fresh })
    }

    /// Every second attempt goes to the endpoint that has worked.
    fn candidate(&self, addresses: &[IpAddr], attempt: usize) -> Option<SocketAddr> {
        let listed = addresses.iter().map(|address| SocketAddr::new(*address, LINK_PORT));
        let others: Vec<_> = listed.filter(|endpoint| Some(*endpoint) != self.known).collect();
        match self.known {
            _ if others.is_empty() => self.known,
            Some(known) if attempt.is_multiple_of(2) => Some(known),
            Some(_) => Some(others[attempt / 2 % others.len()]),
            None => Some(others[attempt % others.len()]),
        }
    }

    /// Returns the peer's private endpoint, if a public one is in use and it is time to try the private one again.
    pub(super) fn private_endpoint_if_due(&mut self, addresses: &[IpAddr], now: Ticks) -> Option<SocketAddr> {
        let private = addresses.first().filter(|address| !is_public_address(**address))?;
        if !is_public_address(self.known?.ip()) {
            self.private_retry_pause = 0;
            self.next_private_retry = now + PRIVATE_RETRY_FIRST;
        }
        if now < self.next_private_retry {
            return None;
        }
        self.private_retry_pause = (self.private_retry_pause * 2).clamp(PRIVATE_RETRY_FIRST, PRIVATE_RETRY_MAX);
        self.next_private_retry = now + self.private_retry_pause;
        Some(SocketAddr::new(*private, LINK_PORT))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_peer_is_sought_at_each_address_and_keeps_its_session_at_first() {
        let addresses = [[10, 0, 0, 1].into(), [192, 0, 2, 1].into()];
        let mut search = EndpointSearch::default();
        let endpoint = "192.0.2.9:4000".parse().ok();
        search.observe(&DevicePeer { endpoint, received_bytes: 1, ..DevicePeer::default() }, 0);
        assert_eq!(search.due_since(2 * SECOND, SECOND), None);
        let attempts = [3, 4, 8, 10].map(|second| search.attempt(&addresses, second * SECOND, false, 0).unwrap());
        assert_eq!(
            attempts.map(|attempt| format!("{} {}", attempt.endpoint, attempt.is_fresh)),
            ["10.0.0.1:2377 false", "192.0.2.9:4000 false", "192.0.2.1:2377 true", "192.0.2.9:4000 true"]
        );
    }
}
