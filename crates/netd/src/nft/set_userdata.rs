//! The user data of a set: what `nft` needs to list the set in a form that `nft -f` loads again.
//!
//! The kernel stores these bytes without reading them. A plain integer has no type name in nft's language, so a set
//! with an integer key or value must be declared by `typeof EXPRESSION`. The numbers here are those that nft 1.0.6
//! to 1.1.3 write; nft keeps them stable, because rulesets outlive its upgrades.

use crate::nft::expression::IpFamily;
use crate::nft::table::{SetDataType, SetKind, TYPE_INTEGER};

const KEY_BYTE_ORDER: u8 = 0;
const VALUE_BYTE_ORDER: u8 = 1;
const KEY_TYPEOF: u8 = 3;
const VALUE_TYPEOF: u8 = 4;
const HOST_ORDER: u32 = 1;
const NETWORK_ORDER: u32 = 2;

const EXPRESSION_VERDICT: u32 = 1;
const EXPRESSION_PAYLOAD: u32 = 7;
const EXPRESSION_CT: u32 = 12;
const EXPRESSION_CONCATENATION: u32 = 13;
const EXPRESSION_NUMGEN: u32 = 23;

/// How the `nft` tool encodes the expression `ether saddr` in the metadata (user data) of a set: its internal ids for
/// the Ethernet header and for the source address field.
const ETHER_SADDR: [u32; 2] = [17, 2];
const IP_DADDR: [u32; 2] = [12, 12];
const IP6_DADDR: [u32; 2] = [13, 9];
const TH_DPORT: [u32; 2] = [11, 2];
/// For each transport protocol, its name as it appears in set names, and the `nft` tool's internal ids for the
/// protocol's header and destination port field.
const DPORTS: [(&str, [u32; 2]); 3] = [("tcp", [8, 2]), ("udp", [6, 2]), ("sctp", [10, 2])];
/// The expression `@th,96,24`, which loads a VXLAN packet's VNI, as the `nft` tool encodes it in a set's user data. The
/// numbers are the header (none), field (none), base, bit offset and bit length.
const RAW_VNI: [u32; 5] = [0, 0, 3, 96, 24];
/// The expression `ct zone` as the `nft` tool encodes it in a set's user data: the conntrack key for the zone, and a
/// value that means "no direction".
const CT_ZONE: [u32; 2] = [17, u32::MAX];
/// The expression `numgen inc mod 2`, as kind, modulus and offset. The modulus is arbitrary, since only the
/// expression's type matters.
const NUMGEN: [u32; 3] = [0, 2, 0];

/// Encodes the metadata that the `nft` tool needs to list a set in a form that it can load again. The result is empty
/// if the set needs none.
pub fn encode_set_userdata(name: &str, key: SetDataType, kind: SetKind) -> Vec<u8> {
    let value = match kind {
        SetKind::Map(value) => Some(value),
        SetKind::Set | SetKind::VerdictMap | SetKind::Recent => None,
    };
    let mut data = encode_byte_order(KEY_BYTE_ORDER, key);
    data.extend(value.into_iter().flat_map(|value| encode_byte_order(VALUE_BYTE_ORDER, value)));
    if key.number == TYPE_INTEGER || value.is_some_and(|value| value.number == TYPE_INTEGER) {
        let verdict = (kind == SetKind::VerdictMap).then(|| encode_expression(EXPRESSION_VERDICT, &[]));
        // When loading on top of the running ruleset, nft 1.0.6 accepts a map of ports only if its type uses the same
        // protocol as its rule.
        let named = DPORTS.into_iter().find(|(protocol, _)| name.split('_').any(|word| word == *protocol));
        let type_of = |data| encode_typeof_expression(data, named.map_or(TH_DPORT, |(_, port)| port));
        let expressions = [(KEY_TYPEOF, type_of(key)), (VALUE_TYPEOF, value.and_then(type_of).or(verdict))];
        data.extend(expressions.into_iter().filter_map(|(tag, bytes)| Some(encode_attribute(tag, &bytes?))).flatten());
    }
    data
}

/// Encodes the byte order attribute. Without it, nft lists names and numbers byte-reversed.
fn encode_byte_order(tag: u8, data: SetDataType) -> Vec<u8> {
    let order = match data {
        SetDataType::INTERFACE | SetDataType::MARK | SetDataType::ZONE | SetDataType::INDEX => HOST_ORDER,
        SetDataType::VNI => NETWORK_ORDER,
        _ => return Vec::new(),
    };
    encode_attribute(tag, &order.to_ne_bytes())
}

/// Encodes a sample expression that yields the type `data`, which `nft` shows in the `typeof` declaration of a set.
/// `port` is the encoded expression to use for a port. Returns `None` for types that never need this, because only sets
/// with an integer key or value are declared with `typeof`.
fn encode_typeof_expression(data: SetDataType, port: [u32; 2]) -> Option<Vec<u8>> {
    let payload = |fields: &[u32]| encode_expression(EXPRESSION_PAYLOAD, &encode_numbers_as_attributes(fields));
    for (family, field) in [(IpFamily::V4, IP_DADDR), (IpFamily::V6, IP6_DADDR)] {
        if data == SetDataType::ip_address(family) {
            return Some(payload(&field));
        }
        if data == SetDataType::ip_address(family).concat(SetDataType::PORT) {
            let parts = [encode_attribute(0, &payload(&field)), encode_attribute(1, &payload(&port))];
            return Some(encode_expression(EXPRESSION_CONCATENATION, &parts.concat()));
        }
    }
    match data {
        SetDataType::MAC => Some(payload(&ETHER_SADDR)),
        SetDataType::VNI => Some(payload(&RAW_VNI)),
        SetDataType::ZONE => Some(encode_expression(EXPRESSION_CT, &encode_numbers_as_attributes(&CT_ZONE))),
        SetDataType::INDEX => Some(encode_expression(EXPRESSION_NUMGEN, &encode_numbers_as_attributes(&NUMGEN))),
        _ => None,
    }
}

fn encode_expression(kind: u32, fields: &[u8]) -> Vec<u8> {
    [encode_attribute(0, &kind.to_ne_bytes()), encode_attribute(1, fields)].concat()
}

/// Encodes numbers as attributes with the tags 0, 1 and so on.
fn encode_numbers_as_attributes(values: &[u32]) -> Vec<u8> {
    (0..).zip(values).flat_map(|(tag, value)| encode_attribute(tag, &value.to_ne_bytes())).collect()
}

fn encode_attribute(tag: u8, value: &[u8]) -> Vec<u8> {
    [&[tag, u8::try_from(value.len()).unwrap_or(u8::MAX)], value].concat()
}
