//! Follows the first packet of a client through an IPv4 chain of iptables-legacy.

use super::{LAYOUT_IPV4, LegacyChain, VERDICT_ACCEPT, VERDICT_DROP, u16_at, u32_at};
use crate::nft::expression::{CT_NEW, INTERFACE_NAME_LENGTH, encode_interface_name};
use skep_model::network_state::closed_ports::ClosedFor;

const VERDICT_RETURN: i32 = -5;
/// Set in a `conntrack` match that was written as `-m state`.
const STATE_ALIAS: u16 = 1 << 13;
const RULES_MAX: usize = 100_000;
/// Offset of the data of a match or a target, after its size, name and revision.
const DATA: usize = 32;
/// Offsets in `struct ipt_ip`.
const SOURCE_MASK: usize = 8;
const DESTINATION_MASK: usize = 12;
const PROTOCOL: usize = 80;
const FLAGS: usize = 82;
const INVERSIONS: usize = 83;
const INVERTS_INPUT: u8 = 0x01;
const INVERTS_OUTPUT: u8 = 0x02;
const INVERTS_SOURCE: u8 = 0x08;
const INVERTS_PROTOCOL: u8 = 0x40;
const STATE_DNAT: u32 = 1 << 7;

#[derive(Clone, Copy)]
pub(crate) struct ClientPacket<'a> {
    pub(crate) input: &'a str,
    /// The bridge to which it is forwarded, after its destination was translated.
    pub(crate) output: Option<&'a str>,
    pub(crate) protocol: u8,
    pub(crate) port: u16,
}

impl LegacyChain {
    /// Returns the number of the chain's rule that refuses a new connection from a client that no rule names. The policy
    /// comes after the last rule. A condition that is not understood counts in the client's favour.
    pub(crate) fn find_refusing_rule(&self, packet: ClientPacket<'_>) -> Option<(usize, ClosedFor)> {
        let mut position = self.start;
        let mut callers = Vec::new();
        let mut number = 0;
        let mut closed_for = ClosedFor::AllClients;
        for _ in 0..RULES_MAX {
            let entry = self.entries.get(position..)?;
            let (conditions, target) = entry.split_at_checked(u16_at(entry, LAYOUT_IPV4.matches + 4)?.into())?;
            position += usize::from(u16_at(entry, LAYOUT_IPV4.matches + 6)?);
            number += usize::from(callers.is_empty());
            let verdict = match extension_name(target)? {
                b"" => u32_at(target, DATA)?.cast_signed(),
                b"REJECT" => VERDICT_DROP,
                _ => continue,
            };
            let is_sure = callers.iter().all(|(_, is_sure)| *is_sure);
            let excepts_source = conditions.get(INVERSIONS)? & INVERTS_SOURCE != 0;
            match (verdict, match_rule(conditions, packet)) {
                (VERDICT_DROP, Some(true)) if is_sure && excepts_source => {
                    return Some((number, ClosedFor::UnlistedClients));
                }
                (_, Some(true)) if u32_at(conditions, SOURCE_MASK)? != 0 && !excepts_source => {
                    if verdict != VERDICT_DROP {
                        closed_for = ClosedFor::UnlistedClients;
                    }
                }
                (VERDICT_DROP, Some(true)) if is_sure => return Some((number, closed_for)),
                (_, Some(false)) | (VERDICT_DROP, _) => {}
                (VERDICT_ACCEPT, _) => return None,
                (VERDICT_RETURN, _) => position = callers.pop()?.0,
                (jump, matched) => {
                    // A rule without a target jumps to the next one.
                    let jump = usize::try_from(jump).ok()?;
                    if jump != position {
                        callers.push((position, matched.is_some()));
                        position = jump;
                    }
                }
            }
        }
        None
    }
}

fn extension_name(extension: &[u8]) -> Option<&[u8]> {
    extension.get(2..DATA - 1)?.split(|byte| *byte == 0).next()
}

/// Checks all but the source address. Returns `None` if the result depends on a condition that is not understood.
fn match_rule(conditions: &[u8], packet: ClientPacket<'_>) -> Option<bool> {
    let (header, mut extensions) = conditions.split_at_checked(LAYOUT_IPV4.header)?;
    let is_inverted = |flag: u8| header[INVERSIONS] & flag != 0;
    let names_link = |offset: usize, link: &str| {
        let name = &header[LAYOUT_IPV4.links + offset..];
        let mask = &name[2 * INTERFACE_NAME_LENGTH..];
        encode_interface_name(link).iter().enumerate().all(|(index, byte)| (byte ^ name[index]) & mask[index] == 0)
    };
    let mut results = vec![
        (header[FLAGS] == 0).then_some(true),
        Some(names_link(0, packet.input) != is_inverted(INVERTS_INPUT)),
        Some(names_link(INTERFACE_NAME_LENGTH, packet.output.unwrap_or_default()) != is_inverted(INVERTS_OUTPUT)),
        Some([0, packet.protocol.into()].contains(&u16_at(header, PROTOCOL)?) != is_inverted(INVERTS_PROTOCOL)),
        (u32_at(header, DESTINATION_MASK)? == 0).then_some(true),
    ];
    while let Some(size) = u16_at(extensions, 0) {
        let (extension, rest) = extensions.split_at_checked(size.into())?;
        results.push(match_extension(extension_name(extension)?, extension.get(DATA..)?, packet));
        extensions = rest;
    }
    if results.contains(&Some(false)) { Some(false) } else { (!results.contains(&None)).then_some(true) }
}

fn match_extension(name: &[u8], data: &[u8], ClientPacket { output, port, .. }: ClientPacket<'_>) -> Option<bool> {
    let states = if output.is_some() { CT_NEW | STATE_DNAT } else { CT_NEW };
    let word = |index: usize| u16_at(data, 2 * index);
    match name {
        b"comment" => Some(true),
        b"state" => Some(u32_at(data, 0)? & CT_NEW != 0),
        // `struct xt_conntrack_mtinfo3`: the fields to match, of which the first is the state, the inverted ones, the states.
        b"conntrack" if (word(73)? & !STATE_ALIAS, word(74)?) == (1, 0) => Some(u32::from(word(75)?) & states != 0),
        // The ranges of source and destination ports, then flags and inversions.
        b"tcp" | b"udp" if u32_at(data, 8)? == 0 => Some(word(1)? == u16::MAX && (word(2)?..=word(3)?).contains(&port)),
        // `struct xt_multiport_v1`: 1 for destinations, a count, 15 ports, whether each begins a range, the inversion.
        b"multiport" if (*data.first()?, *data.get(47)?) == (1, 0) => {
            let range = |index: usize| Some(word(1 + index)?..=word(1 + index + usize::from(*data.get(32 + index)?))?);
            Some((0..usize::from(data[1])).filter_map(range).any(|range| range.contains(&port)))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::super::read_chain;
    use super::{ClientPacket, ClosedFor, LegacyChain};
    use crate::nft::expression::IpFamily;
    use crate::nft::table::{HOOK_FORWARD, HOOK_INPUT};
    use std::process::Command;

    const PACKET: ClientPacket<'_> = ClientPacket { input: "eth0", output: None, protocol: 6, port: 80 };

    fn chain_with(rules: &[&'static str], hook: u32) -> LegacyChain {
        let rules = rules.to_vec();
        let in_namespace = std::thread::spawn(move || {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            for rule in rules {
                let status = Command::new("iptables-legacy").arg("-w").args(rule.split(' ')).status().unwrap();
                assert!(status.success(), "{rule}");
            }
            read_chain(IpFamily::V4, hook).unwrap().unwrap()
        });
        in_namespace.join().unwrap()
    }

    #[test]
    fn the_rule_that_closes_a_port_is_found() {
        let rules = [
            "-P INPUT DROP",
            "-N user",
            "-A INPUT -i lo -j ACCEPT",
            "-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",
            "-A INPUT -m state --state ESTABLISHED -j ACCEPT",
            "-A INPUT -s 192.0.2.1 -p tcp --dport 443 -j ACCEPT",
            "-A INPUT -m recent --rcheck -j DROP",
            "-A INPUT -j user",
            "-A user -p tcp --dport 22 -m conntrack --ctstate NEW -j ACCEPT",
            "-A user -p tcp -m multiport --dports 25,8000:8100 -j ACCEPT",
            "-A user -p udp --dport 443 -j ACCEPT",
            "-A user -p tcp --dport 80 -m comment --comment closed -j REJECT",
        ];
        let chain = chain_with(&rules, HOOK_INPUT);
        assert_eq!(
            [22, 25, 8080, 80, 443].map(|port| chain.find_refusing_rule(ClientPacket { port, ..PACKET })),
            [None, None, None, Some((6, ClosedFor::AllClients)), Some((7, ClosedFor::UnlistedClients))]
        );
    }

    #[test]
    fn forwarded_packets_and_inverted_conditions_are_followed() {
        let rules = [
            "-P FORWARD DROP",
            "-A FORWARD -i docker0 ! -o docker0 -j ACCEPT",
            "-A FORWARD ! -i open -o open -m conntrack --ctstate DNAT -j ACCEPT",
            "-A FORWARD ! -s 192.0.2.1 -o private -j DROP",
        ];
        let chain = chain_with(&rules, HOOK_FORWARD);
        assert_eq!(
            ["open", "private", "other"]
                .map(|link| chain.find_refusing_rule(ClientPacket { output: Some(link), ..PACKET })),
            [None, Some((3, ClosedFor::UnlistedClients)), Some((4, ClosedFor::AllClients))]
        );
    }
}
