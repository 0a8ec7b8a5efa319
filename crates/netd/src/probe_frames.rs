//! The two kinds of frame that netd sends through the tunnels to check on other nodes.
//!
//! A *probe* is a TCP SYN-ACK that belongs to no connection. The other node's kernel responds with a RST whose sequence
//! number repeats the probe's acknowledgement number (RFC 9293, 3.10.7.1). Unlike a ping, this has no rate limit,
//! creates no conntrack entry, and is answered on the routing mesh by versions before 0.4 too.
//!
//! A [`PeerStatusMessage`] goes from netd to netd. It has its own EtherType, which tasks may not send and routed clients
//! cannot.

use etherparse::{EtherType, Ethernet2Header, PacketBuilder, SlicedPacket, TransportSlice};
use nix::libc::{BPF_ABS, BPF_B, BPF_H, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, IPPROTO_TCP, sock_filter};
use serde::{Deserialize, Serialize};
use skep_model::id::TaskId;
use skep_proto::codec;
use std::net::Ipv4Addr;

/// The source port of probes. No real connection uses port 0.
pub const PROBE_SOURCE_PORT: u16 = 0;
/// The EtherType of [`PeerStatusMessage`] frames: IEEE 802's Local Experimental EtherType 1.
pub const NOTICE_ETHER_TYPE: u16 = 0x88b5;
/// Length at which received frames are cut off.
pub const FRAME_BYTES_MAX: usize = 2048;
/// Size of a probe's IP and TCP headers.
const PROBE_HEADER_BYTES: u32 = 40;
const TIME_TO_LIVE: u8 = 64;

/// A classic BPF program that accepts notices and the responses to probes. Jumps count the instructions to skip.
pub const RECEIVE_FILTER: [sock_filter; 9] = [
    instruction(BPF_LD | BPF_H | BPF_ABS, 12, 0, 0), // EtherType
    instruction(BPF_JMP | BPF_JEQ, NOTICE_ETHER_TYPE as u32, 5, 0),
    instruction(BPF_JMP | BPF_JEQ, EtherType::IPV4.0 as u32, 0, 5),
    instruction(BPF_LD | BPF_B | BPF_ABS, 23, 0, 0), // IP protocol
    instruction(BPF_JMP | BPF_JEQ, IPPROTO_TCP as u32, 0, 3),
    instruction(BPF_LD | BPF_H | BPF_ABS, 36, 0, 0), // destination port
    instruction(BPF_JMP | BPF_JEQ, PROBE_SOURCE_PORT as u32, 0, 1),
    instruction(BPF_RET, FRAME_BYTES_MAX as u32, 0, 0),
    instruction(BPF_RET, 0, 0, 0),
];

const fn instruction(code: u32, operand: u32, skip_if_true: u8, skip_if_false: u8) -> sock_filter {
    sock_filter { code: code as u16, jt: skip_if_true, jf: skip_if_false, k: operand }
}

/// The source and destination addresses of the probe frames sent to one node on one network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameAddresses {
    pub own_mac: [u8; 6],
    pub own_ip: Ipv4Addr,
    pub peer_mac: [u8; 6],
    pub peer_ip: Ipv4Addr,
    pub peer_port: u16,
}

/// A status message that netd sends through a tunnel to another node's netd, with the sender's MTU and ended tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerStatusMessage {
    /// The sender's MTU on this network.
    pub mtu: u32,
    /// Number of nodes that might be probing the sender. The higher it is, the less often each of them probes the
    /// sender.
    pub peer_count: u64,
    /// Tasks of the sender that have ended.
    pub ended_tasks: Vec<TaskId>,
    /// If set, a token that the receiving netd should send back. This proves reachability even if a firewall on the
    /// receiving host drops ordinary probes.
    pub echo_request: Option<u32>,
    pub echo_reply: Option<u32>,
}

/// The content of a frame from another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReceivedFrame {
    /// The kernel's response to the probe with this token.
    ProbeResponse(u32),
    Notice(PeerStatusMessage),
}

/// Builds a probe that carries `token`, padded to an IP packet of `packet_bytes`.
pub fn encode_probe(addresses: &FrameAddresses, token: u32, packet_bytes: u32) -> Vec<u8> {
    let padding = vec![0; packet_bytes.min(u16::MAX.into()).saturating_sub(PROBE_HEADER_BYTES) as usize];
    let builder = PacketBuilder::ethernet2(addresses.own_mac, addresses.peer_mac)
        .ipv4(addresses.own_ip.octets(), addresses.peer_ip.octets(), TIME_TO_LIVE)
        .tcp(PROBE_SOURCE_PORT, addresses.peer_port, 0, 0)
        .syn()
        .ack(token);
    let mut frame = Vec::with_capacity(builder.size(padding.len()));
    builder.write(&mut frame, &padding).expect("the padding is limited to what fits an IP packet");
    frame
}

pub fn encode_notice(addresses: &FrameAddresses, notice: &PeerStatusMessage) -> Vec<u8> {
    let ether_type = EtherType(NOTICE_ETHER_TYPE);
    let header = Ethernet2Header { source: addresses.own_mac, destination: addresses.peer_mac, ether_type };
    [&header.to_bytes()[..], &codec::encode(notice)].concat()
}

/// Returns a frame's source MAC address and content, or `None` if it is malformed or of another kind.
pub fn decode_frame(frame: &[u8]) -> Option<([u8; 6], ReceivedFrame)> {
    let (header, payload) = Ethernet2Header::from_slice(frame).ok()?;
    if header.ether_type.0 == NOTICE_ETHER_TYPE {
        return Some((header.source, ReceivedFrame::Notice(codec::decode(payload).ok()?)));
    }
    match SlicedPacket::from_ethernet(frame).ok()?.transport? {
        TransportSlice::Tcp(tcp) if tcp.rst() => {
            Some((header.source, ReceivedFrame::ProbeResponse(tcp.sequence_number())))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const ADDRESSES: FrameAddresses = FrameAddresses {
        own_mac: [2, 0, 0, 0, 0, 1],
        own_ip: Ipv4Addr::new(10, 0, 0, 1),
        peer_mac: [2, 0, 0, 0, 0, 2],
        peer_ip: Ipv4Addr::new(10, 0, 0, 2),
        peer_port: 9,
    };

    #[test]
    fn a_probe_has_the_requested_size_and_is_not_taken_for_a_response() {
        for (requested, expected) in [(0, 40), (1450, 1450), (u32::MAX, 65_535)] {
            let frame = encode_probe(&ADDRESSES, 7, requested);
            assert_eq!(frame.len(), Ethernet2Header::LEN + expected);
            assert_eq!(decode_frame(&frame), None);
        }
    }

    proptest! {
        #[test]
        fn a_notice_is_decoded_whole_or_not_at_all(mtu: u32, task in "[a-z0-9]{25}", cut: prop::sample::Index) {
            let notice = PeerStatusMessage { mtu, ended_tasks: vec![task.into()], ..PeerStatusMessage::default() };
            let frame = encode_notice(&ADDRESSES, &notice);
            prop_assert_eq!(decode_frame(&frame), Some((ADDRESSES.own_mac, ReceivedFrame::Notice(notice))));
            prop_assert_eq!(decode_frame(&frame[..cut.index(frame.len())]), None);
        }
    }
}
