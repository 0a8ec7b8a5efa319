//! The scheduler against simulated peers, in simulated time.

use super::*;
use crate::peer_probes::targets::ProbedNetwork;
use crate::probe_frames::FrameAddresses;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use skep_model::network::mac_from_ip;
use skep_model::network_state::peer_health::PeerProblemKind;
use std::net::Ipv4Addr;
use std::sync::Arc;

const NETWORKS: [&str; 3] = ["back", "front", "ingress"];
const MTU: u32 = 1450;

/// Decides whether a frame gets a response.
type Responder = Box<dyn FnMut(&TunnelPath, &OutgoingFrame) -> bool>;

struct SimulatedPeers {
    responds: Responder,
    can_send: bool,
    round_trip: Ticks,
    peer_count: u64,
    now: Ticks,
    responses: BTreeMap<Ticks, Vec<(TunnelPath, ReceivedFrame)>>,
    frames_sent: u64,
    announced: Vec<TaskId>,
}

impl FrameSender for SimulatedPeers {
    fn send(&mut self, path: &TunnelPath, _: &ProbeTarget, frame: OutgoingFrame) -> bool {
        self.frames_sent += 1;
        if self.can_send && (self.responds)(path, &frame) {
            let response = match frame {
                OutgoingFrame::Probe { token, .. } => ReceivedFrame::ProbeResponse(token),
                OutgoingFrame::Notice(sent) => {
                    self.announced.extend(sent.ended_tasks);
                    let peer_count = self.peer_count;
                    ReceivedFrame::Notice(PeerStatusMessage { echo_reply: sent.echo_request, peer_count, ..notice() })
                }
            };
            self.responses.entry(self.now + self.round_trip).or_default().push((path.clone(), response));
        }
        self.can_send
    }
}

struct Simulation {
    scheduler: ProbeScheduler,
    peers: SimulatedPeers,
}

fn notice() -> PeerStatusMessage {
    PeerStatusMessage { mtu: MTU, ..PeerStatusMessage::default() }
}

fn peer_ip(number: u32) -> Ipv4Addr {
    Ipv4Addr::from(0x0a00_0001 + number)
}

fn targets(peers: u32, must_respond: bool) -> BTreeMap<TunnelPath, ProbeTarget> {
    let mut targets = BTreeMap::new();
    for name in NETWORKS {
        let network = Arc::new(ProbedNetwork { name: name.into(), mtu: MTU, ..ProbedNetwork::default() });
        for number in 0..peers {
            let peer_ip = peer_ip(number);
            let peer_mac = mac_from_ip(peer_ip.into());
            let addresses =
                FrameAddresses { own_mac: [0; 6], own_ip: Ipv4Addr::LOCALHOST, peer_mac, peer_ip, peer_port: 9 };
            let tasks = [format!("task{number}").into()].into();
            let target = ProbeTarget { is_linked: false, network: network.clone(), addresses, must_respond, tasks };
            targets.insert(TunnelPath { peer: peer_ip.into(), network: name.into() }, target);
        }
    }
    targets
}

impl Simulation {
    fn new(peers: u32, must_respond: bool) -> Self {
        // The offset makes the tokens wrap around early in each test.
        let mut scheduler = ProbeScheduler::new(ProbeResults::default(), u32::MAX - 20);
        scheduler.set_targets(targets(peers, must_respond));
        let peers = SimulatedPeers {
            responds: Box::new(|_, _| true),
            can_send: true,
            round_trip: 1,
            peer_count: 1,
            now: 0,
            responses: BTreeMap::new(),
            frames_sent: 0,
            announced: Vec::new(),
        };
        Self { scheduler, peers }
    }

    fn run(
        &mut self,
        ticks: Ticks,
        responds: impl FnMut(&TunnelPath, &OutgoingFrame) -> bool + 'static,
    ) -> &ProbeResults {
        self.peers.responds = Box::new(responds);
        for _ in 0..ticks {
            for (path, frame) in self.peers.responses.remove(&self.peers.now).unwrap_or_default() {
                self.scheduler.receive(&path.network, mac_from_ip(path.peer), frame, &mut self.peers);
            }
            self.scheduler.tick(&mut self.peers);
            self.peers.now += 1;
        }
        self.scheduler.take_probe_results_if_changed();
        &self.scheduler.results
    }

    fn notice_from_first_peer(&mut self, notice: PeerStatusMessage) {
        for network in NETWORKS {
            let frame = ReceivedFrame::Notice(notice.clone());
            self.scheduler.receive(&network.into(), mac_from_ip(peer_ip(0).into()), frame, &mut self.peers);
        }
    }

    fn problems(&self) -> Vec<PeerProblemKind> {
        self.scheduler.peer_health().problems.iter().map(|problem| problem.kind).collect()
    }
}

fn all_but_first_peer(path: &TunnelPath, _: &OutgoingFrame) -> bool {
    path.peer != peer_ip(0)
}

#[test]
fn a_vanished_peer_is_silent_within_two_seconds_and_lost_after_five() {
    for phase in 0..15 {
        let mut simulation = Simulation::new(100, true);
        simulation.run(40 + phase, |_, _| true);
        let results = simulation.run(16, all_but_first_peer);
        assert_eq!(results.silent_paths.len(), NETWORKS.len());
        assert!(results.unreachable_tasks.values().all(|tasks| *tasks == ["task0".into()].into()));
        assert!(simulation.run(35, all_but_first_peer).lost_paths.is_empty());
        assert_eq!(simulation.run(6, all_but_first_peer).lost_paths.len(), NETWORKS.len());
        assert_eq!(simulation.problems(), [PeerProblemKind::Unreachable]);
        assert_eq!(*simulation.run(8, |_, _| true), ProbeResults::default());
        assert_eq!(simulation.scheduler.losses, 1);
    }
}

#[test]
fn distant_peers_on_a_lossy_link_are_never_dropped() {
    let mut simulation = Simulation::new(10, true);
    simulation.peers.round_trip = 3;
    let mut random = StdRng::seed_from_u64(1);
    simulation.run(600 * TICKS_PER_SECOND, move |_, _| random.random_bool(0.9));
    assert_eq!(simulation.scheduler.losses, 0);
}

#[test]
fn a_response_from_either_the_kernel_or_netd_is_enough() {
    for kernel_responds in [true, false] {
        let responds = move |_: &TunnelPath, frame: &OutgoingFrame| {
            matches!(frame, OutgoingFrame::Probe { .. }) == kernel_responds
        };
        let mut simulation = Simulation::new(1, true);
        simulation.run(1000, responds);
        assert_eq!((simulation.scheduler.losses, simulation.problems()), (0, Vec::new()));
        simulation.run(100, |_, _| false);
        assert_eq!(*simulation.run(20, responds), ProbeResults::default());
    }
}

#[test]
fn a_peer_of_an_older_version_is_judged_only_after_it_has_responded() {
    let mut simulation = Simulation::new(1, false);
    assert!(simulation.run(200, |_, _| false).silent_paths.is_empty());
    simulation.run(20, |_, _| true);
    assert_eq!(simulation.run(20, |_, _| false).silent_paths.len(), NETWORKS.len());
}

#[test]
fn probes_that_cannot_be_sent_do_not_count() {
    let mut simulation = Simulation::new(1, true);
    simulation.peers.can_send = false;
    assert!(simulation.run(200, |_, _| false).silent_paths.is_empty());
}

#[test]
fn one_broken_network_leaves_the_others_in_use() {
    let mut simulation = Simulation::new(1, true);
    let results = simulation.run(100, |path, _| path.network.as_str() != "front");
    assert_eq!(results.unreachable_tasks.keys().map(NetworkId::as_str).collect::<Vec<_>>(), ["front"]);
    assert!(simulation.scheduler.peer_health().problems[0].other_networks_work);
}

#[test]
fn a_network_that_works_through_esp_does_not_hide_a_closed_udp_port() {
    let mut simulation = Simulation::new(1, true);
    for path in simulation.scheduler.peers.values_mut().flat_map(|peer| &mut peer.paths) {
        Arc::make_mut(&mut path.target.network).encrypted = path.id.network.as_str() == "front";
    }
    simulation.run(100, |path, _| path.network.as_str() == "front");
    assert!(!simulation.scheduler.peer_health().problems[0].other_networks_work);
}

#[test]
fn losing_only_full_size_probes_is_reported_and_removes_nothing() {
    let mut simulation = Simulation::new(1, true);
    let results = simulation.run(50, |_, frame| !matches!(frame, OutgoingFrame::Probe { packet_bytes: MTU, .. }));
    assert_eq!(*results, ProbeResults::default());
    assert_eq!(simulation.problems(), [PeerProblemKind::Mtu]);
    simulation.run(FULL_CHECK_INTERVAL, |_, _| true);
    assert_eq!(simulation.problems(), []);
    simulation.notice_from_first_peer(PeerStatusMessage { mtu: 1350, ..notice() });
    assert_eq!(simulation.problems(), [PeerProblemKind::Mtu]);
}

#[test]
fn full_size_losses_count_only_for_the_path_and_the_size_that_they_had() {
    let changes: [fn(&mut ProbeTarget); 2] =
        [|target| target.is_linked = true, |target| Arc::make_mut(&mut target.network).mtu = MTU + 50];
    let loses_full_size =
        |_: &TunnelPath, frame: &OutgoingFrame| !matches!(frame, OutgoingFrame::Probe { packet_bytes: MTU.., .. });
    for change in changes {
        let mut earlier = targets(1, true);
        earlier.values_mut().for_each(change);
        let mut simulation = Simulation::new(1, true);
        simulation.scheduler.set_targets(earlier);
        simulation.run(50, loses_full_size);

        simulation.scheduler.set_targets(targets(1, true));
        assert_eq!(simulation.problems(), []);
        simulation.run(40, loses_full_size);
        assert_eq!(simulation.problems(), [PeerProblemKind::Mtu], "the new path is checked at once");
    }
}

#[test]
fn a_peer_that_is_heard_but_does_not_respond_stays_unused() {
    let mut simulation = Simulation::new(1, true);
    simulation.run(60, |_, _| false);
    simulation.notice_from_first_peer(notice());
    assert_eq!(simulation.run(1, |_, _| false).lost_paths.len(), NETWORKS.len());
    assert_eq!(simulation.problems(), [PeerProblemKind::OneWay]);
}

#[test]
fn a_restart_keeps_a_lost_peer_unused() {
    let mut simulation = Simulation::new(2, true);
    let saved = simulation.run(60, all_but_first_peer).clone();
    simulation.scheduler = ProbeScheduler::new(saved.clone(), 1000);
    simulation.scheduler.set_targets(targets(2, true));
    assert_eq!(*simulation.run(1, all_but_first_peer), saved);
}

#[test]
fn a_peer_can_withdraw_only_its_own_tasks() {
    let mut simulation = Simulation::new(2, true);
    simulation
        .notice_from_first_peer(PeerStatusMessage { ended_tasks: vec!["task0".into(), "task1".into()], ..notice() });
    assert_eq!(simulation.run(1, |_, _| true).ended_tasks, ["task0".into()].into());
}

#[test]
fn ended_tasks_are_announced_again_after_an_outage() {
    let mut simulation = Simulation::new(1, true);
    let ended: BTreeSet<TaskId> = (0..100).map(|number| format!("own{number}").into()).collect();
    simulation.scheduler.set_ended_local_tasks(&ended);
    simulation.run(30, |_, _| false);
    simulation.run(3, |_, _| true);
    assert_eq!(BTreeSet::from_iter(simulation.peers.announced), ended);
}

#[test]
fn the_rate_of_frames_is_bounded_with_ten_thousand_peers() {
    let mut simulation = Simulation::new(10_000, true);
    simulation.run(10 * TICKS_PER_SECOND, |_, _| true);
    assert!(simulation.peers.frames_sent <= 10 * 800, "{}", simulation.peers.frames_sent);
    simulation.peers.frames_sent = 0;
    simulation.run(10 * TICKS_PER_SECOND, |_, _| false);
    assert!(simulation.peers.frames_sent <= 10 * 3000, "{}", simulation.peers.frames_sent);
}

#[test]
fn a_peer_that_ten_thousand_nodes_probe_is_probed_less_often() {
    let mut simulation = Simulation::new(1, true);
    simulation.peers.peer_count = 10_000;
    simulation.run(2 * FULL_CHECK_INTERVAL, |_, _| true);
    simulation.peers.frames_sent = 0;
    simulation.run(400 * TICKS_PER_SECOND, |_, _| true);
    assert!(simulation.peers.frames_sent * 10_000 / 400 <= 800, "{}", simulation.peers.frames_sent);
}
