//! Describes the packets that skep needs the host's firewall to allow, and provides the values that nftables
//! expressions would load from them.

use super::rule_classifier::META_PROTOCOL;
use crate::nft::bridge_expressions::{PROTOCOL_IPV4, PROTOCOL_IPV6};
use crate::nft::expression::{
    BASE_NETWORK, BASE_TRANSPORT, CT_STATE, CT_STATUS, CT_STATUS_DNAT, IpFamily, META_IIFNAME, META_L4PROTO,
    META_NFPROTO, META_OIFNAME, encode_interface_name, ip_to_bytes,
};
use crate::nft::routing_expressions::{
    ADDRESS_TYPE_LOCAL, FIB_DESTINATION, FIB_INPUT_LINK, FIB_PRESENT, FIB_RESULT_ADDRESS_TYPE, LINK_ETHERNET, META_IIF,
    META_IIFTYPE, META_OIF,
};
use std::net::IpAddr;

const META_PKTTYPE: u32 = 19;
const ADDRESS_TYPE_UNICAST: u32 = 1;

/// A network interface, by name and index. The default value stands for no interface.
#[derive(Debug, Clone, Copy, Default)]
pub struct InterfaceId<'a> {
    pub name: &'a str,
    pub index: u32,
}

/// A hypothetical packet at one netfilter hook, used to predict what the host's firewall would do with it. A field that
/// is `None` is unknown, and stands for any value.
#[derive(Debug, Clone, Copy)]
pub struct SimulatedPacket<'a> {
    pub family: IpFamily,
    pub input: InterfaceId<'a>,
    pub output: InterfaceId<'a>,
    pub source: Option<IpAddr>,
    pub destination: Option<IpAddr>,
    pub protocol: u8,
    pub port: Option<u16>,
    /// The packet's conntrack state, as one of the `CT_*` bits.
    pub state: u32,
    /// Whether DNAT has been applied.
    pub is_translated: bool,
    /// Whether the packet passes the reverse path check, i.e. the route to its source address uses the interface on
    /// which it arrived.
    pub has_reverse_path: bool,
}

impl SimulatedPacket<'_> {
    pub(super) fn load_meta(&self, key: u32) -> Option<Vec<u8>> {
        Some(match key {
            META_PROTOCOL if self.family == IpFamily::V4 => PROTOCOL_IPV4.to_be_bytes().to_vec(),
            META_PROTOCOL => PROTOCOL_IPV6.to_be_bytes().to_vec(),
            META_IIF => self.input.index.to_ne_bytes().to_vec(),
            META_OIF => self.output.index.to_ne_bytes().to_vec(),
            META_IIFNAME => encode_interface_name(self.input.name).to_vec(),
            META_OIFNAME => encode_interface_name(self.output.name).to_vec(),
            META_IIFTYPE => LINK_ETHERNET.to_ne_bytes().to_vec(),
            META_NFPROTO => vec![self.family.nfproto_number()],
            META_L4PROTO => vec![self.protocol],
            // Unicast.
            META_PKTTYPE => vec![0],
            _ => return None,
        })
    }

    /// Returns `length` bytes at `offset` of the packet header selected by `base`, as an nftables `payload` expression
    /// would. Returns `None` unless they lie within one field whose value is known.
    pub(super) fn load_payload(&self, base: u32, offset: usize, length: usize) -> Option<Vec<u8>> {
        let (protocol, source, destination) = if self.family == IpFamily::V4 { (9, 12, 16) } else { (6, 8, 24) };
        let fields = [
            (BASE_NETWORK, protocol, Some(vec![self.protocol])),
            (BASE_NETWORK, source, self.source.map(ip_to_bytes)),
            (BASE_NETWORK, destination, self.destination.map(ip_to_bytes)),
            (BASE_TRANSPORT, 2, self.port.map(|port| port.to_be_bytes().to_vec())),
        ];
        fields
            .into_iter()
            .filter(|(header, ..)| *header == base)
            .find_map(|(_, start, bytes)| Some(bytes?.get(offset.checked_sub(start)?..)?.get(..length)?.to_vec()))
    }

    pub(super) fn load_conntrack_value(&self, key: u32) -> Option<Vec<u8>> {
        match key {
            CT_STATE => Some(self.state.to_ne_bytes().to_vec()),
            CT_STATUS => Some((if self.is_translated { CT_STATUS_DNAT } else { 0 }).to_ne_bytes().to_vec()),
            _ => None,
        }
    }

    /// Returns the value that an nftables `fib` (route lookup) expression would load for this packet, or `None` if it
    /// is unknown. `result` and `flags` are the expression's attributes.
    pub(super) fn load_fib_result(&self, result: u32, flags: u32) -> Option<Vec<u8>> {
        let is_of_destination = flags & FIB_DESTINATION != 0;
        if result == FIB_RESULT_ADDRESS_TYPE {
            return Some(self.address_type(is_of_destination).to_ne_bytes().to_vec());
        }
        match (is_of_destination, flags & FIB_INPUT_LINK != 0 && !self.has_reverse_path) {
            (true, _) => None,
            (false, true) => Some(encode_interface_name("").to_vec()),
            (false, false) => (flags & FIB_PRESENT != 0).then(|| vec![1]),
        }
    }

    /// Returns the `RTN_*` type of the destination or the source address.
    pub(super) fn address_type(&self, is_of_destination: bool) -> u32 {
        let link = if is_of_destination { self.output } else { self.input };
        if link.index == 0 { ADDRESS_TYPE_LOCAL } else { ADDRESS_TYPE_UNICAST }
    }
}
