//! Evaluates the matches that iptables stores in nftables rules as its own C structures.

use super::simulated_packet::SimulatedPacket;
use crate::nft::expression::CT_UNTRACKED;

/// Evaluates an iptables match against `packet`. Returns `None` if the result is unknown.
pub(super) fn evaluate_iptables_match(
    name: &str,
    revision: u32,
    info: &[u8],
    packet: &SimulatedPacket<'_>,
) -> Option<bool> {
    match (name, revision) {
        ("comment" | "limit", _) => Some(true),
        ("udp", 0) => match_ports(info, info.get(8..9)?, packet),
        ("tcp", 0) => match_ports(info, info.get(8..12)?, packet),
        ("multiport", 1) => match_multiport(info, packet.port?),
        ("state", 0) => Some(u32::from_ne_bytes(*info.first_chunk()?) & packet.state != 0),
        ("conntrack", 2 | 3) => match_conntrack(info, packet),
        ("addrtype", 1) => match_addrtype(info, packet),
        ("rpfilter", 0) => {
            const LOOSE: u8 = 1;
            const INVERT: u8 = 8;
            let flags = *info.first()?;
            Some((packet.has_reverse_path || flags & LOOSE != 0) != (flags & INVERT != 0))
        }
        _ => None,
    }
}

/// Evaluates a `struct xt_udp` or `xt_tcp` against `packet`. `info` starts with the two port ranges, and `rest` is the
/// remainder of the struct, which ends with the inversion flags.
fn match_ports(info: &[u8], rest: &[u8], packet: &SimulatedPacket<'_>) -> Option<bool> {
    const INVERT_DESTINATION: u8 = 2;
    let (inverted, tcp_flags) = rest.split_last()?;
    let is_in_range = (u16_at(info, 4)?..=u16_at(info, 6)?).contains(&packet.port?);
    if is_in_range == (inverted & INVERT_DESTINATION != 0) {
        return Some(false);
    }
    let is_any_source = (u16_at(info, 0)?, u16_at(info, 2)?) == (0, u16::MAX);
    (is_any_source && tcp_flags.iter().all(|byte| *byte == 0)).then_some(true)
}

/// Evaluates a `struct xt_multiport_v1` against `port`. Its layout is: direction, count, 15 ports, 15 flags that start
/// a range, inversion.
fn match_multiport(info: &[u8], port: u16) -> Option<bool> {
    const DESTINATION: u8 = 1;
    if *info.first()? != DESTINATION {
        return None;
    }
    let mut is_listed = false;
    for index in 0..usize::from(*info.get(1)?) {
        let last = index + usize::from(*info.get(32 + index)? != 0);
        is_listed |= (u16_at(info, 2 + 2 * index)?..=u16_at(info, 2 + 2 * last)?).contains(&port);
    }
    Some(is_listed != (*info.get(47)? != 0))
}

/// Evaluates a `struct xt_conntrack_mtinfo2` against `packet`. Returns `None` unless it matches on the connection state
/// alone.
fn match_conntrack(info: &[u8], packet: &SimulatedPacket<'_>) -> Option<bool> {
    const BY_STATE: u16 = 1;
    const STATE_ALIAS: u16 = 1 << 13;
    const STATE_DNAT: u32 = 1 << 7;
    const STATE_UNTRACKED: u32 = 1 << 8;
    let flags = u16_at(info, 146)?;
    let inverted = u16_at(info, 148)?;
    let states = u16_at(info, 150)?;
    let state = if packet.state == CT_UNTRACKED { STATE_UNTRACKED } else { packet.state };
    let state = if packet.is_translated { state | STATE_DNAT } else { state };
    (flags & !STATE_ALIAS == BY_STATE).then_some((u32::from(states) & state != 0) != (inverted & BY_STATE != 0))
}

/// Evaluates a `struct xt_addrtype_info_v1` against `packet`. Its layout is: source types, destination types, inversion
/// flags.
fn match_addrtype(info: &[u8], packet: &SimulatedPacket<'_>) -> Option<bool> {
    let inverted = u32::from_ne_bytes(*info.get(4..)?.first_chunk()?);
    let fits = |types: u16, is_of_destination: bool, flag: u32| {
        types == 0 || (types & (1 << packet.address_type(is_of_destination)) != 0) != (inverted & flag != 0)
    };
    Some(fits(u16_at(info, 0)?, false, 1) && fits(u16_at(info, 2)?, true, 2))
}

fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}
