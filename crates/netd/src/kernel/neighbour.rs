//! Static FDB and neighbour entries, which map remote MAC addresses to tunnel endpoints and remote IP addresses to MAC
//! addresses.

use super::netlink::ignore_not_found;
use crate::diff::Op;
use crate::kernel::namespace_handle::NamespaceHandle;
use crate::kernel::netlink::{CREATE, REPLACE, Request, Response};
use crate::kernel::route::{family_number, parse_ip};
use crate::nft::expression::octets;
use crate::nlattr::{Attrs, attributes, ne32};
use crate::plan::{Forwarding, NamespaceId};
use std::collections::BTreeMap;
use std::io;

pub(super) const NEW_NEIGHBOUR: u16 = 28;
pub(super) const DELETE_NEIGHBOUR: u16 = 29;
const GET_NEIGHBOUR: u16 = 30;
pub(super) const HEADER: usize = 12;

const FAMILY_BRIDGE: u8 = 7;
/// `NUD_PERMANENT`: the entry is never probed and never expires.
pub(super) const STATE_PERMANENT: u16 = 0x80;
/// `NUD_NOARP`, the state of static entries on a bridge. There, "permanent" means the bridge's own address.
pub(super) const STATE_NO_ARP: u16 = 0x40;
const FLAG_SELF: u8 = 0x02;
const FLAG_MASTER: u8 = 0x04;
/// `NTF_STICKY`: the entry does not move when the MAC address appears on another port.
const FLAG_STICKY: u8 = 0x40;

const DESTINATION: u16 = 1;
const LINK_ADDRESS: u16 = 2;
/// Batch size, limited so that the responses to one batch fit the socket's receive buffer.
const ENTRIES_PER_SEND: usize = 64;

/// Whether both operations change entries of the same link.
pub fn have_same_link(one: &Op, other: &Op) -> bool {
    link_of(one).is_some_and(|link| link_of(other) == Some(link))
}

fn link_of(op: &Op) -> Option<(&NamespaceId, &str)> {
    match op {
        Op::AddForwarding { place, entry } | Op::RemoveForwarding { place, entry } => Some((place, entry.link())),
        _ => None,
    }
}

/// Applies entry changes for one link in batches and returns the result of each operation.
///
/// # Errors
/// The link is gone or the socket fails.
pub fn apply(place: &mut NamespaceHandle, ops: &[Op]) -> io::Result<Vec<io::Result<()>>> {
    let mut outcomes = Vec::with_capacity(ops.len());
    for batch in ops.chunks(ENTRIES_PER_SEND) {
        let Some((_, link)) = batch.first().and_then(link_of) else { break };
        let index = place.index(link)?;
        let requests: Vec<Request> = batch.iter().filter_map(|op| request_for_op(op, index)).collect();
        let of_batch = batch.iter().zip(place.route.send_all(&requests)?);
        outcomes.extend(of_batch.map(|(op, outcome)| match op {
            Op::RemoveForwarding { .. } => ignore_not_found(outcome),
            _ => outcome,
        }));
    }
    Ok(outcomes)
}

fn request_for_op(op: &Op, index: u32) -> Option<Request> {
    match op {
        // Replaces an existing entry with the same key.
        Op::AddForwarding { entry, .. } => Some(request(NEW_NEIGHBOUR, CREATE | REPLACE, entry, index)),
        Op::RemoveForwarding { entry, .. } => Some(request(DELETE_NEIGHBOUR, 0, entry, index)),
        _ => None,
    }
}

fn request(kind: u16, flags: u16, entry: &Forwarding, index: u32) -> Request {
    let mut a = Attrs::new();
    let (family, state, entry_flags) = match entry {
        Forwarding::Tunnel { mac, node, .. } => {
            a.bytes(LINK_ADDRESS, mac).bytes(DESTINATION, &octets(*node));
            (FAMILY_BRIDGE, STATE_PERMANENT, FLAG_SELF)
        }
        Forwarding::Bridge { mac, .. } => {
            a.bytes(LINK_ADDRESS, mac);
            (FAMILY_BRIDGE, STATE_NO_ARP, FLAG_MASTER | FLAG_STICKY)
        }
        Forwarding::Neighbour { address, mac, .. } => {
            a.bytes(DESTINATION, &octets(*address)).bytes(LINK_ADDRESS, mac);
            (family_number(*address), STATE_PERMANENT, 0)
        }
    };
    Request::new(kind, flags, &neighbour_header(family, index, state, entry_flags), &a)
}

fn neighbour_header(family: u8, index: u32, state: u16, flags: u8) -> [u8; HEADER] {
    let mut header = [0; HEADER];
    header[0] = family;
    header[4..8].copy_from_slice(&index.to_ne_bytes());
    header[8..10].copy_from_slice(&state.to_ne_bytes());
    header[10] = flags;
    header
}

/// Builds the request that dumps the FDBs of bridges and tunnels.
pub fn dump_bridges() -> Request {
    Request::new(GET_NEIGHBOUR, 0, &neighbour_header(FAMILY_BRIDGE, 0, 0, 0), &Attrs::new())
}

/// Builds the request that dumps the neighbour tables of all address families.
pub fn dump_neighbours() -> Request {
    Request::new(GET_NEIGHBOUR, 0, &neighbour_header(0, 0, 0, 0), &Attrs::new())
}

/// Parses the static entries of the given links from a dump. `links` maps interface indices to names.
pub fn read(answers: &[Response], links: &BTreeMap<u32, &String>) -> Vec<Forwarding> {
    answers.iter().filter_map(|answer| parse_entry(answer, links)).collect()
}

fn parse_entry(answer: &Response, links: &BTreeMap<u32, &String>) -> Option<Forwarding> {
    let family = *answer.body.first()?;
    let link = (*links.get(&ne32(answer.body.get(4..8)?)?)?).clone();
    let state = u16::from_ne_bytes(answer.body.get(8..10)?.try_into().ok()?);
    let flags = *answer.body.get(10)?;
    let found = attributes(&answer.body, HEADER);
    let mac: [u8; 6] = found.get(&LINK_ADDRESS)?.get(..6)?.try_into().ok()?;
    let destination = found.get(&DESTINATION).and_then(|bytes| parse_ip(bytes));
    let is_permanent = state & STATE_PERMANENT != 0;
    match (family, destination) {
        (FAMILY_BRIDGE, Some(node)) if flags & FLAG_SELF != 0 && is_permanent => {
            Some(Forwarding::Tunnel { link, mac, node })
        }
        // A dump does not mark bridge entries as such, but only a bridge has sticky entries.
        (FAMILY_BRIDGE, None) if flags & FLAG_STICKY != 0 => Some(Forwarding::Bridge { link, mac }),
        (FAMILY_BRIDGE, _) => None,
        (_, Some(address)) if is_permanent => Some(Forwarding::Neighbour { link, address, mac }),
        _ => None,
    }
}

/// Returns whether a neighbour message concerns a static entry, as opposed to the dynamic entries that the kernel
/// constantly learns and expires.
pub(super) fn is_static_entry(body: &[u8]) -> bool {
    let state = body.get(8..10).and_then(|bytes| bytes.try_into().ok()).map_or(0, u16::from_ne_bytes);
    state & STATE_PERMANENT != 0 || (body.first() == Some(&FAMILY_BRIDGE) && state & STATE_NO_ARP != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_round_trip() {
        let name = "vxlan0".to_owned();
        let links = BTreeMap::from([(7, &name)]);
        let mac = [2, 0x42, 10, 0, 1, 9];
        let link = || name.clone();
        let entries = [
            Forwarding::Tunnel { link: link(), mac, node: "192.0.2.7".parse().unwrap() },
            Forwarding::Tunnel { link: link(), mac, node: "2001:db8::7".parse().unwrap() },
            Forwarding::Bridge { link: link(), mac },
            Forwarding::Neighbour { link: link(), address: "10.0.1.9".parse().unwrap(), mac },
            Forwarding::Neighbour { link: link(), address: "fd00::9".parse().unwrap(), mac },
        ];
        for entry in entries {
            let request = request(NEW_NEIGHBOUR, CREATE | REPLACE, &entry, 7);
            let answer = Response { message_type: NEW_NEIGHBOUR, body: request.body.clone() };
            let answers = [answer];
            assert_eq!(read(&answers, &BTreeMap::new()), []);
            assert_eq!(read(&answers, &links), [entry]);
            assert!(is_static_entry(&request.body));
        }
        let learned = neighbour_header(FAMILY_BRIDGE, 7, 0x02, FLAG_MASTER);
        assert!(!is_static_entry(&learned) && !is_static_entry(b""));
    }
}
