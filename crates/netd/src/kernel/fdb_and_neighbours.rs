//! Static FDB and neighbour entries, which map remote MAC addresses to tunnel endpoints and remote IP addresses to MAC
//! addresses.

use super::netlink::ignore_not_found;
use crate::kernel::namespace_handle::NamespaceHandle;
use crate::kernel::netlink::{CREATE, NetlinkRequest, NetlinkResponse, REPLACE};
use crate::kernel::rtnetlink_codec::{encode_request, parse_attributes, parse_ip, to_netlink_address_family};
use crate::kernel_state::{ForwardingEntry, NamespaceId};
use crate::kernel_state_diff::KernelOp;
use crate::nft::expression::IpFamily;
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
pub fn ops_target_same_link(one: &KernelOp, other: &KernelOp) -> bool {
    link_targeted_by_op(one).is_some_and(|link| link_targeted_by_op(other) == Some(link))
}

fn link_targeted_by_op(op: &KernelOp) -> Option<(&NamespaceId, &str)> {
    match op {
        KernelOp::AddForwarding { netns, entry } | KernelOp::RemoveForwarding { netns, entry } => {
            Some((netns, entry.link_name()))
        }
        _ => None,
    }
}

/// Applies changes to the FDB and neighbour entries of one link in batches, and returns the result of each operation.
///
/// # Errors
/// The link is gone or the socket fails.
pub fn apply_fdb_and_neighbour_ops(netns: &mut NamespaceHandle, ops: &[KernelOp]) -> io::Result<Vec<io::Result<()>>> {
    let mut outcomes = Vec::with_capacity(ops.len());
    for batch in ops.chunks(ENTRIES_PER_SEND) {
        let Some((_, link)) = batch.first().and_then(link_targeted_by_op) else { break };
        let index = netns.link_index(link)?;
        let requests: Vec<NetlinkRequest> = batch.iter().filter_map(|op| op_to_netlink_request(op, index)).collect();
        let of_batch = batch.iter().zip(netns.route.send_all(&requests)?);
        outcomes.extend(of_batch.map(|(op, outcome)| match op {
            KernelOp::RemoveForwarding { .. } => ignore_not_found(outcome),
            _ => outcome,
        }));
    }
    Ok(outcomes)
}

fn op_to_netlink_request(op: &KernelOp, index: u32) -> Option<NetlinkRequest> {
    match op {
        KernelOp::AddForwarding { entry, .. } => Some(upsert_fdb_or_neighbour_request(entry, index)),
        KernelOp::RemoveForwarding { entry, .. } => {
            Some(encode_request(&RouteNetlinkMessage::DelNeighbour(neighbour_message(entry, index)), 0))
        }
        _ => None,
    }
}

fn upsert_fdb_or_neighbour_request(entry: &ForwardingEntry, index: u32) -> NetlinkRequest {
    encode_request(&RouteNetlinkMessage::NewNeighbour(neighbour_message(entry, index)), CREATE | REPLACE)
}

fn neighbour_message(entry: &ForwardingEntry, index: u32) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    let header = &mut message.header;
    header.ifindex = index;
    header.family = AddressFamily::Bridge;
    header.state = NeighbourState::Permanent;
    let (mac, destination) = match entry {
        ForwardingEntry::Tunnel { mac, node, .. } => {
            header.flags = NeighbourFlags::Own;
            (mac, Some(*node))
        }
        ForwardingEntry::Bridge { mac, .. } => {
            // On a bridge a static entry is `Noarp`, because `Permanent` means the bridge's own address. A sticky entry
            // does not move when the MAC address appears on another port.
            header.state = NeighbourState::NoArp;
            header.flags = NeighbourFlags::Controller | NeighbourFlags::Sticky;
            (mac, None)
        }
        ForwardingEntry::Neighbour { address, mac, .. } => {
            header.family = to_netlink_address_family(IpFamily::from_address(*address));
            (mac, Some(*address))
        }
    };
    message.attributes.push(NeighbourAttribute::LinkLayerAddress(mac.to_vec()));
    message.attributes.extend(destination.map(|address| NeighbourAttribute::Destination(address.into())));
    message
}

/// Builds the request that dumps the FDBs of bridges and tunnels.
pub fn dump_fdb_request() -> NetlinkRequest {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;
    encode_request(&RouteNetlinkMessage::GetNeighbour(message), 0)
}

/// Builds the request that dumps the neighbour tables of all address families.
pub fn dump_neighbours_request() -> NetlinkRequest {
    encode_request(&RouteNetlinkMessage::GetNeighbour(NeighbourMessage::default()), 0)
}

/// Parses the static entries of the given links from a dump. `links` maps interface indices to names.
pub fn parse_static_entries(responses: &[NetlinkResponse], links: &BTreeMap<u32, &String>) -> Vec<ForwardingEntry> {
    responses.iter().filter_map(|response| parse_fdb_or_neighbour_entry(response, links)).collect()
}

fn parse_fdb_or_neighbour_entry(response: &NetlinkResponse, links: &BTreeMap<u32, &String>) -> Option<ForwardingEntry> {
    let header = NeighbourHeader::parse(&response.body).ok()?;
    let link = (*links.get(&header.ifindex)?).clone();
    let mut mac = None;
    let mut destination = None;
    for attribute in
        parse_attributes(response, &header, |attribute| NeighbourAttribute::parse_with_param(attribute, header.family))
    {
        match attribute {
            NeighbourAttribute::LinkLayerAddress(bytes) => mac = bytes.first_chunk().copied(),
            NeighbourAttribute::Destination(address) => destination = neighbour_address_to_ip(&address),
            _ => {}
        }
    }
    let mac = mac?;
    let is_permanent = header.state.intersects(NeighbourState::Permanent);
    match (header.family, destination) {
        (AddressFamily::Bridge, Some(node)) if header.flags.contains(NeighbourFlags::Own) && is_permanent => {
            Some(ForwardingEntry::Tunnel { link, mac, node })
        }
        // A dump does not mark bridge entries as such, but only a bridge has sticky entries.
        (AddressFamily::Bridge, None) if header.flags.contains(NeighbourFlags::Sticky) => {
            Some(ForwardingEntry::Bridge { link, mac })
        }
        (AddressFamily::Bridge, _) => None,
        (_, Some(address)) if is_permanent => Some(ForwardingEntry::Neighbour { link, address, mac }),
        _ => None,
    }
}

fn neighbour_address_to_ip(address: &NeighbourAddress) -> Option<IpAddr> {
    match address {
        NeighbourAddress::Inet(ip) => Some((*ip).into()),
        NeighbourAddress::Inet6(ip) => Some((*ip).into()),
        // The remote end of a tunnel, whose family only its length tells.
        NeighbourAddress::Other(bytes) => parse_ip(bytes),
        _ => None,
    }
}

/// Returns whether a neighbour message concerns a static entry, as opposed to the dynamic entries that the kernel
/// constantly learns and expires.
pub(super) fn is_static_entry(body: &[u8]) -> bool {
    NeighbourHeader::parse(body).is_ok_and(|header| {
        header.state.intersects(NeighbourState::Permanent)
            || (header.family == AddressFamily::Bridge && header.state.intersects(NeighbourState::NoArp))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::rtnetlink_codec::simulate_dump_response;

    #[test]
    fn entries_round_trip() {
        let name = "vxlan0".to_owned();
        let links = BTreeMap::from([(7, &name)]);
        let mac = [2, 0x42, 10, 0, 1, 9];
        let link = || name.clone();
        let entries = [
            ForwardingEntry::Tunnel { link: link(), mac, node: "192.0.2.7".parse().unwrap() },
            ForwardingEntry::Tunnel { link: link(), mac, node: "2001:db8::7".parse().unwrap() },
            ForwardingEntry::Bridge { link: link(), mac },
            ForwardingEntry::Neighbour { link: link(), address: "10.0.1.9".parse().unwrap(), mac },
            ForwardingEntry::Neighbour { link: link(), address: "fd00::9".parse().unwrap(), mac },
        ];
        for entry in entries {
            let responses = [simulate_dump_response(upsert_fdb_or_neighbour_request(&entry, 7))];
            assert_eq!(parse_static_entries(&responses, &BTreeMap::new()), []);
            assert_eq!(parse_static_entries(&responses, &links), [entry]);
            assert!(is_static_entry(&responses[0].body));
        }
        let mut learned = neighbour_message(&ForwardingEntry::Bridge { link: link(), mac }, 7);
        learned.header.state = NeighbourState::Reachable;
        assert!(!is_static_entry(&encode_request(&RouteNetlinkMessage::NewNeighbour(learned), 0).body));
        assert!(!is_static_entry(b""));
    }
}
