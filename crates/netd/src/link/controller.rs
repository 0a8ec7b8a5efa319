//! One round of the link's thread: brings the device up to date, and sends and receives the probes.

use super::device::{Device, allowed_addresses};
use super::endpoint_search::EndpointSearch;
use super::path_choice::{Conditions, PathChoice};
use super::path_mtu::PathMtu;
use super::probes::{Probe, ProbeSocket};
use super::sockets::{header_bytes, payload_limit};
use super::{SECOND, Ticks};
use crate::kernel_state::IPV6_MTU_MIN;
use crate::link_paths::{ChosenPath, LinkPaths, mtu_in_tunnel};
use crate::wireguard::{DeviceChange, DeviceState, LINK_MTU};
use skep_model::node_link::{DIRECT_BLOCK, InnerAddresses, LinkNode, LinkPath, LinkState, LinkStatus, PairStatus};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

const DEVICE_CHECK_INTERVAL: Ticks = 5;
const DEVICE_RETRY_INTERVAL: Ticks = 3 * SECOND;
const ATTEMPTS_PER_CHECK: usize = 25;
/// With more peers, each is probed less than once a second.
const FULL_RATE_PEERS: u64 = 256;
const WIREGUARD_OVERHEAD_BYTES: u32 = 32;
/// The kernel of a peer whose netd is down still sends errors for the probes, so its link has not failed.
const HEARD_RECENTLY: Ticks = 5 * SECOND;
/// The largest packet of a plain tunnel that must pass before encryption is turned off.
const PLAIN_SIZE_MAX: u32 = 1500;
/// The VXLAN header and the inner Ethernet header.
const VXLAN_FRAME_BYTES: u32 = 22;

struct Peer {
    node: LinkNode,
    choice: PathChoice,
    search: EndpointSearch,
    mtu: PathMtu,
    /// The endpoint to return to if the private one, which is being tried, does not respond.
    public_endpoint: Option<SocketAddr>,
    /// When a full-size probe has last passed outside the link.
    plain_passed_at: Option<Ticks>,
}

pub(super) struct Controller {
    state: Arc<LinkState>,
    device: Device,
    socket: ProbeSocket,
    peers: BTreeMap<u16, Peer>,
    now: Ticks,
    next_device_check: Ticks,
    failure: Option<String>,
}

impl Controller {
    pub(super) fn new(device: Device, state: Arc<LinkState>, paths: &LinkPaths) -> io::Result<Self> {
        let socket = ProbeSocket::open()?;
        let peers = BTreeMap::new();
        let mut controller =
            Self { state: state.clone(), device, socket, peers, now: 0, next_device_check: 0, failure: None };
        controller.set_state(state, paths);
        Ok(controller)
    }

    /// New peers start on their path in `paths`.
    pub(super) fn set_state(&mut self, state: Arc<LinkState>, paths: &LinkPaths) {
        let mut before = std::mem::take(&mut self.peers);
        for node in state.peers.iter().cloned() {
            let first = paths.by_number.get(&node.number).copied().unwrap_or_default();
            let peer = match before.remove(&node.number) {
                Some(known) => Peer { node, ..known },
                None => Peer {
                    node,
                    choice: PathChoice::new(first.path, self.now),
                    search: EndpointSearch::default(),
                    mtu: PathMtu::new(first.mtu),
                    public_endpoint: None,
                    plain_passed_at: None,
                },
            };
            self.peers.insert(peer.node.number, peer);
        }
        self.state = state;
        self.next_device_check = self.now;
    }

    pub(super) fn tick(&mut self) {
        self.now += 1;
        if self.now >= self.next_device_check {
            self.next_device_check = self.now + DEVICE_CHECK_INTERVAL * self.probe_interval() / SECOND;
            let failure = self.update_device().err().map(|error| error.to_string());
            if let Some(error) = &failure {
                self.device.close();
                let is_new = self.failure != failure;
                if is_new {
                    tracing::warn!(error, "the WireGuard link to other nodes is down");
                }
                self.next_device_check = self.now + if self.failure.is_none() { 1 } else { DEVICE_RETRY_INTERVAL };
            }
            self.failure = failure;
        }
        self.probe_paths();
    }

    fn probe_interval(&self) -> Ticks {
        SECOND * (self.peers.len() as u64).div_ceil(FULL_RATE_PEERS)
    }

    fn update_device(&mut self) -> io::Result<()> {
        let observed = self.device.bring_up(&self.state)?;
        let mut changes = self.diff_peers(observed);
        changes.extend(self.search_endpoints());
        changes.extend(self.retry_private_endpoints());
        self.device.apply(&changes)?;
        for change in &changes {
            if let DeviceChange::SetPeer { key, .. } = change
                && let Some(peer) = self.peers.values().find(|peer| peer.node.key == *key)
            {
                self.send_request(peer, LinkPath::Direct, peer.choice.probe_size(LinkPath::Direct));
            }
        }
        self.device.set_path_mtus(&self.state, self.peers.iter().map(|(number, peer)| (*number, peer.mtu.mtu)))
    }

    fn diff_peers(&mut self, mut observed: DeviceState) -> Vec<DeviceChange> {
        let mut changes = Vec::new();
        for Peer { node, search, public_endpoint, .. } in self.peers.values_mut() {
            let allowed = allowed_addresses(&self.state, node);
            let Some(present) = observed.peers.remove(&node.key) else {
                let endpoint = search.begin(&node.endpoints, self.now);
                changes.push(DeviceChange::SetPeer { key: node.key, endpoint, allowed: Some(allowed) });
                continue;
            };
            if public_endpoint.is_none() {
                search.observe(&present, self.now);
            }
            if present.allowed != allowed {
                changes.push(DeviceChange::SetPeer { key: node.key, endpoint: None, allowed: Some(allowed) });
            }
        }
        observed.peers.into_keys().map(DeviceChange::RemovePeer).chain(changes).collect()
    }

    fn search_endpoints(&mut self) -> Vec<DeviceChange> {
        let interval = self.probe_interval();
        let peers = self.peers.values_mut();
        let mut due: Vec<_> =
            peers.filter_map(|peer| Some((peer.search.due_since(self.now, interval)?, peer))).collect();
        due.sort_by_key(|(since, _)| *since);
        let mut changes = Vec::new();
        for (_, Peer { node, search, choice, .. }) in due.into_iter().take(ATTEMPTS_PER_CHECK) {
            let can_wait = choice.round_trip_us.is_some();
            let jitter = rand::random_range(0..=1) * DEVICE_CHECK_INTERVAL;
            let Some(attempt) = search.attempt(&node.endpoints, self.now, can_wait, jitter) else { continue };
            changes.extend(attempt.is_fresh.then_some(DeviceChange::RemovePeer(node.key)));
            let allowed = attempt.is_fresh.then(|| allowed_addresses(&self.state, node));
            changes.push(DeviceChange::SetPeer { key: node.key, endpoint: Some(attempt.endpoint), allowed });
        }
        changes
    }

    fn retry_private_endpoints(&mut self) -> Vec<DeviceChange> {
        let mut changes = Vec::new();
        for Peer { node, search, choice, public_endpoint, .. } in self.peers.values_mut() {
            let silence = choice.silence(LinkPath::Direct, self.now);
            let endpoint = match public_endpoint.take() {
                Some(public) => (silence > 1).then_some(public),
                None if choice.path == LinkPath::Direct && silence <= SECOND => {
                    search.private_endpoint_if_due(&node.endpoints, self.now).inspect(|_| {
                        *public_endpoint = search.known;
                        self.next_device_check = self.now + 1;
                    })
                }
                None => None,
            };
            changes.extend(endpoint.map(|_| DeviceChange::SetPeer { key: node.key, endpoint, allowed: None }));
        }
        changes
    }

    fn probe_paths(&mut self) {
        let now = self.now;
        let interval = self.probe_interval();
        let reached = self.peers.values().filter(|peer| peer.choice.path == LinkPath::Direct);
        let relay_mtus: BTreeMap<u8, u32> =
            reached.filter_map(|peer| Some((peer.node.relay_block?, peer.mtu.mtu))).collect();
        let mut requests = Vec::new();
        for Peer { node, choice, search, mtu, .. } in self.peers.values_mut() {
            let relays: Vec<u8> = relay_mtus.keys().copied().filter(|block| Some(*block) != node.relay_block).collect();
            let endpoint_count = node.endpoints.len() as u64;
            let conditions =
                Conditions { now, interval, is_required: self.state.is_required, relays: &relays, endpoint_count };
            let before = choice.path;
            choice.is_too_narrow = mtu.loses_all_sizes();
            let due = choice.tick(conditions);
            requests.extend(due.into_iter().map(|path| (node.number, path, choice.probe_size(path))));
            if self.state.checks_plain && now.is_multiple_of(interval / 2) {
                let to = SocketAddr::new(node.tunnel, self.state.vxlan_port);
                // Without a route the probe is lost anyway.
                let size = payload_limit(to).map_or(PLAIN_SIZE_MAX, |payload| payload + header_bytes(to));
                // The mesh keeps IPv6's smallest MTU even on a narrower link, where its fragments must pass.
                let least = IPV6_MTU_MIN + VXLAN_FRAME_BYTES + header_bytes(to);
                requests.push((node.number, LinkPath::Plain, size.clamp(least, PLAIN_SIZE_MAX)));
            }
            let path = choice.path;
            if path != before {
                log_new_path(node, before, path);
                *mtu = PathMtu::new(if path == LinkPath::Plain { LINK_MTU } else { mtu.mtu });
            }
            let limit = || match path {
                LinkPath::Relayed(block) => relay_mtus.get(&block).copied(),
                _ => payload_limit(search.known?).ok()?.checked_sub(WIREGUARD_OVERHEAD_BYTES),
            };
            let is_known = path != LinkPath::Direct || search.known.is_some();
            if path != LinkPath::Plain && is_known && choice.responds(path, now, interval) {
                let sizes = mtu.tick(now, || limit().unwrap_or(LINK_MTU));
                requests.extend(sizes.into_iter().map(|size| (node.number, path, size)));
            }
        }
        for (number, path, size) in requests {
            self.send_request(&self.peers[&number], path, size);
        }
    }

    fn send_request(&self, peer: &Peer, path: LinkPath, size: u32) {
        self.send(peer, path, false, (size, self.socket.stamp_us()));
    }

    fn send(&self, peer: &Peer, path: LinkPath, is_response: bool, (size, stamp_us): (u32, u64)) {
        let LinkState { own, inner, vxlan_port, .. } = &*self.state;
        let (source, destination) = match path.block() {
            Some(_) if self.failure.is_some() => return,
            Some(block) => (None, inner.address(block, peer.node.number)),
            None if own.tunnel.is_ipv4() != peer.node.tunnel.is_ipv4() => return,
            None => (Some(own.tunnel), peer.node.tunnel),
        };
        let sends_plain = peer.choice.path == LinkPath::Plain;
        let probe = Probe { is_response, sends_plain, sender: own.number, size, stamp_us };
        self.socket.send(probe, source, SocketAddr::new(destination, *vxlan_port));
    }

    pub(super) fn receive_until(&mut self, deadline: Instant) -> io::Result<()> {
        while let Some((probe, from)) = self.socket.receive(deadline)? {
            self.handle(probe, from);
        }
        Ok(())
    }

    fn handle(&mut self, probe: Probe, from: IpAddr) {
        let (path, number) = match InnerAddresses::split(from).filter(|_| self.state.inner.range().contains(&from)) {
            Some((DIRECT_BLOCK, number)) => (LinkPath::Direct, number),
            Some((block, number)) => (LinkPath::Relayed(block), number),
            None => (LinkPath::Plain, probe.sender),
        };
        let Some(peer) = self.peers.get_mut(&number) else { return };
        if path == LinkPath::Plain && !peer.node.endpoints.contains(&from) {
            return;
        }
        if path != LinkPath::Plain && probe.sends_plain && peer.choice.accepts_plain(self.now) {
            peer.choice.keep_accepting_plain(self.now);
        }
        if !probe.is_response {
            peer.choice.record_request(path, self.now);
            self.send(&self.peers[&number], path, true, (probe.size, probe.stamp_us));
        } else if let Some(round_trip_us) = self.socket.round_trip_us(probe) {
            // The response to a small probe may come after its path was left.
            if probe.size >= peer.choice.probe_size(path) {
                peer.choice.record_response(path, round_trip_us, self.now);
            }
            if path == LinkPath::Plain && probe.size > 0 {
                peer.plain_passed_at = Some(self.now);
            } else if path == peer.choice.path && path != LinkPath::Plain {
                peer.mtu.record_response(probe.size, self.now);
            }
        }
    }

    pub(super) fn paths(&self) -> LinkPaths {
        let chosen = |peer: &Peer| ChosenPath {
            path: peer.choice.path,
            accepts_plain: peer.choice.accepts_plain(self.now),
            mtu: peer.mtu.mtu,
        };
        let by_number = self.peers.iter().map(|(number, peer)| (*number, chosen(peer))).collect();
        LinkPaths { by_number, probe_port: Some(self.socket.port) }
    }

    pub(super) fn status_if_due(&self) -> Option<LinkStatus> {
        (self.now % DEVICE_CHECK_INTERVAL == 1).then(|| LinkStatus {
            implementation: self.device.implementation().to_owned(),
            failure: self.failure.clone(),
            pairs: self.peers.values().map(|peer| self.describe(peer)).collect(),
            ..LinkStatus::default()
        })
    }

    fn describe(&self, Peer { node, choice, search, mtu, plain_passed_at, .. }: &Peer) -> PairStatus {
        let via = match choice.path {
            LinkPath::Connecting => None,
            LinkPath::Direct => search.known.map(|endpoint| endpoint.to_string()),
            LinkPath::Relayed(block) => self.state.relay(block).map(|relay| relay.name.clone()),
            LinkPath::Plain => Some(node.tunnel.to_string()),
        };
        let is_linked = matches!(choice.path, LinkPath::Direct | LinkPath::Relayed(_));
        let is_heard = choice.path == LinkPath::Direct && search.was_heard_within(HEARD_RECENTLY, self.now);
        let is_too_narrow = is_linked && choice.round_trip_us.is_some() && mtu.loses_all_sizes();
        PairStatus {
            name: node.name.clone(),
            tunnel: node.tunnel,
            path: choice.path,
            via: via.unwrap_or_default(),
            round_trip_us: choice.round_trip_us,
            mtu: (is_linked && !is_too_narrow).then(|| mtu_in_tunnel(self.state.inner, mtu.mtu)),
            has_failed: choice.has_failed(self.now) && !is_heard && !node.is_down,
            plain_responds: plain_passed_at.is_some_and(|at| self.now - at <= 2 * self.probe_interval()),
            is_too_narrow,
        }
    }
}

fn log_new_path(node: &LinkNode, before: LinkPath, path: LinkPath) {
    let node = &node.name;
    match (before, path) {
        (_, LinkPath::Plain) => {
            tracing::warn!(node, "the link to another node does not work; traffic is not encrypted")
        }
        (LinkPath::Connecting, _) => tracing::debug!(node, ?path, "the link to another node is up"),
        _ => tracing::info!(node, ?path, "the path to another node has changed"),
    }
}
