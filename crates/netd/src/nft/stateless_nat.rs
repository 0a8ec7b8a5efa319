//! nftables expressions for stateless NAT, which rewrites packets without connection tracking.

use crate::nft::expression::{
    BASE_TRANSPORT, PROTOCOL_ICMP, PROTOCOL_TCP, PROTOCOL_UDP, Rule, offset_to_register_number,
};

const SOURCE_PORT: u32 = 0;
const DESTINATION_PORT: u32 = 2;
/// Offset, in an ICMP error, of the destination port of the embedded packet: after the ICMP header and an IP header
/// without options.
const REFUSED_PORT: u32 = 8 + 20 + 2;
const CHECKSUM_INTERNET: u32 = 1;

impl Rule {
    /// Disables connection tracking for the packet (`notrack`). Only effective in chains with priority "raw", which run
    /// before conntrack.
    pub fn notrack(self) -> Self {
        self.push_expression("notrack", |_| {})
    }

    /// Matches packets with this source port. The rule must already match the transport protocol, as for all methods
    /// that read or rewrite ports.
    pub fn source_port_is(self, port: u16) -> Self {
        self.load_payload(BASE_TRANSPORT, SOURCE_PORT, 2, 0).compare_register(true, &port.to_be_bytes())
    }

    /// Matches ICMP errors caused by a packet sent to this port.
    pub fn icmp_embedded_port_is(self, port: u16) -> Self {
        self.load_payload(BASE_TRANSPORT, REFUSED_PORT, 2, 0).compare_register(true, &port.to_be_bytes())
    }

    pub fn rewrite_source_port(self, protocol: u8, port: u16) -> Self {
        self.rewrite_port_at_offset(protocol, SOURCE_PORT, port)
    }

    pub fn rewrite_destination_port(self, protocol: u8, port: u16) -> Self {
        self.rewrite_port_at_offset(protocol, DESTINATION_PORT, port)
    }

    pub fn rewrite_icmp_embedded_port(self, port: u16) -> Self {
        self.rewrite_port_at_offset(PROTOCOL_ICMP, REFUSED_PORT, port)
    }

    fn rewrite_port_at_offset(self, protocol: u8, offset: u32, port: u16) -> Self {
        let checksum = match protocol {
            PROTOCOL_TCP => 16,
            PROTOCOL_UDP => 6,
            _ => 2,
        };
        self.load_immediate(0, &port.to_be_bytes()).push_expression("payload", |a| {
            a.put_be32(5, offset_to_register_number(0)).put_be32(2, BASE_TRANSPORT).put_be32(3, offset).put_be32(4, 2);
            a.put_be32(6, CHECKSUM_INTERNET).put_be32(7, checksum);
        })
    }
}
