//! Follows the first packet of a client through the IPv4 chain INPUT of iptables-legacy.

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
const FLAGS_AND_INVERSIONS: usize = 82;

impl LegacyChain {
    /// Returns the number of the chain's rule that refuses a new connection from a client that no rule names. The policy
    /// comes after the last rule. A condition that is not understood counts in the client's favour.
    pub(crate) fn find_refusing_rule(&self, link: &str, protocol: u8, port: u16) -> Option<(usize, ClosedFor)> {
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
            match (verdict, match_rule(conditions, link, protocol, port)) {
                (_, Some(true)) if u32_at(conditions, SOURCE_MASK)? != 0 => {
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
fn match_rule(conditions: &[u8], link: &str, protocol: u8, port: u16) -> Option<bool> {
    let (header, mut extensions) = conditions.split_at_checked(LAYOUT_IPV4.header)?;
    if u16_at(header, FLAGS_AND_INVERSIONS)? != 0 {
        return None;
    }
    let name = &header[LAYOUT_IPV4.links..];
    let mask = &name[2 * INTERFACE_NAME_LENGTH..];
    let mut results = vec![
        Some(
            encode_interface_name(link).iter().enumerate().all(|(index, byte)| (byte ^ name[index]) & mask[index] == 0),
        ),
        Some([0, protocol.into()].contains(&u16_at(header, PROTOCOL)?)),
        (u32_at(header, DESTINATION_MASK)? == 0).then_some(true),
    ];
    while let Some(size) = u16_at(extensions, 0) {
        let (extension, rest) = extensions.split_at_checked(size.into())?;
        results.push(match_extension(extension_name(extension)?, extension.get(DATA..)?, port));
        extensions = rest;
    }
    if results.contains(&Some(false)) { Some(false) } else { (!results.contains(&None)).then_some(true) }
}

fn match_extension(name: &[u8], data: &[u8], port: u16) -> Option<bool> {
    let word = |index: usize| u16_at(data, 2 * index);
    match name {
        b"comment" => Some(true),
        b"state" => Some(u32_at(data, 0)? & CT_NEW != 0),
        // `struct xt_conntrack_mtinfo3`: the fields to match, of which the first is the state, the inverted ones, the states.
        b"conntrack" if (word(73)? & !STATE_ALIAS, word(74)?) == (1, 0) => Some(u32::from(word(75)?) & CT_NEW != 0),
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
    use super::ClosedFor;
    use crate::nft::expression::IpFamily;
    use crate::nft::table::HOOK_INPUT;
    use std::process::Command;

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
        let found = std::thread::spawn(move || {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            for rule in rules {
                assert!(
                    Command::new("iptables-legacy").arg("-w").args(rule.split(' ')).status().unwrap().success(),
                    "{rule}"
                );
            }
            let chain = read_chain(IpFamily::V4, HOOK_INPUT).unwrap().unwrap();
            [22, 25, 8080, 80, 443].map(|port| chain.find_refusing_rule("eth0", 6, port))
        });
        assert_eq!(
            found.join().unwrap(),
            [None, None, None, Some((6, ClosedFor::AllClients)), Some((7, ClosedFor::UnlistedClients))]
        );
    }
}
