//! Builders for the nftables expressions in skep's rules, encoded as netlink attributes.
//!
//! Registers are addressed as 32-bit words starting at 0, so a concatenated key is loaded into consecutive words.

use crate::nlattr::Attrs;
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
pub enum Family {
    V4,
    V6,
}

impl Family {
    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// Returns the family's `NFPROTO_*` number.
    pub fn number(self) -> u8 {
        match self {
            Self::V4 => 2,
            Self::V6 => 10,
        }
    }

    /// Length of an address in 32-bit words.
    pub fn words(self) -> u32 {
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
    pub fn write(&self, attrs: &mut Attrs) {
        let (code, chain) = match self {
            Self::Accept => (VERDICT_ACCEPT, None),
            Self::Drop => (VERDICT_DROP, None),
            Self::Jump(chain) => (VERDICT_JUMP, Some(chain)),
            Self::Goto(chain) => (VERDICT_GOTO, Some(chain)),
        };
        attrs.nest(DATA_VERDICT, |verdict| {
            verdict.bytes(1, &code.to_be_bytes());
            if let Some(chain) = chain {
                verdict.text(2, chain);
            }
        });
    }
}

/// A rule under construction: a list of expressions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rule(pub Vec<u8>);

/// Converts an offset into nftables' registers, counted in 32-bit words, to the kernel's register number. An offset on
/// a 128-bit boundary gets the legacy register number, so that the rule equals what the kernel later dumps.
pub(super) fn register(word: u32) -> u32 {
    if word.is_multiple_of(4) { 1 + word / 4 } else { 8 + word }
}

impl Rule {
    pub fn new() -> Self {
        Self::default()
    }

    pub(super) fn push(mut self, name: &str, fill: impl FnOnce(&mut Attrs)) -> Self {
        let mut list = Attrs(std::mem::take(&mut self.0));
        list.nest(LIST_ELEMENT, |element| {
            element.text(EXPRESSION_NAME, name).nest(EXPRESSION_DATA, fill);
        });
        Self(list.0)
    }

    pub(super) fn meta(self, key: u32, word: u32) -> Self {
        self.push("meta", |a| {
            a.be32(1, register(word)).be32(2, key);
        })
    }

    pub(super) fn payload(self, base: u32, offset: u32, length: u32, word: u32) -> Self {
        self.push("payload", |a| {
            a.be32(1, register(word)).be32(2, base).be32(3, offset).be32(4, length);
        })
    }

    pub(super) fn compare(self, equal: bool, value: &[u8]) -> Self {
        self.push("cmp", |a| {
            a.be32(1, register(0)).be32(2, u32::from(!equal)).nest(3, |data| {
                data.bytes(DATA_VALUE, value);
            });
        })
    }

    pub(crate) fn mask(self, mask: &[u8]) -> Self {
        self.mask_and_flip(mask, &vec![0; mask.len()])
    }

    /// Replaces the value in register word 0 with `value & mask ^ flip`.
    pub(super) fn mask_and_flip(self, mask: &[u8], flip: &[u8]) -> Self {
        let length = u32::try_from(mask.len()).unwrap_or_default();
        self.push("bitwise", |a| {
            a.be32(1, register(0)).be32(2, register(0)).be32(3, length);
            a.nest(4, |data| {
                data.bytes(DATA_VALUE, mask);
            });
            a.nest(5, |data| {
                data.bytes(DATA_VALUE, flip);
            });
        })
    }

    /// Loads the input interface name into the register at `word`.
    pub fn load_iif_name(self, word: u32) -> Self {
        self.meta(META_IIFNAME, word)
    }

    /// Loads the output interface name into the register at `word`.
    pub fn load_oif_name(self, word: u32) -> Self {
        self.meta(META_OIFNAME, word)
    }

    /// Loads the transport protocol number into the register at `word`.
    pub fn load_protocol(self, word: u32) -> Self {
        self.meta(META_L4PROTO, word)
    }

    /// Loads the destination port into the register at `word`.
    pub fn load_destination_port(self, word: u32) -> Self {
        self.payload(BASE_TRANSPORT, 2, 2, word)
    }

    /// Loads the destination address into the register at `word`. The rule must already match the address family.
    pub fn load_destination(self, family: Family, word: u32) -> Self {
        match family {
            Family::V4 => self.payload(BASE_NETWORK, 16, 4, word),
            Family::V6 => self.payload(BASE_NETWORK, 24, 16, word),
        }
    }

    pub fn iif_is(self, name: &str) -> Self {
        self.load_iif_name(0).compare(true, &interface_name(name))
    }

    pub fn iif_is_not(self, name: &str) -> Self {
        self.load_iif_name(0).compare(false, &interface_name(name))
    }

    pub fn oif_is(self, name: &str) -> Self {
        self.load_oif_name(0).compare(true, &interface_name(name))
    }

    pub fn oif_is_not(self, name: &str) -> Self {
        self.load_oif_name(0).compare(false, &interface_name(name))
    }

    pub fn family_is(self, family: Family) -> Self {
        self.meta(META_NFPROTO, 0).compare(true, &[family.number()])
    }

    pub fn protocol_is(self, protocol: u8) -> Self {
        self.load_protocol(0).compare(true, &[protocol])
    }

    pub fn destination_port_is(self, port: u16) -> Self {
        self.load_destination_port(0).compare(true, &port.to_be_bytes())
    }

    /// Matches VXLAN packets with this VNI. The rule must already match UDP and the VXLAN port.
    pub fn vni_is(self, vni: u32) -> Self {
        let [_, identifier @ ..] = vni.to_be_bytes();
        self.load_vni().compare(true, &identifier)
    }

    /// Matches packets that were not decrypted by IPsec.
    pub fn is_unencrypted(self) -> Self {
        self.meta(META_DECRYPTED, 0).compare(true, &[0])
    }

    /// Matches packets whose source address is in `net`, including a match on the address family.
    pub fn source_in(self, net: IpNet) -> Self {
        self.address_in(net, 12, 8)
    }

    /// Matches packets whose destination address is in `net`, including a match on the address family.
    pub fn destination_in(self, net: IpNet) -> Self {
        self.address_in(net, 16, 24)
    }

    fn address_in(self, net: IpNet, v4_offset: u32, v6_offset: u32) -> Self {
        let family = Family::of(net.addr());
        let rule = self.family_is(family);
        let (address, mask, offset) = match (net.network(), net.netmask()) {
            (IpAddr::V4(address), IpAddr::V4(mask)) => (address.octets().to_vec(), mask.octets().to_vec(), v4_offset),
            (address, mask) => (octets(address), octets(mask), v6_offset),
        };
        let length = family.words() * 4;
        let rule = rule.payload(BASE_NETWORK, offset, length, 0);
        // Omit an all-ones mask: the kernel would keep it and apply it to every packet.
        let rule = if mask.iter().all(|byte| *byte == 255) { rule } else { rule.mask(&mask) };
        rule.compare(true, &address)
    }

    /// Matches packets with any of these conntrack state bits.
    pub fn ct_state_any(self, bits: u32) -> Self {
        self.ct_bits(CT_STATE, bits)
    }

    /// Matches packets with any of these conntrack status bits.
    pub fn ct_status_any(self, bits: u32) -> Self {
        self.ct_bits(CT_STATUS, bits)
    }

    fn ct_bits(self, key: u32, bits: u32) -> Self {
        self.push("ct", |a| {
            a.be32(1, register(0)).be32(2, key);
        })
        .mask(&bits.to_ne_bytes())
        .compare(false, &[0; 4])
    }

    /// Matches if the key in the register at word 0 is in `set`.
    pub fn in_set(self, set: &str) -> Self {
        self.push("lookup", |a| {
            a.text(1, set).be32(2, register(0));
        })
    }

    /// Replaces the key at register word 0 with its value in `map`. The rule stops if the key is missing.
    pub fn map_value(self, map: &str) -> Self {
        self.push("lookup", |a| {
            a.text(1, map).be32(2, register(0)).be32(3, register(0));
        })
    }

    /// Applies the verdict that `map` holds for the key at register word 0, if any.
    pub fn map_verdict(self, map: &str) -> Self {
        self.push("lookup", |a| {
            a.text(1, map).be32(2, register(0)).be32(3, 0);
        })
    }

    /// Loads a per-packet counter modulo `modulus` into register word 0 (`numgen inc`).
    pub fn round_robin(self, modulus: u32) -> Self {
        self.push("numgen", |a| {
            a.be32(1, register(0)).be32(2, modulus).be32(3, 0).be32(4, 0);
        })
    }

    /// Loads a hash of the source address modulo `modulus` into register word 0 (`jhash`). The rule must already match
    /// the address family.
    pub fn source_hash(self, family: Family, modulus: u32) -> Self {
        const JENKINS: u32 = 0;
        let length = family.words() * 4;
        let seed = 0;
        self.load_source_address(family).push("hash", |a| {
            a.be32(1, register(0)).be32(2, register(0)).be32(3, length);
            a.be32(4, modulus).be32(5, seed).be32(7, JENKINS);
        })
    }

    /// Matches packets whose source address is in `set`. The rule must already match the address family.
    pub fn source_in_set(self, family: Family, set: &str) -> Self {
        self.load_source_address(family).in_set(set)
    }

    fn load_source_address(self, family: Family) -> Self {
        let offset = if family == Family::V4 { 12 } else { 8 };
        self.payload(BASE_NETWORK, offset, family.words() * 4, 0)
    }

    /// Clamps the TCP MSS of SYN packets to what the route's MTU allows.
    pub fn clamp_mss(self) -> Self {
        const FLAGS_OFFSET: u32 = 13;
        const SYN: u8 = 2;
        const RST: u8 = 4;
        self.protocol_is(PROTOCOL_TCP)
            .payload(BASE_TRANSPORT, FLAGS_OFFSET, 1, 0)
            .mask(&[SYN | RST])
            .compare(true, &[SYN])
            .push("rt", |a| {
                a.be32(1, register(0)).be32(2, ROUTE_TCP_MSS);
            })
            .push("byteorder", |a| {
                a.be32(1, register(0)).be32(2, register(0)).be32(3, BYTE_ORDER_TO_NETWORK).be32(4, 2).be32(5, 2);
            })
            .push("exthdr", |a| {
                a.be32(7, register(0)).u8(2, TCP_OPTION_MSS).be32(3, 2).be32(4, 2);
                a.be32(6, HEADER_OPERATION_TCP_OPTION);
            })
    }

    /// Loads a constant into the register at `word`.
    pub fn immediate(self, word: u32, value: &[u8]) -> Self {
        self.push("immediate", |a| {
            a.be32(1, register(word)).nest(2, |data| {
                data.bytes(DATA_VALUE, value);
            });
        })
    }

    /// Applies DNAT to the address in register word 0 and, if `port` is true, to the port in the following word.
    pub fn destination_nat(self, family: Family, port: bool) -> Self {
        self.push("nat", |a| {
            a.be32(1, NAT_DESTINATION).be32(2, u32::from(family.number())).be32(3, register(0));
            if port {
                a.be32(5, register(family.words()));
            }
        })
    }

    /// Applies SNAT to the address in register word 0.
    pub fn source_nat(self, family: Family) -> Self {
        self.push("nat", |a| {
            a.be32(1, NAT_SOURCE).be32(2, u32::from(family.number())).be32(3, register(0));
        })
    }

    pub fn masquerade(self) -> Self {
        self.push("masq", |_| {})
    }

    /// Rejects the packet with a TCP reset.
    pub fn reject_tcp_reset(self) -> Self {
        self.push("reject", |a| {
            a.be32(1, REJECT_TCP_RESET);
        })
    }

    /// Rejects the packet with ICMP "port unreachable".
    pub fn reject_port_unreachable(self) -> Self {
        self.push("reject", |a| {
            a.be32(1, REJECT_ICMPX_UNREACHABLE).u8(2, ICMPX_PORT_UNREACHABLE);
        })
    }

    pub fn verdict(self, verdict: &Verdict) -> Self {
        self.push("immediate", |a| {
            a.be32(1, 0).nest(2, |data| verdict.write(data));
        })
    }
}

/// Encodes an interface name as a zero-padded register value.
pub fn interface_name(name: &str) -> [u8; INTERFACE_NAME_LENGTH] {
    let mut padded = [0; INTERFACE_NAME_LENGTH];
    for (slot, byte) in padded.iter_mut().zip(name.bytes().take(INTERFACE_NAME_LENGTH - 1)) {
        *slot = byte;
    }
    padded
}

/// Returns the bytes of an address in network order.
pub fn octets(address: IpAddr) -> Vec<u8> {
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
        assert_eq!([0, 1, 2, 3, 4, 5].map(register), [1, 9, 10, 11, 2, 13]);
    }
}
