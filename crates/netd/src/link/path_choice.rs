//! Chooses the path to one peer: direct, else relayed, else plain. Does no I/O.
//!
//! A path is left only for one that responds. A peer that is down, or whose netd is, therefore keeps its path, and no
//! packet is plain when it returns.

use super::probes::ADMISSION_SIZE;
use super::{SECOND, Ticks};
use skep_model::node_link::LinkPath;
use std::collections::BTreeMap;

const RETRY_INTERVAL: Ticks = 3;
/// A path is dead when a response is this late.
const DEAD_AFTER: Ticks = 15;
/// For this long, a path that has fallen silent is probed at the [`RETRY_INTERVAL`].
const URGENT_FOR: Ticks = 15 * SECOND;
/// How long plain probes must pass, and no others, before a pair gives up a link that has worked.
const DOWNGRADE_AFTER: Ticks = 15 * SECOND;
/// The same for a new pair, plus a second for each endpoint to try.
const FIRST_FALLBACK_AFTER: Ticks = 3 * SECOND;
/// How long a pair may lack its link before that is reported. Where encryption has just become required, plain tunnels
/// stay for this long.
const FAILED_AFTER: Ticks = 10 * SECOND;
/// Covers the time that the peer needs to move its tunnels into the link.
const PLAIN_ACCEPTED_FOR: Ticks = 3 * SECOND;

#[derive(Clone, Copy)]
pub(super) struct Conditions<'a> {
    pub(super) now: Ticks,
    /// The time between probes of a working path.
    pub(super) interval: Ticks,
    pub(super) is_required: bool,
    /// The blocks of the managers that can relay to this peer.
    pub(super) relays: &'a [u8],
    pub(super) endpoint_count: u64,
}

pub(super) struct PathChoice {
    pub(super) path: LinkPath,
    pub(super) round_trip_us: Option<u64>,
    /// Whether the present path loses every large packet.
    pub(super) is_too_narrow: bool,
    created: Ticks,
    responses: BTreeMap<LinkPath, Ticks>,
    next_probe: Ticks,
    only_plain_since: Option<Ticks>,
    has_fallen_back: bool,
    accepts_plain_until: Ticks,
}

impl PathChoice {
    pub(super) fn new(path: LinkPath, now: Ticks) -> Self {
        Self {
            path,
            round_trip_us: None,
            is_too_narrow: false,
            created: now,
            responses: BTreeMap::new(),
            next_probe: now,
            only_plain_since: None,
            has_fallen_back: false,
            accepts_plain_until: 0,
        }
    }

    /// Chooses the path, and returns those to probe now.
    pub(super) fn tick(&mut self, conditions: Conditions<'_>) -> Vec<LinkPath> {
        let Conditions { now, interval, .. } = conditions;
        self.choose(conditions);
        if self.path == LinkPath::Plain {
            self.keep_accepting_plain(now);
        }
        if !self.responds(self.path, now, interval) {
            self.round_trip_us = None;
        }
        if now < self.next_probe {
            return Vec::new();
        }
        let silence = self.silence(self.path, now);
        let is_urgent = (silence > interval + 1 || self.round_trip_us.is_none()) && silence < URGENT_FOR;
        self.next_probe = now + if is_urgent { RETRY_INTERVAL * interval / SECOND } else { interval };
        let mut probed = vec![LinkPath::Direct];
        if self.path != LinkPath::Direct || silence > interval + 1 || self.is_too_narrow {
            probed.extend(conditions.relays.iter().copied().map(LinkPath::Relayed));
            let is_relayed = self.path != LinkPath::Plain && self.round_trip_us.is_some();
            probed.extend((!conditions.is_required && !is_relayed).then_some(LinkPath::Plain));
        }
        probed
    }

    fn choose(&mut self, conditions: Conditions<'_>) {
        let Conditions { now, interval, .. } = conditions;
        let relays = conditions.relays.iter().copied().map(LinkPath::Relayed);
        let present_relay = relays.clone().find(|relay| *relay == self.path);
        // The direct path gets a moment for its handshake.
        let relays = present_relay.into_iter().chain(relays).filter(|_| now >= self.created + SECOND);
        let open = [LinkPath::Direct].into_iter().chain(relays).filter(|it| self.responds(*it, now, interval));
        if let Some(best) = open.min_by_key(|path| self.is_too_narrow && *path == self.path) {
            if self.is_too_narrow && best != self.path {
                // Its small probes still pass, and only large ones may bring it back.
                self.responses.remove(&self.path);
                self.is_too_narrow = false;
            }
            self.path = best;
            self.only_plain_since = None;
            self.has_fallen_back = false;
        } else if conditions.is_required {
            if self.path == LinkPath::Plain && self.has_failed(now) {
                self.path = LinkPath::Connecting;
            }
        } else if self.responds(LinkPath::Plain, now, interval) {
            let delay = match self.path {
                LinkPath::Connecting | LinkPath::Plain => FIRST_FALLBACK_AFTER + conditions.endpoint_count * SECOND,
                LinkPath::Direct | LinkPath::Relayed(_) => DOWNGRADE_AFTER,
            };
            if self.responses[&LinkPath::Plain] >= *self.only_plain_since.get_or_insert(now) + delay {
                self.path = LinkPath::Plain;
                self.has_fallen_back = true;
            }
        } else {
            self.only_plain_since = None;
        }
    }

    /// Returns the size to which a probe of `path` is padded.
    pub(super) fn probe_size(&self, path: LinkPath) -> u32 {
        if path == self.path || path == LinkPath::Plain { 0 } else { ADMISSION_SIZE }
    }

    pub(super) fn record_response(&mut self, path: LinkPath, round_trip_us: u64, now: Ticks) {
        self.responses.insert(path, now);
        if path == self.path {
            self.round_trip_us = Some(round_trip_us);
        }
    }

    /// A request on a better path than the present one shows that it has just opened.
    pub(super) fn record_request(&mut self, path: LinkPath, now: Ticks) {
        if path < self.path || self.round_trip_us.is_none() {
            self.next_probe = self.next_probe.min(now + 1);
        }
    }

    pub(super) fn keep_accepting_plain(&mut self, now: Ticks) {
        self.accepts_plain_until = now + PLAIN_ACCEPTED_FOR;
    }

    pub(super) fn accepts_plain(&self, now: Ticks) -> bool {
        now < self.accepts_plain_until
    }

    pub(super) fn responds(&self, path: LinkPath, now: Ticks, interval: Ticks) -> bool {
        self.responses.contains_key(&path) && self.silence(path, now) <= interval + DEAD_AFTER
    }

    pub(super) fn silence(&self, path: LinkPath, now: Ticks) -> Ticks {
        now - self.responses.get(&path).unwrap_or(&self.created)
    }

    /// Whether no path inside the link has responded for several seconds.
    pub(super) fn has_failed(&self, now: Ticks) -> bool {
        let linked = self.responses.iter().filter(|(path, _)| **path != LinkPath::Plain).map(|(_, at)| *at);
        self.has_fallen_back || now >= linked.max().unwrap_or(self.created) + FAILED_AFTER
    }
}

#[cfg(test)]
mod tests {
    use super::LinkPath::{Connecting, Direct, Plain, Relayed};
    use super::*;

    /// Returns the paths that are chosen, while in each phase the listed ones are open for its seconds.
    fn run(first: LinkPath, is_required: bool, phases: &[(u64, &[LinkPath])]) -> Vec<LinkPath> {
        let mut choice = PathChoice::new(first, 0);
        let mut chosen = vec![first];
        let ticks = phases.iter().flat_map(|(seconds, open)| (0..seconds * SECOND).map(move |_| open));
        for (open, now) in ticks.zip(0..) {
            let conditions = Conditions { now, interval: SECOND, is_required, relays: &[1, 2], endpoint_count: 1 };
            for path in choice.tick(conditions).into_iter().filter(|path| open.contains(path)) {
                choice.record_response(path, 100, now);
            }
            chosen.push(choice.path);
        }
        chosen.dedup();
        chosen
    }

    #[test]
    fn the_best_open_path_is_chosen() {
        let all = [Direct, Relayed(1), Relayed(2), Plain];
        let phases = [(5, &all[..]), (3, &all[1..]), (3, &all[2..]), (20, &all[3..]), (2, &all[..])];
        assert_eq!(run(Connecting, false, &phases), [Connecting, Direct, Relayed(1), Relayed(2), Plain, Direct]);
        assert_eq!(run(Connecting, false, &[(5, &[Plain])]), [Connecting, Plain]);
    }

    #[test]
    fn an_outage_and_a_slow_handshake_after_it_make_nothing_plain() {
        assert_eq!(run(Direct, false, &[(5, &[Direct]), (600, &[]), (10, &[Plain]), (30, &[Direct, Plain])]), [Direct]);
    }

    #[test]
    fn a_narrow_path_is_left_for_a_relay_and_otherwise_kept() {
        for (open, expected) in [(&[Relayed(2), Plain][..], Relayed(2)), (&[Plain], Direct)] {
            let mut choice = PathChoice::new(Direct, 0);
            for now in 0..60 * SECOND {
                choice.is_too_narrow = choice.path == Direct && now > 10 * SECOND;
                let conditions =
                    Conditions { now, interval: SECOND, is_required: false, relays: &[1, 2], endpoint_count: 1 };
                for path in choice.tick(conditions) {
                    if open.contains(&path) || (path == Direct && choice.probe_size(path) == 0) {
                        choice.record_response(path, 100, now);
                    }
                }
            }
            assert_eq!(choice.path, expected);
        }
    }

    #[test]
    fn required_encryption_ends_a_plain_path_and_never_starts_one() {
        assert_eq!(run(Plain, true, &[(60, &[Plain])]), [Plain, Connecting]);
        assert_eq!(run(Plain, true, &[(5, &[Plain]), (5, &[Direct]), (60, &[Plain])]), [Plain, Direct]);
    }
}
