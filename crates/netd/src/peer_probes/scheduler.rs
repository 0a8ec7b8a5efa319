//! Decides which frames to send on each tick, and draws conclusions from the frames that arrive. Does no I/O.
//!
//! Each kind of frame has a budget per tick. With more peers than a budget covers, intervals grow instead of the cost.

use super::deadline_queue::DeadlineQueue;
use super::path_state::{ProbeResponseKind, Reachability, TICKS_PER_SECOND, Ticks, TunnelProbeState};
use super::targets::{PeersByMac, ProbeTarget};
use crate::backend_health::{ProbeResults, TunnelPath};
use crate::probe_frames::{PeerStatusMessage, ReceivedFrame};
use skep_model::id::{NetworkId, TaskId};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

mod reports;
#[cfg(test)]
mod tests;

/// Interval between probes to another node that runs backends of this node's load balancers. Successive probes rotate
/// through the networks on which that node has backends.
const PROBE_INTERVAL: Ticks = 5;
/// Largest number of peer nodes at which each is still probed every [`PROBE_INTERVAL`]. With more peers the interval
/// grows, which limits how many probes a node sends and receives.
const FULL_RATE_PEERS: u64 = 250;
/// Maximum factor by which probe intervals are lengthened for a node that many other nodes probe.
const SLOWDOWN_MAX: u64 = 40;
const RETRIES_PER_TICK: usize = 100;
/// Interval of the full check that every tunnel gets, even one that leads to no load balancer backend. The check
/// consists of an MTU-sized probe, a small probe and a status message ([`PeerStatusMessage`]).
const FULL_CHECK_INTERVAL: Ticks = 10 * TICKS_PER_SECOND;
const FULL_CHECKS_PER_TICK: usize = 10;
const ANNOUNCEMENTS_PER_TICK: usize = 50;
/// After a task on this node ends, netd tells the other nodes so that they stop using it. For this long, it repeats
/// that message at short intervals in case of packet loss.
const ANNOUNCEMENT_REPEATS_FOR: Ticks = TICKS_PER_SECOND;
/// How long this node keeps telling other nodes that one of its tasks has ended, after the managers have removed the
/// task from the load balancer backends. A node that is cut off from the managers would not learn of it otherwise.
const ENDED_TASK_RETENTION: Ticks = 30 * TICKS_PER_SECOND;
/// Maximum number of ended tasks listed in one [`PeerStatusMessage`], so that it fits a frame of 1,000 bytes.
const TASKS_PER_NOTICE: usize = 32;
const NOTICES_PER_ANNOUNCEMENT: usize = 8;
/// Maximum time between a probe and its response. Later responses are ignored.
const RESPONSE_AGE_MAX: Ticks = 5 * TICKS_PER_SECOND;

pub(super) enum OutgoingFrame {
    Probe { token: u32, packet_bytes: u32 },
    Notice(PeerStatusMessage),
}

pub(super) trait FrameSender {
    /// Sends `frame` through the tunnel `path` to `target`. Returns false if sending failed locally, in which case a
    /// missing response must not count against the peer.
    fn send(&mut self, path: &TunnelPath, target: &ProbeTarget, frame: OutgoingFrame) -> bool;
}

struct ProbedPath {
    id: TunnelPath,
    target: ProbeTarget,
    state: TunnelProbeState,
}

#[derive(Default)]
struct ProbedPeer {
    paths: Vec<ProbedPath>,
    /// Number of periodic probes sent to this peer, used to choose among its tunnels in round-robin order.
    regular_probes: usize,
    /// Number of nodes that might be probing this peer, according to the peer's last status message.
    peer_count: u64,
}

#[derive(Default)]
pub(super) struct ProbeScheduler {
    now: Ticks,
    /// A random offset added to each probe's token, the number that a response must echo. It keeps external clients of
    /// the routing mesh from guessing a token and forging a response.
    token_offset: u32,
    peers: BTreeMap<IpAddr, ProbedPeer>,
    peers_by_mac: PeersByMac,
    regular_probes: DeadlineQueue<IpAddr>,
    /// The other nodes that have not answered a probe yet, ordered by when to probe them again.
    retries: DeadlineQueue<IpAddr>,
    full_checks: DeadlineQueue<TunnelPath>,
    /// The tunnels through which this node must send the list of its ended tasks, ordered by due time.
    announcements: DeadlineQueue<TunnelPath>,
    last_task_end: Ticks,
    /// This node's ended tasks, each with the time until which it is announced to other nodes.
    ended_local_tasks: BTreeMap<TaskId, Ticks>,
    ended_remote_tasks: BTreeSet<TaskId>,
    /// The probe results last passed to the load balancers. Initially those that the previous netd process saved.
    results: ProbeResults,
    results_are_outdated: bool,
    losses: u64,
}

impl ProbeScheduler {
    /// Creates a scheduler that resumes from the `results` of the previous netd.
    pub(super) fn new(results: ProbeResults, token_offset: u32) -> Self {
        Self { ended_remote_tasks: results.ended_tasks.clone(), results, token_offset, ..Self::default() }
    }

    pub(super) fn has_peers(&self) -> bool {
        !self.peers.is_empty()
    }

    pub(super) fn peers_by_mac(&self) -> &PeersByMac {
        &self.peers_by_mac
    }

    /// Replaces the set of tunnels to probe. Tunnels that were already being probed keep their state.
    pub(super) fn set_targets(&mut self, targets: BTreeMap<TunnelPath, ProbeTarget>) {
        let listed = targets.values().flat_map(|target| &target.tasks);
        self.ended_remote_tasks = listed.filter(|task| self.ended_remote_tasks.contains(*task)).cloned().collect();
        let previous = self.peers.values_mut().flat_map(|peer| peer.paths.drain(..));
        let mut previous: BTreeMap<_, _> = previous.map(|path| (path.id, (path.target, path.state))).collect();
        self.peers_by_mac.clear();
        for (id, target) in targets {
            let mut state = match previous.remove(&id) {
                Some((old, _)) if target.must_reset_probe_history(&old) => {
                    TunnelProbeState::new(Reachability::Reachable, false)
                }
                // The node has just reconnected to the managers, so its earlier silence is outdated.
                Some((old, _)) if target.must_respond && !old.must_respond && old.tasks.is_empty() => {
                    self.full_checks.schedule(id.clone(), self.now);
                    TunnelProbeState::new(Reachability::Reachable, true)
                }
                // The check also tells the peer the new MTU.
                Some((old, mut state)) if target.needs_new_mtu_check(&old) => {
                    self.full_checks.schedule(id.clone(), self.now);
                    state.forget_full_size_probes();
                    state
                }
                Some((_, state)) => state,
                None => TunnelProbeState::new(self.last_reported_reachability(&id), target.must_respond),
            };
            state.expects_responses |= target.must_respond;
            if !self.full_checks.contains(&id) {
                self.full_checks.schedule(id.clone(), self.now);
            }
            if !target.tasks.is_empty() && !self.regular_probes.contains(&id.peer) {
                self.regular_probes.schedule(id.peer, self.now);
            }
            self.peers_by_mac.entry(id.network.clone()).or_default().insert(target.addresses.peer_mac, id.peer);
            self.peers.entry(id.peer).or_default().paths.push(ProbedPath { id, target, state });
        }
        self.peers.retain(|_, peer| !peer.paths.is_empty());
        self.results_are_outdated = true;
    }

    fn last_reported_reachability(&self, path: &TunnelPath) -> Reachability {
        if self.results.lost_paths.contains(path) {
            Reachability::Lost
        } else if self.results.silent_paths.contains(path) {
            Reachability::Silent
        } else {
            Reachability::Reachable
        }
    }

    /// Records the local `tasks` that have ended but that the managers still list as backends. If any is new, schedules
    /// an announcement to all other nodes.
    pub(super) fn set_ended_local_tasks(&mut self, tasks: &BTreeSet<TaskId>) {
        if tasks.iter().any(|task| !self.ended_local_tasks.contains_key(task)) {
            self.last_task_end = self.now;
            for path in self.peers.values().flat_map(|peer| &peer.paths) {
                self.announcements.schedule(path.id.clone(), self.now);
            }
        }
        for expiry in self.ended_local_tasks.values_mut() {
            *expiry = (*expiry).min(self.now + ENDED_TASK_RETENTION);
        }
        self.ended_local_tasks.extend(tasks.iter().map(|task| (task.clone(), Ticks::MAX)));
    }

    /// Handles a frame that has arrived on `network` from the MAC address `source`.
    pub(super) fn receive(
        &mut self,
        network: &NetworkId,
        source: [u8; 6],
        frame: ReceivedFrame,
        sender: &mut impl FrameSender,
    ) {
        let Some(peer) = self.peers_by_mac.get(network).and_then(|peers| peers.get(&source)).copied() else { return };
        match frame {
            ReceivedFrame::ProbeResponse(token) => {
                let is_full_size = token.wrapping_sub(self.token_offset) % 2 == 1;
                let kind = if is_full_size { ProbeResponseKind::FullSizeProbe } else { ProbeResponseKind::SmallProbe };
                self.receive_response(peer, network, kind, token, sender);
            }
            ReceivedFrame::Notice(notice) => self.receive_notice(peer, network, notice, sender),
        }
    }

    fn receive_notice(
        &mut self,
        address: IpAddr,
        network: &NetworkId,
        notice: PeerStatusMessage,
        sender: &mut impl FrameSender,
    ) {
        let token = self.token();
        let reply = PeerStatusMessage { echo_reply: notice.echo_request, ..self.empty_notice() };
        let Some(peer) = self.peers.get_mut(&address) else { return };
        peer.peer_count = notice.peer_count;
        for task in notice.ended_tasks {
            // A node can withdraw only its own tasks.
            if peer.paths.iter().any(|path| path.target.tasks.contains(&task)) {
                self.results_are_outdated |= self.ended_remote_tasks.insert(task);
            }
        }
        let Some(path) = peer.path_for_network_mut(network) else { return };
        path.state.record_notice(notice.mtu, self.now);
        // A lost path without backends would otherwise wait for its next full check.
        if path.state.reachability == Reachability::Lost {
            path.send_small_probe(token, self.now, sender);
        }
        if reply.echo_reply.is_some() {
            path.send_notice(reply, sender);
        }
        if let Some(token) = notice.echo_reply {
            self.receive_response(address, network, ProbeResponseKind::Echo, token, sender);
        }
    }

    fn receive_response(
        &mut self,
        address: IpAddr,
        network: &NetworkId,
        kind: ProbeResponseKind,
        token: u32,
        sender: &mut impl FrameSender,
    ) {
        let current_token = self.token();
        let age = Ticks::from(current_token.wrapping_sub(token)).div_ceil(2);
        let Some(sent) = self.now.checked_sub(age).filter(|_| age <= RESPONSE_AGE_MAX) else { return };
        let Some(peer) = self.peers.get_mut(&address) else { return };
        let Some(path) = peer.path_for_network_mut(network) else { return };
        let was_reachable = path.state.reachability == Reachability::Reachable;
        path.state.record_response(kind, sent, self.now);
        if path.state.is_mtu_problem_suspected() {
            self.full_checks.schedule(path.id.clone(), self.now + TICKS_PER_SECOND / 2);
        }
        if was_reachable {
            return;
        }
        self.results_are_outdated = true;
        // The peer has missed any announcements, and its other paths have probably recovered too.
        self.announcements.schedule(path.id.clone(), self.now);
        let is_first = peer.paths.iter().filter(|path| path.state.reachability == Reachability::Reachable).count() == 1;
        for other in peer.paths.iter_mut().filter(|other| is_first && other.id.network != *network) {
            other.send_small_probe(current_token, self.now, sender);
        }
    }

    /// Sends the frames that are due, and advances the time by one tick.
    pub(super) fn tick(&mut self, sender: &mut impl FrameSender) {
        self.ended_local_tasks.retain(|_, expiry| *expiry > self.now);
        // Full checks come first, so that a full-size probe precedes every small probe of the same tick.
        for _ in 0..FULL_CHECKS_PER_TICK {
            let Some(path) = self.full_checks.pop_earliest_expired(self.now) else { break };
            self.send_mtu_probe_and_status(path, sender);
        }
        let mut retries = 0;
        while retries < RETRIES_PER_TICK
            && let Some(peer) = self.retries.pop_earliest_expired(self.now)
        {
            retries += self.retry_unanswered_probes(peer, sender);
        }
        for _ in 0..FULL_RATE_PEERS / PROBE_INTERVAL {
            let Some(peer) = self.regular_probes.pop_earliest_expired(self.now) else { break };
            self.send_periodic_probe(peer, sender);
        }
        let mut notices = 0;
        while notices < ANNOUNCEMENTS_PER_TICK
            && let Some(path) = self.announcements.pop_earliest_expired(self.now)
        {
            notices += self.send_notices(&path, sender);
            if self.now < self.last_task_end + ANNOUNCEMENT_REPEATS_FOR {
                self.announcements.schedule(path, self.now + PROBE_INTERVAL);
            }
        }
        self.now += 1;
    }

    fn send_mtu_probe_and_status(&mut self, id: TunnelPath, sender: &mut impl FrameSender) {
        let token = self.token();
        let Some(peer) = self.peers.get_mut(&id.peer) else { return };
        let interval = FULL_CHECK_INTERVAL * peer.slowdown();
        let Some(path) = peer.path_for_network_mut(&id.network) else { return };
        let probe = OutgoingFrame::Probe { token: token.wrapping_add(1), packet_bytes: path.target.network.mtu };
        if sender.send(&id, &path.target, probe) {
            path.state.record_full_size_probe(self.now);
        }
        path.send_small_probe(token, self.now, sender);
        self.retries.schedule(id.peer, self.now + 1);
        self.send_notices(&id, sender);
        self.full_checks.schedule(id, self.now + interval);
    }

    /// For each tunnel to the node at `address` that has an overdue probe response, updates its reachability and probes
    /// it again. Returns the number of probes attempted.
    fn retry_unanswered_probes(&mut self, address: IpAddr, sender: &mut impl FrameSender) -> usize {
        let now = self.now;
        let token = self.token();
        let echo_request = PeerStatusMessage { echo_request: Some(token), ..self.empty_notice() };
        let Some(peer) = self.peers.get_mut(&address) else { return 0 };
        let is_overdue =
            |path: &ProbedPath| path.state.is_waiting() && path.state.time_since_response_was_due(now).is_some();
        // When one path fails the whole node may be gone, so its other paths do not wait for their turn.
        let is_suspect =
            peer.paths.iter().any(|path| is_overdue(path) && path.state.reachability == Reachability::Reachable);
        let was_avoided = peer.has_unreachable_backends();
        let mut probes = 0;
        for path in &mut peer.paths {
            if is_overdue(path) {
                let reachability = path.state.assess(now);
                if path.send_small_probe(token, now, sender) {
                    self.results_are_outdated |= reachability != path.state.reachability;
                    path.state.reachability = reachability;
                    path.send_notice(echo_request.clone(), sender);
                }
                probes += 1;
            } else if is_suspect && !path.state.is_waiting() {
                path.send_small_probe(token, now, sender);
                probes += 1;
            }
        }
        self.losses += u64::from(!was_avoided && peer.has_unreachable_backends());
        if peer.paths.iter().any(|path| path.state.is_waiting()) {
            self.retries.schedule(address, now + 1);
        }
        probes
    }

    fn send_periodic_probe(&mut self, address: IpAddr, sender: &mut impl FrameSender) {
        let token = self.token();
        let echo_request = PeerStatusMessage { echo_request: Some(token), ..self.empty_notice() };
        let Some(peer) = self.peers.get_mut(&address) else { return };
        let interval = PROBE_INTERVAL * peer.slowdown();
        let used_paths = peer.paths.iter().filter(|path| path.has_backends()).count();
        let Some(turn) = peer.regular_probes.checked_rem(used_paths) else { return };
        let Some(path) = peer.paths.iter_mut().filter(|path| path.has_backends()).nth(turn) else { return };
        path.send_small_probe(token, self.now, sender);
        if path.needs_echo_requests() {
            path.send_notice(echo_request, sender);
        }
        peer.regular_probes += 1;
        self.retries.schedule(address, self.now + 1);
        self.regular_probes.schedule(address, self.now + interval);
    }

    /// Sends a [`PeerStatusMessage`] that lists this node's ended tasks through the tunnel `id`, or several if the list is
    /// long. Returns the number of notices.
    fn send_notices(&mut self, id: &TunnelPath, sender: &mut impl FrameSender) -> usize {
        let token = self.token();
        let mut notice = self.empty_notice();
        let Some(path) = self.peers.get_mut(&id.peer).and_then(|peer| peer.path_for_network_mut(&id.network)) else {
            return 0;
        };
        notice.echo_request = path.needs_echo_requests().then_some(token);
        // If not all tasks fit, those that the managers still list matter most.
        let mut tasks: Vec<_> = self.ended_local_tasks.iter().collect();
        tasks.sort_by_key(|(_, expiry)| std::cmp::Reverse(**expiry));
        let count = tasks.len().div_ceil(TASKS_PER_NOTICE).clamp(1, NOTICES_PER_ANNOUNCEMENT);
        let mut tasks = tasks.into_iter().map(|(task, _)| task.clone());
        for _ in 0..count {
            let ended_tasks = tasks.by_ref().take(TASKS_PER_NOTICE).collect();
            path.send_notice(PeerStatusMessage { ended_tasks, ..notice.clone() }, sender);
        }
        count
    }

    /// Returns the token for small probes sent now: a number that encodes the current time and that the response
    /// echoes. MTU-sized probes carry this number plus one.
    fn token(&self) -> u32 {
        self.token_offset.wrapping_add((self.now * 2) as u32)
    }

    fn empty_notice(&self) -> PeerStatusMessage {
        PeerStatusMessage { peer_count: self.peers.len() as u64, ..PeerStatusMessage::default() }
    }
}

impl ProbedPeer {
    fn path_for_network_mut(&mut self, network: &NetworkId) -> Option<&mut ProbedPath> {
        self.paths.iter_mut().find(|path| path.id.network == *network)
    }

    /// Returns the factor by which the intervals between probes to this peer are lengthened. It grows with the number
    /// of nodes that probe the peer, so that thousands of them do not flood it.
    fn slowdown(&self) -> u64 {
        self.peer_count.div_ceil(FULL_RATE_PEERS).clamp(1, SLOWDOWN_MAX)
    }

    fn has_unreachable_backends(&self) -> bool {
        self.paths.iter().any(|path| path.has_backends() && path.state.reachability != Reachability::Reachable)
    }
}

impl ProbedPath {
    fn has_backends(&self) -> bool {
        !self.target.tasks.is_empty()
    }

    /// Whether each periodic probe on this tunnel must be accompanied by an echo request, which the other node's netd
    /// answers even if a firewall drops probes. Normally, echo requests are sent only when a probe is retried. This is
    /// true for tunnels that get no retries: those that are lost, or whose far end is not known to answer.
    fn needs_echo_requests(&self) -> bool {
        self.state.reachability == Reachability::Lost || !self.state.expects_responses
    }

    fn send_small_probe(&mut self, token: u32, now: Ticks, sender: &mut impl FrameSender) -> bool {
        let is_sent = sender.send(&self.id, &self.target, OutgoingFrame::Probe { token, packet_bytes: 0 });
        if is_sent {
            self.state.record_small_probe(now);
        }
        is_sent
    }

    fn send_notice(&self, notice: PeerStatusMessage, sender: &mut impl FrameSender) {
        let notice = PeerStatusMessage { mtu: self.target.network.mtu, ..notice };
        sender.send(&self.id, &self.target, OutgoingFrame::Notice(notice));
    }
}
