//! The failure detector for one tunnel path.
//!
//! Time is counted in ticks of the probing loop and not read from a clock. A netd that is frozen or starved of CPU
//! therefore does not mistake its own pause for the silence of its peers.

use skep_model::network_state::peer_health::PeerProblemKind;

/// A point in time or a duration, counted in iterations of the probing loop, which runs ten times per second.
pub(super) type Ticks = u64;

pub(super) const TICKS_PER_SECOND: Ticks = 10;
/// How long a probe response must be overdue before the load balancers stop sending new connections through the tunnel.
const SILENT_AFTER: Ticks = 9;
/// How long a probe response must be overdue before the open connections through the tunnel are reset.
const LOST_AFTER: Ticks = 5 * TICKS_PER_SECOND;
/// Number of consecutive unanswered probes needed to conclude that a tunnel is down or drops MTU-sized packets.
const MISSED_PROBES_MIN: u32 = 5;
const ROUND_TRIP_MAX: Ticks = 2 * TICKS_PER_SECOND;
/// How long a status message from another node's netd counts as proof that the tunnel from that node to this one works.
/// It is longer than two of the intervals at which such messages are sent.
const NOTICE_VALID_FOR: Ticks = 25 * TICKS_PER_SECOND;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reachability {
    #[default]
    Reachable,
    /// The peer has stopped answering probes, so the tunnel gets no new connections.
    Silent,
    /// The peer has not answered probes for several seconds, so the tunnel's open connections are reset.
    Lost,
}

/// The kind of request that a peer has answered: a small probe, an MTU-sized probe or an echo request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProbeResponseKind {
    SmallProbe,
    FullSizeProbe,
    /// The peer's netd has responded to an echo request.
    Echo,
}

#[derive(Debug, Clone, Default)]
pub(super) struct TunnelProbeState {
    pub(super) reachability: Reachability,
    /// Whether the peer is known to answer probes, so that a missing response indicates a broken tunnel.
    pub(super) expects_responses: bool,
    pub(super) peer_mtu: Option<u32>,
    /// When the oldest probe since the last response was sent.
    waiting_since: Option<Ticks>,
    missed_probes: u32,
    round_trip: Ticks,
    last_notice: Option<Ticks>,
    /// When the last MTU-sized probe was sent. `None` once it has been answered or counted as lost.
    full_size_sent: Option<Ticks>,
    /// Number of consecutive full-size probes that got no response although the small probe sent with them did.
    missed_full_size_probes: u32,
}

impl TunnelProbeState {
    pub(super) fn new(reachability: Reachability, must_respond: bool) -> Self {
        let expects_responses = must_respond || reachability != Reachability::Reachable;
        Self { reachability, expects_responses, round_trip: 1, ..Self::default() }
    }

    pub(super) fn record_small_probe(&mut self, now: Ticks) {
        self.waiting_since.get_or_insert(now);
        self.missed_probes = self.missed_probes.saturating_add(1);
    }

    pub(super) fn record_full_size_probe(&mut self, now: Ticks) {
        self.full_size_sent = Some(now);
    }

    pub(super) fn forget_full_size_probes(&mut self) {
        self.full_size_sent = None;
        self.missed_full_size_probes = 0;
    }

    pub(super) fn record_response(&mut self, kind: ProbeResponseKind, sent: Ticks, now: Ticks) {
        self.reachability = Reachability::Reachable;
        self.expects_responses = true;
        self.waiting_since = None;
        self.missed_probes = 0;
        self.round_trip = (now - sent).clamp(1, ROUND_TRIP_MAX);
        match kind {
            ProbeResponseKind::FullSizeProbe => self.forget_full_size_probes(),
            // The full-size probe was sent first, so its response should have come by now.
            ProbeResponseKind::SmallProbe if self.full_size_sent == Some(sent) => {
                self.full_size_sent = None;
                self.missed_full_size_probes = self.missed_full_size_probes.saturating_add(1);
            }
            ProbeResponseKind::SmallProbe | ProbeResponseKind::Echo => {}
        }
    }

    pub(super) fn record_notice(&mut self, peer_mtu: u32, now: Ticks) {
        self.peer_mtu = Some(peer_mtu);
        self.last_notice = Some(now);
    }

    /// Whether a probe response is outstanding on this tunnel. Always false if the other node is not expected to answer
    /// probes, or if the tunnel has already been declared lost.
    pub(super) fn is_waiting(&self) -> bool {
        self.expects_responses && self.waiting_since.is_some() && self.reachability != Reachability::Lost
    }

    /// Returns for how long a response has been overdue, or `None` if none is due yet.
    pub(super) fn time_since_response_was_due(&self, now: Ticks) -> Option<Ticks> {
        now.checked_sub(self.waiting_since? + self.round_trip)
    }

    /// Returns the tunnel's reachability, made worse if probes have gone unanswered for too long. The result is never
    /// better than the current state, which only a response can improve.
    pub(super) fn assess(&self, now: Ticks) -> Reachability {
        let implied = match self.time_since_response_was_due(now).filter(|_| self.missed_probes >= MISSED_PROBES_MIN) {
            Some(LOST_AFTER..) => Reachability::Lost,
            Some(SILENT_AFTER..) => Reachability::Silent,
            _ => Reachability::Reachable,
        };
        implied.max(self.reachability)
    }

    /// Whether full-size probes have been missed, but too few to rule out ordinary packet loss.
    pub(super) fn is_mtu_problem_suspected(&self) -> bool {
        (1..MISSED_PROBES_MIN).contains(&self.missed_full_size_probes)
    }

    /// Returns the problem to report to the operator. Short outages are not reported.
    pub(super) fn problem(&self, own_mtu: u32, now: Ticks) -> Option<PeerProblemKind> {
        if self.reachability == Reachability::Lost {
            let silent_since = self.waiting_since.unwrap_or(0) + ROUND_TRIP_MAX;
            let is_heard = self.last_notice.is_some_and(|at| at > silent_since && now - at < NOTICE_VALID_FOR);
            return Some(if is_heard { PeerProblemKind::OneWay } else { PeerProblemKind::Unreachable });
        }
        let is_too_large = self.peer_mtu.is_some_and(|peer_mtu| peer_mtu < own_mtu);
        (is_too_large || self.missed_full_size_probes >= MISSED_PROBES_MIN).then_some(PeerProblemKind::Mtu)
    }
}
