//! Read-only access to the legacy xtables packet filter, which `iptables-legacy` writes to and nftables cannot see.

mod closed_ports;

use crate::nft::expression::{INTERFACE_NAME_LENGTH, IpFamily, encode_interface_name};
pub(crate) use closed_ports::ClientPacket;
use nix::libc;
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use std::io;
use std::os::fd::AsRawFd;

const GET_INFO: libc::c_int = 64;
const GET_ENTRIES: libc::c_int = 65;
const TABLE: &str = "filter";
const NAME_LENGTH: usize = 32;
/// Size of `struct ipt_getinfo`: table name, valid hooks, five chain starts, five chain ends, entry count and size.
const INFO_LENGTH: usize = NAME_LENGTH + 4 * 13;
/// Offset of the rules in `struct ipt_get_entries`, after the name and the size.
const ENTRIES_OFFSET: usize = 40;
const VERDICT_DROP: i32 = -1;
const VERDICT_ACCEPT: i32 = -2;
/// Maximum table size to read; larger than any hand-written table.
const SIZE_MAX: usize = 64 << 20;

/// An interface and a traffic direction: inbound (`-i docker0`) or outbound (`-o docker0`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InterfaceDirection<'a> {
    pub is_input: bool,
    pub link: &'a str,
}

/// Checks which traffic the host's iptables-legacy rules block. `ways` lists the interfaces to check, each with a
/// direction, and the blocked ones are returned. Looks at the `filter` table's chain for `hook`, in the calling
/// thread's namespace. Returns `None` if that chain does not reject packets by default.
///
/// # Errors
/// A system call failed.
pub fn interfaces_blocked_by_iptables_legacy<'a>(
    family: IpFamily,
    hook: u32,
    ways: Vec<InterfaceDirection<'a>>,
) -> io::Result<Option<Vec<InterfaceDirection<'a>>>> {
    Ok(read_chain(family, hook)?.and_then(|chain| evaluate_chain(&chain.entries, chain.start, family, ways)))
}

/// A built-in chain of the `filter` table.
pub(crate) struct LegacyChain {
    /// The rules of the whole table.
    entries: Vec<u8>,
    start: usize,
}

pub(crate) fn read_chain(family: IpFamily, hook: u32) -> io::Result<Option<LegacyChain>> {
    let list = if family == IpFamily::V4 { "ip_tables_names" } else { "ip6_tables_names" };
    // Querying a table would create it, so check that it exists first.
    let tables = std::fs::read_to_string(format!("/proc/thread-self/net/{list}")).unwrap_or_default();
    if !tables.lines().any(|table| table == TABLE) {
        return Ok(None);
    }
    let info = query_filter_table(family, GET_INFO, vec![0; INFO_LENGTH])?;
    let number = |index: usize| Some(u32_at(&info, NAME_LENGTH + 4 * index)? as usize);
    let (Some(size), Some(start)) = (number(12), number(1 + hook as usize)) else { return Ok(None) };
    let mut buffer = vec![0; ENTRIES_OFFSET + size.min(SIZE_MAX)];
    buffer[NAME_LENGTH..NAME_LENGTH + 4].copy_from_slice(&u32::try_from(size).unwrap_or(u32::MAX).to_ne_bytes());
    let entries = query_filter_table(family, GET_ENTRIES, buffer)?;
    Ok(Some(LegacyChain { entries: entries.get(ENTRIES_OFFSET..).unwrap_or_default().to_vec(), start }))
}

/// Evaluates the iptables-legacy chain that begins at byte offset `start` of `entries`; its last rule is its policy.
/// `ways` lists the interfaces to check, each with a direction. Returns those that the chain blocks, or `None` if it
/// does not reject packets by default.
fn evaluate_chain<'a>(
    entries: &[u8],
    start: usize,
    family: IpFamily,
    mut ways: Vec<InterfaceDirection<'a>>,
) -> Option<Vec<InterfaceDirection<'a>>> {
    let layout = if family == IpFamily::V4 { &LAYOUT_IPV4 } else { &LAYOUT_IPV6 };
    let mut position = start;
    loop {
        let entry = entries.get(position..)?;
        let target_offset = usize::from(u16_at(entry, layout.matches + 4)?);
        let target = entry.get(target_offset..)?;
        let name = target.get(2..31)?.split(|byte| *byte == 0).next()?;
        let verdict = u32_at(target, 32).map(u32::cast_signed).filter(|_| name.is_empty());
        let matches = entry.get(..layout.matches)?;
        // A rule with match extensions applies only to some packets.
        if target_offset == layout.header {
            let is_for_all = matches.iter().all(|byte| *byte == 0);
            match verdict {
                Some(VERDICT_ACCEPT) if is_for_all => return None,
                Some(VERDICT_ACCEPT) => ways.retain(|way| !layout.matches_interface(matches, way)),
                Some(VERDICT_DROP) if is_for_all => return Some(ways),
                _ if is_for_all && name == b"REJECT" => return Some(ways),
                _ => {}
            }
        }
        position += usize::from(u16_at(entry, layout.matches + 6)?).max(1);
    }
}

/// Offsets of a rule's fields.
struct IptEntryLayout {
    /// Size of the match criteria, `struct ipt_ip`.
    matches: usize,
    /// Size of the part before the extensions, `struct ipt_entry`.
    header: usize,
    /// Offset of the input and output interface names, which are followed by their masks.
    links: usize,
}

const LAYOUT_IPV4: IptEntryLayout = IptEntryLayout { matches: 84, header: 112, links: 16 };
const LAYOUT_IPV6: IptEntryLayout = IptEntryLayout { matches: 136, header: 168, links: 64 };

impl IptEntryLayout {
    /// Returns whether a rule matches all packets of the given interface and direction.
    fn matches_interface(&self, matches: &[u8], way: &InterfaceDirection<'_>) -> bool {
        let name = self.links + if way.is_input { 0 } else { INTERFACE_NAME_LENGTH };
        let mask = name + 2 * INTERFACE_NAME_LENGTH;
        let is_name = |offset: &usize| {
            (name..name + INTERFACE_NAME_LENGTH).contains(offset)
                || (mask..mask + INTERFACE_NAME_LENGTH).contains(offset)
        };
        let says_more = (0..matches.len()).filter(|offset| !is_name(offset)).any(|offset| matches[offset] != 0);
        let link = encode_interface_name(way.link);
        let fits = |(index, byte): (usize, &u8)| (byte ^ matches[name + index]) & matches[mask + index] == 0;
        !says_more && link.iter().enumerate().all(fits)
    }
}

fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(bytes.get(offset..offset + 2)?.try_into().ok()?))
}

fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(bytes.get(offset..offset + 4)?.try_into().ok()?))
}

/// Queries the `filter` table with `getsockopt`. The start of `buffer` holds the query.
fn query_filter_table(family: IpFamily, name: libc::c_int, mut buffer: Vec<u8>) -> io::Result<Vec<u8>> {
    let (address_family, level) = match family {
        IpFamily::V4 => (AddressFamily::Inet, libc::IPPROTO_IP),
        IpFamily::V6 => (AddressFamily::Inet6, libc::IPPROTO_IPV6),
    };
    buffer[..TABLE.len()].copy_from_slice(TABLE.as_bytes());
    let socket = socket(address_family, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::Raw)?;
    let mut length = libc::socklen_t::try_from(buffer.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
    #[expect(unsafe_code, reason = "no crate has this option")]
    // SAFETY: the kernel writes at most `length` bytes, which is the buffer's length.
    let outcome =
        unsafe { libc::getsockopt(socket.as_raw_fd(), level, name, buffer.as_mut_ptr().cast(), &raw mut length) };
    if outcome == 0 { Ok(buffer) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nft::table::{HOOK_FORWARD, HOOK_INPUT};
    use std::process::Command;

    /// Runs the check in a private network namespace. `expect` has one entry per address family.
    fn check(lines: &[&'static str], expect: [Option<&[&str]>; 2]) {
        let lines = lines.to_vec();
        let found = std::thread::spawn(move || {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            for line in lines {
                let output = Command::new("sh").args(["-c", line]).output().unwrap();
                assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
            }
            [IpFamily::V4, IpFamily::V6].map(|family| {
                assert_eq!(interfaces_blocked_by_iptables_legacy(family, HOOK_INPUT, Vec::new()).unwrap(), None);
                let ways = [true, false].map(|is_input| InterfaceDirection { is_input, link: "docker0" }).to_vec();
                let closed = interfaces_blocked_by_iptables_legacy(family, HOOK_FORWARD, ways).unwrap();
                closed.map(|ways| ways.iter().map(|way| if way.is_input { "-i" } else { "-o" }).collect::<Vec<_>>())
            })
        });
        assert_eq!(found.join().unwrap(), expect.map(|ways| ways.map(<[_]>::to_vec)));
    }

    #[test]
    fn a_chain_that_refuses_the_rest_is_found() {
        let both = Some(&["-i", "-o"][..]);
        check(&[], [None, None]);
        check(&["iptables-legacy -P FORWARD DROP"], [both, None]);
        check(&["ip6tables-legacy -A FORWARD -i eth0 -j DROP"], [None, None]);
        let refuse = "ip6tables-legacy -A FORWARD -j REJECT";
        check(&["ip6tables-legacy -A FORWARD -i docker0 -p tcp -j ACCEPT", refuse], [None, both]);
        check(&[refuse, "ip6tables-legacy -I FORWARD -j ACCEPT"], [None, None]);
    }

    #[test]
    fn ways_that_are_accepted_are_open() {
        let drop = "iptables-legacy -P FORWARD DROP";
        check(&[drop, "iptables-legacy -A FORWARD -i docker0 -j ACCEPT"], [Some(&["-o"]), None]);
        check(&[drop, "iptables-legacy -A FORWARD -o docker+ -j ACCEPT"], [Some(&["-i"]), None]);
        check(&[drop, "iptables-legacy -A FORWARD -i docker1 -j ACCEPT"], [Some(&["-i", "-o"]), None]);
        let refuse = "ip6tables-legacy -P FORWARD DROP";
        check(&[refuse, "ip6tables-legacy -A FORWARD -o docker0 -j ACCEPT"], [None, Some(&["-i"])]);
    }

    #[test]
    fn cut_tables_are_no_reason_to_fail() {
        assert_eq!(evaluate_chain(&[0; 50], 0, IpFamily::V4, Vec::new()), None);
        assert_eq!(evaluate_chain(&[0; 400], 0, IpFamily::V4, Vec::new()), None);
    }
}
