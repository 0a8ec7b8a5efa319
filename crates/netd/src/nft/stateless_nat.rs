//! nftables expressions for stateless NAT, which rewrites packets without connection tracking.

use crate::nft::expression::{BASE_TRANSPORT, PROTOCOL_ICMP, PROTOCOL_TCP, PROTOCOL_UDP, Rule, register};

const SOURCE_PORT: u32 = 0;
const DESTINATION_PORT: u32 = 2;
/// Offset, in an ICMP error, of the destination port of the embedded packet: after the ICMP header and an IP header
/// without options.
const REFUSED_PORT: u32 = 8 + 20 + 2;
const CHECKSUM_INTERNET: u32 = 1;

impl Rule {
    /// Disables connection tracking for the packet (`notrack`). Only effective in chains with priority "raw", which run
    /// before conntrack.
    pub fn untracked(self) -> Self {
        self.push("notrack", |_| {})
    }

    /// Matches packets with this source port. The rule must already match the transport protocol, as for all methods
    /// that read or rewrite ports.
    pub fn source_port_is(self, port: u16) -> Self {
        self.payload(BASE_TRANSPORT, SOURCE_PORT, 2, 0).compare(true, &port.to_be_bytes())
    }

    /// Matches ICMP errors caused by a packet sent to this port.
    pub fn refused_port_is(self, port: u16) -> Self {
        self.payload(BASE_TRANSPORT, REFUSED_PORT, 2, 0).compare(true, &port.to_be_bytes())
    }

    pub fn write_source_port(self, protocol: u8, port: u16) -> Self {
        self.write_port(protocol, SOURCE_PORT, port)
    }

    pub fn write_destination_port(self, protocol: u8, port: u16) -> Self {
        self.write_port(protocol, DESTINATION_PORT, port)
    }

    pub fn write_refused_port(self, port: u16) -> Self {
        self.write_port(PROTOCOL_ICMP, REFUSED_PORT, port)
    }

    fn write_port(self, protocol: u8, offset: u32, port: u16) -> Self {
        let checksum = match protocol {
            PROTOCOL_TCP => 16,
            PROTOCOL_UDP => 6,
            _ => 2,
        };
        self.immediate(0, &port.to_be_bytes()).push("payload", |a| {
            a.be32(5, register(0)).be32(2, BASE_TRANSPORT).be32(3, offset).be32(4, 2);
            a.be32(6, CHECKSUM_INTERNET).be32(7, checksum);
        })
    }
}
