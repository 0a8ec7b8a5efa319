//! Packets that wait to be encrypted. Their senders take turns, so that a flood from one task loses its own packets,
//! and not those of other tasks or the probes between the nodes.

use crate::nft::expression::PROTOCOL_UDP;
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

const PACKETS_MAX: usize = 1024;
/// Offsets from the UDP header of a VXLAN packet.
const VNI_OFFSET: usize = 12;
const INNER_IP_OFFSET: usize = 30;

/// Ports are left out, because a flood may use many.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Sender {
    vni: Option<[u8; 3]>,
    source: IpAddr,
    protocol: u8,
}

#[derive(Default)]
pub(super) struct Backlog {
    /// No queue is empty.
    queues: BTreeMap<Option<Sender>, VecDeque<Vec<u8>>>,
    turns: VecDeque<Option<Sender>>,
    packets: usize,
}

impl Backlog {
    pub(super) fn is_empty(&self) -> bool {
        self.packets == 0
    }

    /// Drops the packet if its sender already has as many packets waiting as there are free places. One sender can
    /// thus fill only half of the backlog.
    pub(super) fn push(&mut self, packet: &[u8]) {
        let sender = find_sender(packet);
        let waiting = self.queues.get(&sender).map_or(0, VecDeque::len);
        if waiting >= PACKETS_MAX - self.packets {
            return;
        }
        if waiting == 0 {
            self.turns.push_back(sender);
        }
        self.queues.entry(sender).or_default().push_back(packet.to_vec());
        self.packets += 1;
    }

    pub(super) fn pop(&mut self) -> Option<Vec<u8>> {
        let sender = self.turns.pop_front()?;
        let queue = self.queues.get_mut(&sender)?;
        let packet = queue.pop_front()?;
        self.packets -= 1;
        if queue.is_empty() {
            self.queues.remove(&sender);
        } else {
            self.turns.push_back(sender);
        }
        Some(packet)
    }
}

/// All UDP in the link is VXLAN. A packet that is misread only waits in another queue.
fn find_sender(packet: &[u8]) -> Option<Sender> {
    let (host, payload) = split_ip_header(packet)?;
    if host.protocol == PROTOCOL_UDP
        && let Some((task, _)) = payload.get(INNER_IP_OFFSET..).and_then(split_ip_header)
    {
        return Some(Sender { vni: payload[VNI_OFFSET..].first_chunk().copied(), ..task });
    }
    Some(host)
}

fn split_ip_header(packet: &[u8]) -> Option<(Sender, &[u8])> {
    if let Ok(header) = etherparse::Ipv4HeaderSlice::from_slice(packet) {
        let sender = Sender { vni: None, source: header.source().into(), protocol: header.protocol().0 };
        return Some((sender, &packet[header.slice().len()..]));
    }
    let header = etherparse::Ipv6HeaderSlice::from_slice(packet).ok()?;
    let sender = Sender { vni: None, source: header.source().into(), protocol: header.next_header().0 };
    Some((sender, &packet[header.slice().len()..]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use etherparse::PacketBuilder;

    fn packet_of(task: u8, port: u16) -> Vec<u8> {
        let mut vxlan = vec![8, 0, 0, 0, 0, 16, 1, 0];
        let frame = PacketBuilder::ethernet2([2; 6], [4; 6]).ipv4([10, 0, 1, task], [10, 0, 1, 99], 64);
        frame.udp(port, 80).write(&mut vxlan, b"").unwrap();
        let mut packet = Vec::new();
        PacketBuilder::ipv6([1; 16], [2; 16], 64).udp(port, 4789).write(&mut packet, &vxlan).unwrap();
        packet
    }

    #[test]
    fn floods_from_many_ports_neither_drop_nor_delay_another_task() {
        let mut backlog = Backlog::default();
        for port in 0..2000 {
            backlog.push(&packet_of(1, port));
            backlog.push(&packet_of(2, port));
        }
        backlog.push(&packet_of(3, 0));
        let sent: Vec<_> = std::iter::from_fn(|| backlog.pop()).collect();
        assert_eq!(sent[..4], [packet_of(1, 0), packet_of(2, 0), packet_of(3, 0), packet_of(1, 1)]);
        assert!(sent.len() <= PACKETS_MAX && backlog.is_empty());
    }

    proptest::proptest! {
        #[test]
        fn a_malformed_packet_passes_unchanged(length in 0..106_usize, rest: Vec<u8>) {
            let packet: Vec<u8> = packet_of(1, 1).into_iter().take(length).chain(rest).collect();
            let mut backlog = Backlog::default();
            backlog.push(&packet);
            assert_eq!(backlog.pop(), Some(packet));
        }
    }
}
