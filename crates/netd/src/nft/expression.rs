//! Builders for the nftables expressions in skep's rules, encoded as netlink attributes.
//!
//! Registers are addressed as 32-bit words starting at 0, so a concatenated key is loaded into consecutive words.

use crate::nlattr::NetlinkAttrWriter;
use ipnet::IpNet;
use std::net::IpAddr;

pub(crate) const LIST_ELEMENT: u16 = 1;
pub(crate) const EXPRESSION_NAME: u16 = 1;
pub(crate) const EXPRESSION_DATA: u16 = 2;
const DATA_VALUE: u16 = 1;
const DATA_VERDICT: u16 = 2;

pub(crate) const META_OIFNAME: u32 = 7;
pub(crate) const META_IIFNAME: u32 = 6;
pub(crate) const META_NFPROTO: u32 = 15;
pub(crate) const META_L4PROTO: u32 = 16;
const META_DECRYPTED: u32 = 25;

pub(super) const BASE_LINK: u32 = 0;
pub(crate) const BASE_NETWORK: u32 = 1;
pub(crate) const BASE_TRANSPORT: u32 = 2;

pub(crate) const CT_STATE: u32 = 0;
pub(crate) const CT_STATUS: u32 = 2;
pub const CT_ESTABLISHED: u32 = 2;
pub const CT_RELATED: u32 = 4;
pub const CT_NEW: u32 = 8;
pub const CT_UNTRACKED: u32 = 64;
pub const CT_STATUS_DNAT: u32 = 0x20;

const ROUTE_TCP_MSS: u32 = 3;
const TCP_FLAGS_OFFSET: u32 = 13;
const TCP_SYN: u8 = 2;
const TCP_RST: u8 = 4;
const BYTE_ORDER_TO_NETWORK: u32 = 1;
const TCP_OPTION_MSS: u8 = 2;
const HEADER_OPERATION_TCP_OPTION: u32 = 1;

const NAT_SOURCE: u32 = 0;
const NAT_DESTINATION: u32 = 1;

const VERDICT_DROP: i32 = 0;
const VERDICT_ACCEPT: i32 = 1;
const VERDICT_JUMP: i32 = -3;
const VERDICT_GOTO: i32 = -4;
const REJECT_TCP_RESET: u32 = 1;
const REJECT_ICMPX_UNREACHABLE: u32 = 2;
const ICMPX_PORT_UNREACHABLE: u8 = 1;

/// Length of an interface name in a register.
pub const INTERFACE_NAME_LENGTH: usize = 16;

pub const PROTOCOL_ICMP: u8 = 1;
pub const PROTOCOL_TCP: u8 = 6;
pub const PROTOCOL_UDP: u8 = 17;
pub const PROTOCOL_ICMPV6: u8 = 58;
pub const PROTOCOL_SCTP: u8 = 132;

/// Internet protocol version of an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum IpFamily {
    V4,
    V6,
}

impl IpFamily {
    pub fn from_address(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// Returns the family's `NFPROTO_*` number.
    pub fn nfproto_number(self) -> u8 {
        match self {
            Self::V4 => 2,
            Self::V6 => 10,
        }
    }

    /// Length of an address in 32-bit words.
    pub fn address_len_in_words(self) -> u32 {
        match self {
            Self::V4 => 1,
            Self::V6 => 4,
        }
    }
}

/// A rule's verdict on a packet.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    Accept,
    Drop,
    Jump(String),
    Goto(String),
}

impl Verdict {
    /// Appends the verdict as netlink attributes.
    pub fn write_attrs(&self, attrs: &mut NetlinkAttrWriter) {
        let (code, chain) = match self {
            Self::Accept => (VERDICT_ACCEPT, None),
            Self::Drop => (VERDICT_DROP, None),
            Self::Jump(chain) => (VERDICT_JUMP, Some(chain)),
            Self::Goto(chain) => (VERDICT_GOTO, Some(chain)),
        };
        attrs.put_nested(DATA_VERDICT, |verdict| {
            verdict.put_bytes(1, &code.to_be_bytes());
            if let Some(chain) = chain {
                verdict.put_string(2, chain);
            }
        });
    }
}

/// A rule under construction: a list of expressions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rule(pub Vec<u8>);

/// Converts an offset into nftables' registers, counted in 32-bit words, to the kernel's register number. An offset on
/// a 128-bit boundary gets the number of the 128-bit register that starts there. The kernel uses that number when it
/// dumps the rule, so the sent and dumped rules compare equal.
pub(super) fn offset_to_register_number(word: u32) -> u32 {
    if word.is_multiple_of(4) { 1 + word / 4 } else { 8 + word }
}

impl Rule {
    pub fn new() -> Self {
        Self::default()
    }

    pub(super) fn push_expression(mut self, name: &str, fill: impl FnOnce(&mut NetlinkAttrWriter)) -> Self {
        let mut list = NetlinkAttrWriter(std::mem::take(&mut self.0));
        list.put_nested(LIST_ELEMENT, |element| {
            element.put_string(EXPRESSION_NAME, name).put_nested(EXPRESSION_DATA, fill);
        });
        Self(list.0)
    }

    pub(super) fn load_meta(self, key: u32, word: u32) -> Self {
        self.push_expression("meta", |a| {
            a.put_be32(1, offset_to_register_number(word)).put_be32(2, key);
        })
    }

    pub(super) fn load_payload(self, base: u32, offset: u32, length: u32, word: u32) -> Self {
        self.push_expression("payload", |a| {
            a.put_be32(1, offset_to_register_number(word)).put_be32(2, base).put_be32(3, offset).put_be32(4, length);
        })
    }

    pub(super) fn compare_register(self, equal: bool, value: &[u8]) -> Self {
        self.push_expression("cmp", |a| {
            a.put_be32(1, offset_to_register_number(0)).put_be32(2, u32::from(!equal)).put_nested(3, |data| {
                data.put_bytes(DATA_VALUE, value);
            });
        })
    }

    pub(crate) fn bitwise_and(self, mask: &[u8]) -> Self {
        self.bitwise_and_xor(mask, &vec![0; mask.len()])
    }

    /// Replaces the value in the first nftables register with `value & mask ^ flip`.
    pub(super) fn bitwise_and_xor(self, mask: &[u8], flip: &[u8]) -> Self {
        let length = u32::try_from(mask.len()).unwrap_or_default();
        self.push_expression("bitwise", |a| {
            a.put_be32(1, offset_to_register_number(0)).put_be32(2, offset_to_register_number(0)).put_be32(3, length);
            a.put_nested(4, |data| {
                data.put_bytes(DATA_VALUE, mask);
            });
            a.put_nested(5, |data| {
                data.put_bytes(DATA_VALUE, flip);
            });
        })
    }

    /// Loads the input interface name into the nftables registers, starting at the 32-bit register number `word`.
    pub fn load_iif_name(self, word: u32) -> Self {
        self.load_meta(META_IIFNAME, word)
    }

    /// Loads the output interface name into the nftables registers, starting at the 32-bit register number `word`.
    pub fn load_oif_name(self, word: u32) -> Self {
        self.load_meta(META_OIFNAME, word)
    }

    /// Loads the transport protocol number into the 32-bit nftables register number `word`.
    pub fn load_protocol(self, word: u32) -> Self {
        self.load_meta(META_L4PROTO, word)
    }

    /// Loads the destination port into the 32-bit nftables register number `word`.
    pub fn load_destination_port(self, word: u32) -> Self {
        self.load_payload(BASE_TRANSPORT, 2, 2, word)
    }

    /// Loads the destination address into the nftables registers, starting at the 32-bit register number `word`. The
    /// rule must already match the address family.
    pub fn load_destination_address(self, family: IpFamily, word: u32) -> Self {
        match family {
            IpFamily::V4 => self.load_payload(BASE_NETWORK, 16, 4, word),
            IpFamily::V6 => self.load_payload(BASE_NETWORK, 24, 16, word),
        }
    }

    pub fn iif_is(self, name: &str) -> Self {
        self.load_iif_name(0).compare_register(true, &encode_interface_name(name))
    }

    pub fn iif_is_not(self, name: &str) -> Self {
        self.load_iif_name(0).compare_register(false, &encode_interface_name(name))
    }

    pub fn oif_is(self, name: &str) -> Self {
        self.load_oif_name(0).compare_register(true, &encode_interface_name(name))
    }

    pub fn oif_is_not(self, name: &str) -> Self {
        self.load_oif_name(0).compare_register(false, &encode_interface_name(name))
    }

    pub fn family_is(self, family: IpFamily) -> Self {
        self.load_meta(META_NFPROTO, 0).compare_register(true, &[family.nfproto_number()])
    }

    pub fn protocol_is(self, protocol: u8) -> Self {
        self.load_protocol(0).compare_register(true, &[protocol])
    }

    pub fn destination_port_is(self, port: u16) -> Self {
        self.load_destination_port(0).compare_register(true, &port.to_be_bytes())
    }

    /// Matches TCP segments that continue a connection instead of opening one.
    pub fn is_tcp_without_syn(self) -> Self {
        self.tcp_flags_are(TCP_SYN, 0)
    }

    fn tcp_flags_are(self, mask: u8, flags: u8) -> Self {
        self.protocol_is(PROTOCOL_TCP)
            .load_payload(BASE_TRANSPORT, TCP_FLAGS_OFFSET, 1, 0)
            .bitwise_and(&[mask])
            .compare_register(true, &[flags])
    }

    /// Matches VXLAN packets with this VNI. The rule must already match UDP and the VXLAN port.
    pub fn vni_is(self, vni: u32) -> Self {
        let [_, identifier @ ..] = vni.to_be_bytes();
        self.load_vni().compare_register(true, &identifier)
    }

    /// Matches packets that were not decrypted by IPsec.
    pub fn match_unencrypted(self) -> Self {
        self.load_meta(META_DECRYPTED, 0).compare_register(true, &[0])
    }

    /// Matches packets whose source address is in `net`, including a match on the address family.
    pub fn source_in(self, net: IpNet) -> Self {
        self.address_in_subnet(net, 12, 8)
    }

    /// Matches packets whose destination address is in `net`, including a match on the address family.
    pub fn destination_in(self, net: IpNet) -> Self {
        self.address_in_subnet(net, 16, 24)
    }

    fn address_in_subnet(self, net: IpNet, v4_offset: u32, v6_offset: u32) -> Self {
        let family = IpFamily::from_address(net.addr());
        let rule = self.family_is(family);
        let (address, mask, offset) = match (net.network(), net.netmask()) {
            (IpAddr::V4(address), IpAddr::V4(mask)) => (address.octets().to_vec(), mask.octets().to_vec(), v4_offset),
            (address, mask) => (ip_to_bytes(address), ip_to_bytes(mask), v6_offset),
        };
        let length = family.address_len_in_words() * 4;
        let rule = rule.load_payload(BASE_NETWORK, offset, length, 0);
        // Omit an all-ones mask: the kernel would keep it and apply it to every packet.
        let rule = if mask.iter().all(|byte| *byte == 255) { rule } else { rule.bitwise_and(&mask) };
        rule.compare_register(true, &address)
    }

    /// Matches packets with any of these conntrack state bits.
    pub fn ct_state_any(self, bits: u32) -> Self {
        self.match_any_ct_bits(CT_STATE, bits)
    }

    /// Matches packets with any of these conntrack status bits.
    pub fn ct_status_any(self, bits: u32) -> Self {
        self.match_any_ct_bits(CT_STATUS, bits)
    }

    fn match_any_ct_bits(self, key: u32, bits: u32) -> Self {
        self.push_expression("ct", |a| {
            a.put_be32(1, offset_to_register_number(0)).put_be32(2, key);
        })
        .bitwise_and(&bits.to_ne_bytes())
        .compare_register(false, &[0; 4])
    }

    /// Matches if the key that was loaded into the first nftables register is in `set`.
    pub fn in_set(self, set: &str) -> Self {
        self.push_expression("lookup", |a| {
            a.put_string(1, set).put_be32(2, offset_to_register_number(0));
        })
    }

    /// Replaces the key in the first nftables register with its value in `map`. The rule stops if the key is missing.
    pub fn lookup_in_map(self, map: &str) -> Self {
        self.push_expression("lookup", |a| {
            a.put_string(1, map).put_be32(2, offset_to_register_number(0)).put_be32(3, offset_to_register_number(0));
        })
    }

    /// Looks up the key in the first nftables register in the verdict map `map`, and applies the verdict if there is
    /// one.
    pub fn apply_verdict_map(self, map: &str) -> Self {
        self.push_expression("lookup", |a| {
            a.put_string(1, map).put_be32(2, offset_to_register_number(0)).put_be32(3, 0);
        })
    }

    /// Loads a per-packet counter modulo `modulus` into the first nftables register (`numgen inc`).
    pub fn load_round_robin_index(self, modulus: u32) -> Self {
        self.push_expression("numgen", |a| {
            a.put_be32(1, offset_to_register_number(0)).put_be32(2, modulus).put_be32(3, 0).put_be32(4, 0);
        })
    }

    /// Loads a hash of the source address modulo `modulus` into the first nftables register (`jhash`). The rule must
    /// already match the address family.
    pub fn load_source_hash(self, family: IpFamily, modulus: u32) -> Self {
        const JENKINS: u32 = 0;
        let length = family.address_len_in_words() * 4;
        let seed = 0;
        self.load_source_address(family).push_expression("hash", |a| {
            a.put_be32(1, offset_to_register_number(0)).put_be32(2, offset_to_register_number(0)).put_be32(3, length);
            a.put_be32(4, modulus).put_be32(5, seed).put_be32(7, JENKINS);
        })
    }

    /// Matches packets whose source address is in `set`. The rule must already match the address family.
    pub fn source_in_set(self, family: IpFamily, set: &str) -> Self {
        self.load_source_address(family).in_set(set)
    }

    fn load_source_address(self, family: IpFamily) -> Self {
        let offset = if family == IpFamily::V4 { 12 } else { 8 };
        self.load_payload(BASE_NETWORK, offset, family.address_len_in_words() * 4, 0)
    }

    /// Clamps the TCP MSS of SYN packets to what the route's MTU allows.
    pub fn clamp_mss(self) -> Self {
        self.tcp_flags_are(TCP_SYN | TCP_RST, TCP_SYN)
            .push_expression("rt", |a| {
                a.put_be32(1, offset_to_register_number(0)).put_be32(2, ROUTE_TCP_MSS);
            })
            .push_expression("byteorder", |a| {
                a.put_be32(1, offset_to_register_number(0))
                    .put_be32(2, offset_to_register_number(0))
                    .put_be32(3, BYTE_ORDER_TO_NETWORK)
                    .put_be32(4, 2)
                    .put_be32(5, 2);
            })
            .write_mss()
    }

    /// Lowers the TCP MSS of SYN packets to `mss`.
    pub fn clamp_mss_to(self, mss: u16) -> Self {
        self.tcp_flags_are(TCP_SYN | TCP_RST, TCP_SYN).load_immediate(0, &mss.to_be_bytes()).write_mss()
    }

    fn write_mss(self) -> Self {
        self.push_expression("exthdr", |a| {
            a.put_be32(7, offset_to_register_number(0)).put_u8(2, TCP_OPTION_MSS).put_be32(3, 2).put_be32(4, 2);
            a.put_be32(6, HEADER_OPERATION_TCP_OPTION);
        })
    }

    /// Loads a constant into the nftables registers, starting at the 32-bit register number `word`.
    pub fn load_immediate(self, word: u32, value: &[u8]) -> Self {
        self.push_expression("immediate", |a| {
            a.put_be32(1, offset_to_register_number(word)).put_nested(2, |data| {
                data.put_bytes(DATA_VALUE, value);
            });
        })
    }

    /// Rewrites the packet's destination (DNAT) to the address in the first nftables register. If `port` is true, the
    /// new port is read from the register after the address.
    pub fn destination_nat(self, family: IpFamily, port: bool) -> Self {
        self.push_expression("nat", |a| {
            a.put_be32(1, NAT_DESTINATION)
                .put_be32(2, u32::from(family.nfproto_number()))
                .put_be32(3, offset_to_register_number(0));
            if port {
                a.put_be32(5, offset_to_register_number(family.address_len_in_words()));
            }
        })
    }

    /// Rewrites the packet's source (SNAT) to the address in the first nftables register.
    pub fn source_nat(self, family: IpFamily) -> Self {
        self.push_expression("nat", |a| {
            a.put_be32(1, NAT_SOURCE)
                .put_be32(2, u32::from(family.nfproto_number()))
                .put_be32(3, offset_to_register_number(0));
        })
    }

    pub fn masquerade(self) -> Self {
        self.push_expression("masq", |_| {})
    }

    /// Rejects the packet with a TCP reset.
    pub fn reject_tcp_reset(self) -> Self {
        self.push_expression("reject", |a| {
            a.put_be32(1, REJECT_TCP_RESET);
        })
    }

    /// Rejects the packet with ICMP "port unreachable".
    pub fn reject_port_unreachable(self) -> Self {
        self.push_expression("reject", |a| {
            a.put_be32(1, REJECT_ICMPX_UNREACHABLE).put_u8(2, ICMPX_PORT_UNREACHABLE);
        })
    }

    pub fn with_verdict(self, verdict: &Verdict) -> Self {
        self.push_expression("immediate", |a| {
            a.put_be32(1, 0).put_nested(2, |data| verdict.write_attrs(data));
        })
    }
}

/// Encodes an interface name as a zero-padded register value.
pub fn encode_interface_name(name: &str) -> [u8; INTERFACE_NAME_LENGTH] {
    let mut padded = [0; INTERFACE_NAME_LENGTH];
    for (slot, byte) in padded.iter_mut().zip(name.bytes().take(INTERFACE_NAME_LENGTH - 1)) {
        *slot = byte;
    }
    padded
}

/// Returns the bytes of an address in network order.
pub fn ip_to_bytes(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(v4) => v4.octets().to_vec(),
        IpAddr::V6(v6) => v6.octets().to_vec(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registers_follow_the_kernels_two_numberings() {
        assert_eq!([0, 1, 2, 3, 4, 5].map(offset_to_register_number), [1, 9, 10, 11, 2, 13]);
    }
}
