//! Finds the peer of each packet. The protocol and all cryptography are boringtun's; its own device cannot change a peer.

use crate::wireguard::{DeviceChange, DevicePeer, DeviceState, PrivateKey};
use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Packet, Tunn, TunnResult};
use boringtun::x25519;
use ipnet::IpNet;
use skep_model::node_link::PublicKey;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// Above this rate, a sender must prove its address with a cookie. Each handshake is counted twice.
const HANDSHAKES_PER_SECOND: u64 = 1000;
/// boringtun counts a peer's sessions in the lowest bits of a packet's index.
const SESSION_BITS: u32 = 8;
const BUFFER_BYTES: usize = 4096;

pub(super) trait Output {
    fn send(&mut self, datagram: &[u8], to: SocketAddr);
    /// Passes a decrypted packet to the host.
    fn deliver(&mut self, packet: &[u8]);
}

struct Peer {
    tunnel: Box<Tunn>,
    state: DevicePeer,
}

pub(super) struct Sessions {
    private: x25519::StaticSecret,
    public: x25519::PublicKey,
    limiter: Arc<RateLimiter>,
    peers: BTreeMap<u32, Peer>,
    indices: BTreeMap<PublicKey, u32>,
    /// The allowed ranges, which do not overlap, by their first address.
    routes: BTreeMap<IpAddr, (IpNet, u32)>,
    buffer: Vec<u8>,
}

impl Sessions {
    pub(super) fn new(key: PrivateKey) -> Self {
        let private = x25519::StaticSecret::from(key);
        let public = x25519::PublicKey::from(&private);
        Self {
            limiter: Arc::new(RateLimiter::new(&public, HANDSHAKES_PER_SECOND)),
            private,
            public,
            peers: BTreeMap::new(),
            indices: BTreeMap::new(),
            routes: BTreeMap::new(),
            buffer: vec![0; BUFFER_BYTES],
        }
    }

    pub(super) fn apply(&mut self, change: DeviceChange) {
        match change {
            DeviceChange::Reset(key) => *self = Self::new(key),
            DeviceChange::RemovePeer(key) => {
                let Some(index) = self.indices.remove(&key) else { return };
                self.peers.remove(&index);
                self.routes.retain(|_, (_, owner)| *owner != index);
            }
            DeviceChange::SetPeer { key, endpoint, allowed } => {
                let mut random = std::iter::repeat_with(|| rand::random::<u32>() >> SESSION_BITS);
                let free = || random.find(|index| !self.peers.contains_key(index)).expect("the sequence is endless");
                let index = *self.indices.entry(key).or_insert_with(free);
                let peer = self.peers.entry(index).or_insert_with(|| {
                    let tunnel =
                        Tunn::new(self.private.clone(), key.into(), None, None, index, Some(self.limiter.clone()));
                    Peer { tunnel: Box::new(tunnel), state: DevicePeer::default() }
                });
                peer.state.endpoint = endpoint.or(peer.state.endpoint);
                if let Some(allowed) = allowed {
                    self.routes.retain(|_, (_, owner)| *owner != index);
                    self.routes.extend(allowed.iter().map(|range| (range.network(), (*range, index))));
                    peer.state.allowed = allowed;
                }
            }
        }
    }

    pub(super) fn state(&self) -> DeviceState {
        let peers = self.indices.iter().map(|(key, index)| (*key, self.peers[index].state.clone())).collect();
        DeviceState { key: Some(self.public.to_bytes()), peers }
    }

    pub(super) fn encrypt(&mut self, packet: &[u8], output: &mut impl Output) {
        if let Some(destination) = Tunn::dst_address(packet)
            && let Some((_, (range, index))) = self.routes.range(..=destination).next_back()
            && range.contains(&destination)
            && let Some(peer) = self.peers.get_mut(index)
            && let Some(endpoint) = peer.state.endpoint
            && let TunnResult::WriteToNetwork(datagram) = peer.tunnel.encapsulate(packet, &mut self.buffer)
        {
            output.send(datagram, endpoint);
        }
    }

    /// Ignores whatever is not an authentic datagram of a peer.
    pub(super) fn decrypt(&mut self, datagram: &[u8], from: SocketAddr, output: &mut impl Output) {
        let packet = match self.limiter.verify_packet(Some(from.ip()), datagram, &mut self.buffer) {
            Ok(packet) => packet,
            Err(TunnResult::WriteToNetwork(cookie)) => return output.send(cookie, from),
            Err(_) => return,
        };
        let Some(peer) = self.index_of_sender(&packet).and_then(|index| self.peers.get_mut(&index)) else { return };
        let is_allowed = |source: IpAddr| peer.state.allowed.iter().any(|range| range.contains(&source));
        let is_cookie = |bytes: &[u8]| matches!(Tunn::parse_incoming_packet(bytes), Ok(Packet::PacketCookieReply(_)));
        match peer.tunnel.decapsulate(Some(from.ip()), datagram, &mut self.buffer) {
            TunnResult::Err(_) => return,
            TunnResult::WriteToTunnelV4(packet, source) if is_allowed(source.into()) => output.deliver(packet),
            TunnResult::WriteToTunnelV6(packet, source) if is_allowed(source.into()) => output.deliver(packet),
            // A cookie, in either direction, does not prove who the sender is.
            TunnResult::WriteToNetwork(cookie) if is_cookie(cookie) => return output.send(cookie, from),
            TunnResult::Done if is_cookie(datagram) => return,
            TunnResult::WriteToNetwork(response) => output.send(response, from),
            _ => {}
        }
        peer.state.endpoint = Some(from);
        peer.state.received_bytes += datagram.len() as u64;
        if !matches!(packet, Packet::HandshakeInit(_)) {
            while let TunnResult::WriteToNetwork(queued) = peer.tunnel.decapsulate(None, &[], &mut self.buffer) {
                output.send(queued, from);
            }
        }
    }

    fn index_of_sender(&self, packet: &Packet<'_>) -> Option<u32> {
        let session = match packet {
            Packet::HandshakeInit(start) => {
                let sender = parse_handshake_anon(&self.private, &self.public, start).ok()?;
                return self.indices.get(&sender.peer_static_public).copied();
            }
            Packet::HandshakeResponse(response) => response.receiver_idx,
            Packet::PacketCookieReply(cookie) => cookie.receiver_idx,
            Packet::PacketData(data) => data.receiver_idx,
        };
        Some(session >> SESSION_BITS)
    }

    pub(super) fn update_timers(&mut self, output: &mut impl Output) {
        self.limiter.reset_count();
        for peer in self.peers.values_mut() {
            if let TunnResult::WriteToNetwork(datagram) = peer.tunnel.update_timers(&mut self.buffer)
                && let Some(endpoint) = peer.state.endpoint
            {
                output.send(datagram, endpoint);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Wire {
        datagrams: Vec<(Vec<u8>, SocketAddr)>,
        delivered: usize,
    }

    impl Output for Wire {
        fn send(&mut self, datagram: &[u8], to: SocketAddr) {
            self.datagrams.insert(0, (datagram.to_vec(), to));
        }

        fn deliver(&mut self, _: &[u8]) {
            self.delivered += 1;
        }
    }

    fn endpoint(number: u8) -> SocketAddr {
        ([192, 0, 2, 1], number.into()).into()
    }

    fn pair() -> [Sessions; 2] {
        let mut nodes = [[1; 32], [2; 32]].map(Sessions::new);
        for (own, other) in [(0, 1), (1, 0)] {
            let key = nodes[usize::from(other)].public.to_bytes();
            let allowed = Some([IpAddr::from([10, 0, 0, other]).into()].into());
            nodes[own].apply(DeviceChange::SetPeer { key, endpoint: Some(endpoint(other)), allowed });
        }
        nodes
    }

    fn arrives(nodes: &mut [Sessions; 2], source: u8) -> bool {
        let mut packet = Vec::new();
        etherparse::PacketBuilder::ipv4([10, 0, 0, source], [10, 0, 0, 1], 9)
            .udp(1, 1)
            .write(&mut packet, b"")
            .unwrap();
        let mut wire = Wire::default();
        nodes[0].encrypt(&packet, &mut wire);
        while let Some((datagram, to)) = wire.datagrams.pop() {
            nodes[usize::from(to.port())].decrypt(&datagram, endpoint((to.port() == 0).into()), &mut wire);
        }
        wire.delivered == 1
    }

    #[test]
    fn a_peer_sends_only_from_its_addresses_and_only_until_it_is_removed() {
        let mut nodes = pair();
        assert!(arrives(&mut nodes, 0) && !arrives(&mut nodes, 7));
        let key = nodes[0].public.to_bytes();
        nodes[1].apply(DeviceChange::RemovePeer(key));
        assert!(!arrives(&mut nodes, 0));
    }

    proptest::proptest! {
        #[test]
        fn a_forged_datagram_gets_no_response_and_moves_no_endpoint(kind in 1..5_u8, session in 0..3_u32, rest: Vec<u8>) {
            let mut nodes = pair();
            assert!(arrives(&mut nodes, 0));
            let index = nodes[0].peers.keys().next().unwrap() << SESSION_BITS | session;
            let mut wire = Wire::default();
            nodes[0].decrypt(&[&[kind, 0, 0, 0], &index.to_le_bytes(), &rest[..]].concat(), endpoint(9), &mut wire);
            assert!(wire.datagrams.is_empty() && wire.delivered == 0 && arrives(&mut nodes, 0));
        }
    }
}
