//! nftables expressions for bridged frames, counters and conntrack zones.

use crate::nft::expression::{BASE_LINK, BASE_NETWORK, BASE_TRANSPORT, IpFamily, Rule, offset_to_register_number};
use crate::nlattr::{parse_attribute_list, parse_attribute_map};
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
    pub fn ether_type_is(self, protocol: u16) -> Self {
        self.load_meta(META_PROTOCOL, 0).compare_register(true, &protocol.to_be_bytes())
    }

    /// Loads the frame's source MAC address into the nftables registers, starting at the 32-bit register number `word`.
    pub fn load_source_mac(self, word: u32) -> Self {
        self.load_payload(BASE_LINK, 6, 6, word)
    }

    /// Loads the source IP address into the nftables registers, starting at the 32-bit register number `word`. The rule
    /// must already match the EtherType.
    pub fn load_source_ip_into(self, family: IpFamily, word: u32) -> Self {
        let offset = if family == IpFamily::V4 { 12 } else { 8 };
        self.load_payload(BASE_NETWORK, offset, family.address_len_in_words() * 4, word)
    }

    /// Loads the sender IP address of an ARP message into the 32-bit nftables register number `word`.
    pub fn load_arp_sender(self, word: u32) -> Self {
        self.load_payload(BASE_NETWORK, 14, 4, word)
    }

    /// Matches the ICMP message type. The rule must already match the protocol.
    pub fn icmp_type_is(self, kind: u8) -> Self {
        self.load_payload(BASE_TRANSPORT, 0, 1, 0).compare_register(true, &[kind])
    }

    /// Loads the target address of a neighbour advertisement into the nftables registers, starting at the 32-bit
    /// register number `word`.
    pub fn load_neighbour_advert_target(self, word: u32) -> Self {
        self.load_payload(BASE_TRANSPORT, 8, 16, word)
    }

    /// Matches neighbour advertisements whose target address is in `net`.
    pub fn neighbour_advert_target_in(self, net: IpNet) -> Self {
        let address = crate::nft::expression::ip_to_bytes(net.network());
        let mask = crate::nft::expression::ip_to_bytes(net.netmask());
        self.load_neighbour_advert_target(0).bitwise_and(&mask).compare_register(true, &address)
    }

    /// Matches frames whose IPv6 source address is in `net`.
    pub fn ipv6_source_in(self, net: IpNet) -> Self {
        let address = crate::nft::expression::ip_to_bytes(net.network());
        let mask = crate::nft::expression::ip_to_bytes(net.netmask());
        self.load_source_ip_into(IpFamily::from_address(net.addr()), 0)
            .bitwise_and(&mask)
            .compare_register(true, &address)
    }

    /// Matches if the key that was loaded into the first nftables register is not in `set`.
    pub fn not_in_set(self, set: &str) -> Self {
        self.push_expression("lookup", |a| {
            a.put_string(1, set).put_be32(2, offset_to_register_number(0)).put_be32(5, LOOKUP_INVERTED);
        })
    }

    /// Sets the conntrack zone of the original direction to the value in the first nftables register. Conntrack then
    /// treats identical addresses and ports in different zones as separate connections.
    pub fn set_ct_original_zone(self) -> Self {
        self.push_expression("ct", |a| {
            a.put_be32(4, offset_to_register_number(0)).put_be32(2, CT_ZONE).put_u8(3, CT_DIRECTION_ORIGINAL);
        })
    }

    /// Adds a counter for the packets that reach this point in the rule.
    pub fn with_counter(self) -> Self {
        self.push_expression("counter", |_| {})
    }

    /// Returns the values of the first counter in a rule dumped by the kernel.
    pub fn counter_values(&self) -> Option<CounterValues> {
        let be64 = |bytes: &[u8]| Some(u64::from_be_bytes(bytes.get(..8)?.try_into().ok()?));
        parse_attribute_list(&self.0).into_iter().find_map(|(_, expression)| {
            let expression = parse_attribute_map(expression, 0);
            let data = parse_attribute_map(expression.get(&2).filter(|_| expression.get(&1) == Some(&COUNTER))?, 0);
            Some(CounterValues { bytes: be64(data.get(&1)?)?, packets: be64(data.get(&2)?)? })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nlattr::NetlinkAttrWriter;

    #[test]
    fn counters_are_read_from_what_the_kernel_gives() {
        let mut counted = NetlinkAttrWriter::new();
        counted.put_nested(1, |element| {
            element.put_string(1, "counter").put_nested(2, |data| {
                data.put_bytes(1, &840_u64.to_be_bytes()).put_bytes(2, &10_u64.to_be_bytes());
            });
        });
        assert_eq!(Rule(counted.0).counter_values(), Some(CounterValues { packets: 10, bytes: 840 }));
        assert_eq!(Rule::new().with_counter().counter_values(), None);
        assert_eq!(Rule(vec![7; 9]).counter_values(), None);
    }
}
