//! nftables expressions for bridged frames, counters and conntrack zones.

use crate::nft::expression::{BASE_LINK, BASE_NETWORK, BASE_TRANSPORT, Family, Rule, register};
use crate::nlattr::{attribute_list, attributes};
use ipnet::IpNet;

/// The EtherType of IPv4.
pub const PROTOCOL_IPV4: u16 = 0x0800;
pub const PROTOCOL_ARP: u16 = 0x0806;
pub const PROTOCOL_IPV6: u16 = 0x86dd;

const META_PROTOCOL: u32 = 1;
const LOOKUP_INVERTED: u32 = 1;
const CT_ZONE: u32 = 17;
const CT_DIRECTION_ORIGINAL: u8 = 0;
const COUNTER: &[u8] = b"counter\0";

/// The values of a rule's counter.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CounterValues {
    pub packets: u64,
    pub bytes: u64,
}

impl Rule {
    pub fn frame_is(self, protocol: u16) -> Self {
        self.meta(META_PROTOCOL, 0).compare(true, &protocol.to_be_bytes())
    }

    /// Loads the frame's source MAC address into the register at `word`.
    pub fn load_source_mac(self, word: u32) -> Self {
        self.payload(BASE_LINK, 6, 6, word)
    }

    /// Loads the source IP address into the register at `word`. The rule must already match the EtherType.
    pub fn load_source(self, family: Family, word: u32) -> Self {
        let offset = if family == Family::V4 { 12 } else { 8 };
        self.payload(BASE_NETWORK, offset, family.words() * 4, word)
    }

    /// Loads the sender IP address of an ARP message into the register at `word`.
    pub fn load_arp_sender(self, word: u32) -> Self {
        self.payload(BASE_NETWORK, 14, 4, word)
    }

    /// Matches the ICMP message type. The rule must already match the protocol.
    pub fn icmp_type_is(self, kind: u8) -> Self {
        self.payload(BASE_TRANSPORT, 0, 1, 0).compare(true, &[kind])
    }

    /// Loads the target address of a neighbour advertisement into the register at `word`.
    pub fn load_advertised_address(self, word: u32) -> Self {
        self.payload(BASE_TRANSPORT, 8, 16, word)
    }

    /// Matches neighbour advertisements whose target address is in `net`.
    pub fn advertises_in(self, net: IpNet) -> Self {
        let address = crate::nft::expression::octets(net.network());
        let mask = crate::nft::expression::octets(net.netmask());
        self.load_advertised_address(0).mask(&mask).compare(true, &address)
    }

    /// Matches frames whose IPv6 source address is in `net`.
    pub fn frame_source_in(self, net: IpNet) -> Self {
        let address = crate::nft::expression::octets(net.network());
        let mask = crate::nft::expression::octets(net.netmask());
        self.load_source(Family::of(net.addr()), 0).mask(&mask).compare(true, &address)
    }

    /// Matches if the key in the register at word 0 is not in `set`.
    pub fn not_in_set(self, set: &str) -> Self {
        self.push("lookup", |a| {
            a.text(1, set).be32(2, register(0)).be32(5, LOOKUP_INVERTED);
        })
    }

    /// Sets the conntrack zone of the original direction to the value in register word 0, so that identical addresses
    /// and ports in different zones are separate connections.
    pub fn set_original_zone(self) -> Self {
        self.push("ct", |a| {
            a.be32(4, register(0)).be32(2, CT_ZONE).u8(3, CT_DIRECTION_ORIGINAL);
        })
    }

    /// Adds a counter for the packets that reach this point in the rule.
    pub fn counter(self) -> Self {
        self.push("counter", |_| {})
    }

    /// Returns the values of the first counter in a rule dumped by the kernel.
    pub fn counted(&self) -> Option<CounterValues> {
        let be64 = |bytes: &[u8]| Some(u64::from_be_bytes(bytes.get(..8)?.try_into().ok()?));
        attribute_list(&self.0).into_iter().find_map(|(_, expression)| {
            let expression = attributes(expression, 0);
            let data = attributes(expression.get(&2).filter(|_| expression.get(&1) == Some(&COUNTER))?, 0);
            Some(CounterValues { bytes: be64(data.get(&1)?)?, packets: be64(data.get(&2)?)? })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nlattr::Attrs;

    #[test]
    fn counters_are_read_from_what_the_kernel_gives() {
        let mut counted = Attrs::new();
        counted.nest(1, |element| {
            element.text(1, "counter").nest(2, |data| {
                data.bytes(1, &840_u64.to_be_bytes()).bytes(2, &10_u64.to_be_bytes());
            });
        });
        assert_eq!(Rule(counted.0).counted(), Some(CounterValues { packets: 10, bytes: 840 }));
        assert_eq!(Rule::new().counter().counted(), None);
        assert_eq!(Rule(vec![7; 9]).counted(), None);
    }
}
