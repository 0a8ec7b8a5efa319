//! Static FDB and neighbour entries, which map remote MAC addresses to tunnel endpoints and remote IP addresses to MAC
//! addresses.

use super::netlink::ignore_not_found;
use crate::diff::Op;
use crate::kernel::namespace_handle::NamespaceHandle;
use crate::kernel::netlink::{CREATE, REPLACE, Request, Response};
use crate::kernel::rtnl::{address_family, parse_attributes, parse_ip, request};
use crate::nft::expression::Family;
use crate::plan::{Forwarding, NamespaceId};
use rtnetlink::packet_core::ParseableParametrized;
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourHeader, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;

/// Batch size, limited so that the responses to one batch fit the socket's receive buffer.
const ENTRIES_PER_SEND: usize = 64;

/// Whether both operations change entries of the same link.
pub fn have_same_link(one: &Op, other: &Op) -> bool {
    link_of(one).is_some_and(|link| link_of(other) == Some(link))
}

fn link_of(op: &Op) -> Option<(&NamespaceId, &str)> {
    match op {
        Op::AddForwarding { netns, entry } | Op::RemoveForwarding { netns, entry } => Some((netns, entry.link())),
        _ => None,
    }
}

/// Applies changes to the FDB and neighbour entries of one link in batches, and returns the result of each operation.
///
/// # Errors
/// The link is gone or the socket fails.
pub fn apply(netns: &mut NamespaceHandle, ops: &[Op]) -> io::Result<Vec<io::Result<()>>> {
    let mut outcomes = Vec::with_capacity(ops.len());
    for batch in ops.chunks(ENTRIES_PER_SEND) {
        let Some((_, link)) = batch.first().and_then(link_of) else { break };
        let index = netns.index(link)?;
        let requests: Vec<Request> = batch.iter().filter_map(|op| request_for_op(op, index)).collect();
        let of_batch = batch.iter().zip(netns.route.send_all(&requests)?);
        outcomes.extend(of_batch.map(|(op, outcome)| match op {
            Op::RemoveForwarding { .. } => ignore_not_found(outcome),
            _ => outcome,
        }));
    }
    Ok(outcomes)
}

fn request_for_op(op: &Op, index: u32) -> Option<Request> {
    match op {
        Op::AddForwarding { entry, .. } => Some(add_or_replace(entry, index)),
        Op::RemoveForwarding { entry, .. } => {
            Some(request(&RouteNetlinkMessage::DelNeighbour(message(entry, index)), 0))
        }
        _ => None,
    }
}

fn add_or_replace(entry: &Forwarding, index: u32) -> Request {
    request(&RouteNetlinkMessage::NewNeighbour(message(entry, index)), CREATE | REPLACE)
}

fn message(entry: &Forwarding, index: u32) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    let header = &mut message.header;
    header.ifindex = index;
    header.family = AddressFamily::Bridge;
    header.state = NeighbourState::Permanent;
    let (mac, destination) = match entry {
        Forwarding::Tunnel { mac, node, .. } => {
            header.flags = NeighbourFlags::Own;
            (mac, Some(*node))
        }
        Forwarding::Bridge { mac, .. } => {
            // On a bridge a static entry is `Noarp`, because `Permanent` means the bridge's own address. A sticky entry
            // does not move when the MAC address appears on another port.
            header.state = NeighbourState::Noarp;
            header.flags = NeighbourFlags::Controller | NeighbourFlags::Sticky;
            (mac, None)
        }
        Forwarding::Neighbour { address, mac, .. } => {
            header.family = address_family(Family::of(*address));
            (mac, Some(*address))
        }
    };
    message.attributes.push(NeighbourAttribute::LinkLayerAddress(mac.to_vec()));
    message.attributes.extend(destination.map(|address| NeighbourAttribute::Destination(address.into())));
    message
}

/// Builds the request that dumps the FDBs of bridges and tunnels.
pub fn dump_bridges() -> Request {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;
    request(&RouteNetlinkMessage::GetNeighbour(message), 0)
}

/// Builds the request that dumps the neighbour tables of all address families.
pub fn dump_neighbours() -> Request {
    request(&RouteNetlinkMessage::GetNeighbour(NeighbourMessage::default()), 0)
}

/// Parses the static entries of the given links from a dump. `links` maps interface indices to names.
pub fn read(responses: &[Response], links: &BTreeMap<u32, &String>) -> Vec<Forwarding> {
    responses.iter().filter_map(|response| parse_entry(response, links)).collect()
}

fn parse_entry(response: &Response, links: &BTreeMap<u32, &String>) -> Option<Forwarding> {
    let header = NeighbourHeader::parse(&response.body).ok()?;
    let link = (*links.get(&header.ifindex)?).clone();
    let mut mac = None;
    let mut destination = None;
    for attribute in
        parse_attributes(response, &header, |attribute| NeighbourAttribute::parse_with_param(attribute, header.family))
    {
        match attribute {
            NeighbourAttribute::LinkLayerAddress(bytes) => mac = bytes.first_chunk().copied(),
            NeighbourAttribute::Destination(address) => destination = ip_of(&address),
            _ => {}
        }
    }
    let mac = mac?;
    let is_permanent = has_state(&header, NeighbourState::Permanent);
    match (header.family, destination) {
        (AddressFamily::Bridge, Some(node)) if header.flags.contains(NeighbourFlags::Own) && is_permanent => {
            Some(Forwarding::Tunnel { link, mac, node })
        }
        // A dump does not mark bridge entries as such, but only a bridge has sticky entries.
        (AddressFamily::Bridge, None) if header.flags.contains(NeighbourFlags::Sticky) => {
            Some(Forwarding::Bridge { link, mac })
        }
        (AddressFamily::Bridge, _) => None,
        (_, Some(address)) if is_permanent => Some(Forwarding::Neighbour { link, address, mac }),
        _ => None,
    }
}

fn ip_of(address: &NeighbourAddress) -> Option<IpAddr> {
    match address {
        NeighbourAddress::Inet(ip) => Some((*ip).into()),
        NeighbourAddress::Inet6(ip) => Some((*ip).into()),
        // The remote end of a tunnel, whose family only its length tells.
        NeighbourAddress::Other(bytes) => parse_ip(bytes),
        _ => None,
    }
}

/// Whether an entry's state includes `state`. The kernel's states are bits, and a tunnel's entry may have several.
fn has_state(header: &NeighbourHeader, state: NeighbourState) -> bool {
    u16::from(header.state) & u16::from(state) != 0
}

/// Returns whether a neighbour message concerns a static entry, as opposed to the dynamic entries that the kernel
/// constantly learns and expires.
pub(super) fn is_static_entry(body: &[u8]) -> bool {
    NeighbourHeader::parse(body).is_ok_and(|header| {
        has_state(&header, NeighbourState::Permanent)
            || (header.family == AddressFamily::Bridge && has_state(&header, NeighbourState::Noarp))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::rtnl::echo;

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
            let responses = [echo(add_or_replace(&entry, 7))];
            assert_eq!(read(&responses, &BTreeMap::new()), []);
            assert_eq!(read(&responses, &links), [entry]);
            assert!(is_static_entry(&responses[0].body));
        }
        let mut learned = message(&Forwarding::Bridge { link: link(), mac }, 7);
        learned.header.state = NeighbourState::Reachable;
        assert!(!is_static_entry(&request(&RouteNetlinkMessage::NewNeighbour(learned), 0).body));
        assert!(!is_static_entry(b""));
    }
}
