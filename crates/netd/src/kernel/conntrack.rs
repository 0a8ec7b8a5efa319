//! Reads conntrack flows and deletes stale ones. Otherwise the kernel would keep sending a client's packets to the old
//! destination for as long as they arrive.

use crate::kernel::netlink::{NetlinkRequest, NetlinkResponse, NetlinkSocket};
use crate::kernel::rtnetlink_codec::parse_ip;
use crate::nft::expression::{IpFamily, PROTOCOL_TCP, PROTOCOL_UDP};
use crate::nlattr::{NetlinkAttrWriter, decode_u32_be, parse_attribute_map};
use crate::routing_mesh::is_mesh_address;
use crate::socket_helpers::wildcard_address;
use nix::libc::NETLINK_NETFILTER;
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};

const SUBSYSTEM: u16 = 1 << 8;
const GET: u16 = 1;
const DELETE: u16 = 2;
const TUPLE_ORIGINAL: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const STATUS: u16 = 3;
const PROTOCOL_INFO: u16 = 4;
const PROTOCOL_INFO_TCP: u16 = 1;
const TCP_STATE: u16 = 1;
/// The conntrack TCP state ESTABLISHED. States with a higher number mean that one side has begun to close the
/// connection.
const TCP_ESTABLISHED: u8 = 3;
const ZONE: u16 = 18;
const STATUS_SEEN_REPLY: u32 = 0x2;
const STATUS_SNAT: u32 = 0x10;
const STATUS_DNAT: u32 = 0x20;
const HEADER: usize = 4;
const NESTED: u16 = 0x8000;
/// Maximum deletions per send, so that the responses fit the socket's receive buffer.
const DELETIONS_PER_SEND: usize = 64;

/// Selects the conntrack entries to delete, by protocol, destination and connection state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StaleFlowFilter {
    /// Selects UDP flows that DNAT redirected to this address and, if given, port.
    TranslatedTo(IpAddr, Option<u16>),
    /// Selects the UDP flows of clients that DNAT redirected from this published address and port. The address
    /// `0.0.0.0` or `::` matches any address.
    TranslatedFrom(IpAddr, Option<u16>),
    /// UDP flows to this destination that were not NATed. The address `0.0.0.0` or `::` matches any address.
    UntranslatedTo(IpAddr, Option<u16>),
    /// Selects TCP connections that DNAT redirected to this address. Connections that are already closing are left out,
    /// because a RST could make the client discard the end of a complete response.
    OpenTcpTo(IpAddr),
    /// Selects all TCP connections that DNAT redirected to this address, whatever their state.
    AllTcpTo(IpAddr),
    /// Selects TCP connections that DNAT redirected to this address and that have had no reply.
    UnansweredTcpTo(IpAddr),
}

/// Deletes the conntrack entries that match a filter in `stale`, and returns how many there were.
///
/// # Errors
/// A netlink request failed. It is not an error if an entry has expired in the meantime.
pub fn delete_stale_flows(socket: &mut NetlinkSocket, stale: &BTreeSet<StaleFlowFilter>) -> io::Result<usize> {
    let flows = socket.dump(&NetlinkRequest::new(SUBSYSTEM | GET, 0, &[0; HEADER], &NetlinkAttrWriter::new()))?;
    let deletions: Vec<_> = flows.iter().filter_map(|flow| build_delete_request_if_stale(flow, stale)).collect();
    let mut deleted = 0;
    for batch in deletions.chunks(DELETIONS_PER_SEND) {
        for outcome in socket.send_all(batch)? {
            match outcome {
                Ok(()) => deleted += 1,
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(deleted)
}

/// A conntrack flow. Its original destination and reply source differ if it was NATed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConntrackFlow {
    pub protocol: u8,
    status: u32,
    /// The original destination.
    pub original_destination: SocketAddr,
    /// The source of the reply direction.
    pub reply_source: SocketAddr,
}

/// Lists the namespace's tracked TCP and UDP connections whose destination was translated.
///
/// # Errors
/// A system call failed.
pub fn list_dnat_flows(socket: &mut NetlinkSocket) -> io::Result<Vec<ConntrackFlow>> {
    let responses = socket.dump(&NetlinkRequest::new(SUBSYSTEM | GET, 0, &[0; HEADER], &NetlinkAttrWriter::new()))?;
    Ok(responses.iter().filter_map(parse_flow).filter(|flow| flow.original_destination != flow.reply_source).collect())
}

/// Lists the tracked connections that came to a published port of this machine from a client, and not from
/// another node's routing mesh.
///
/// # Errors
/// A system call failed.
pub fn list_flows_to_published_ports() -> io::Result<Vec<ConntrackFlow>> {
    let mut flows = list_dnat_flows(&mut NetlinkSocket::open(NETLINK_NETFILTER)?)?;
    flows.retain(|flow| !is_mesh_address(flow.original_destination.ip()));
    Ok(flows)
}

fn parse_flow(response: &NetlinkResponse) -> Option<ConntrackFlow> {
    let found = parse_attribute_map(&response.body, HEADER);
    let status = decode_u32_be(found.get(&STATUS)?)?;
    let original = parse_attribute_map(found.get(&TUPLE_ORIGINAL)?, 0);
    let reply = parse_attribute_map(found.get(&TUPLE_REPLY)?, 0);
    let protocol = *parse_attribute_map(original.get(&2)?, 0).get(&1)?.first()?;
    let socket = |tuple: &std::collections::BTreeMap<u16, &[u8]>, v4: u16, v6: u16, port: u16| {
        let addresses = parse_attribute_map(tuple.get(&1)?, 0);
        let address = parse_ip(addresses.get(&v4).or_else(|| addresses.get(&v6))?)?;
        let ports = parse_attribute_map(tuple.get(&2)?, 0);
        Some(SocketAddr::new(address, u16::from_be_bytes(ports.get(&port)?.get(..2)?.try_into().ok()?)))
    };
    Some(ConntrackFlow {
        protocol,
        status,
        original_destination: socket(&original, 2, 4, 3)?,
        reply_source: socket(&reply, 1, 3, 2)?,
    })
}

impl ConntrackFlow {
    /// Whether conntrack has seen a packet in the reply direction.
    pub fn has_seen_reply(&self) -> bool {
        self.status & STATUS_SEEN_REPLY != 0
    }

    fn matches_tcp_filter(&self, is_open: impl Fn() -> bool, stale: &BTreeSet<StaleFlowFilter>) -> bool {
        let backend = self.reply_source.ip();
        let is_unanswered = !self.has_seen_reply() && stale.contains(&StaleFlowFilter::UnansweredTcpTo(backend));
        let is_cut_off = stale.contains(&StaleFlowFilter::OpenTcpTo(backend)) && is_open();
        self.status & STATUS_DNAT != 0
            && (is_unanswered || is_cut_off || stale.contains(&StaleFlowFilter::AllTcpTo(backend)))
    }

    fn matches_udp_filter(&self, stale: &BTreeSet<StaleFlowFilter>) -> bool {
        let original_destination = self.original_destination;
        let reply_source = self.reply_source;
        if self.status & STATUS_DNAT != 0 {
            let asked = original_destination.ip();
            let port = Some(original_destination.port());
            let is_unpublished = !is_mesh_address(asked)
                && [asked, wildcard_address(IpFamily::from_address(asked))]
                    .iter()
                    .any(|address| stale.contains(&StaleFlowFilter::TranslatedFrom(*address, port)));
            return is_unpublished
                || [None, Some(reply_source.port())]
                    .iter()
                    .any(|port| stale.contains(&StaleFlowFilter::TranslatedTo(reply_source.ip(), *port)));
        }
        // Flows balanced by IPVS also have a different reply source.
        let is_led = self.status & STATUS_SNAT != 0 || original_destination != reply_source;
        let names = [
            (original_destination.ip(), None),
            (original_destination.ip(), Some(original_destination.port())),
            (wildcard_address(IpFamily::from_address(original_destination.ip())), Some(original_destination.port())),
        ];
        !is_led && names.iter().any(|(address, port)| stale.contains(&StaleFlowFilter::UntranslatedTo(*address, *port)))
    }
}

fn tcp_state(response: &NetlinkResponse) -> Option<u8> {
    let flow = parse_attribute_map(&response.body, HEADER);
    let protocols = parse_attribute_map(flow.get(&PROTOCOL_INFO)?, 0);
    parse_attribute_map(protocols.get(&PROTOCOL_INFO_TCP)?, 0).get(&TCP_STATE)?.first().copied()
}

fn build_delete_request_if_stale(
    response: &NetlinkResponse,
    stale: &BTreeSet<StaleFlowFilter>,
) -> Option<NetlinkRequest> {
    parse_flow(response).filter(|flow| match flow.protocol {
        PROTOCOL_UDP => flow.matches_udp_filter(stale),
        PROTOCOL_TCP => {
            flow.matches_tcp_filter(|| tcp_state(response).is_some_and(|state| state <= TCP_ESTABLISHED), stale)
        }
        _ => false,
    })?;
    let family = *response.body.first()?;
    let found = parse_attribute_map(&response.body, HEADER);
    let mut a = NetlinkAttrWriter::new();
    a.put_bytes(TUPLE_ORIGINAL | NESTED, found.get(&TUPLE_ORIGINAL)?);
    if let Some(zone) = found.get(&ZONE) {
        a.put_bytes(ZONE, zone);
    }
    Some(NetlinkRequest::new(SUBSYSTEM | DELETE, 0, &[family, 0, 0, 0], &a))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(status: u32, reply_source: &str, stale: StaleFlowFilter, expect: bool) {
        let original_destination = "10.0.1.100:53".parse().unwrap();
        let flow = ConntrackFlow {
            protocol: PROTOCOL_UDP,
            status,
            original_destination,
            reply_source: reply_source.parse().unwrap(),
        };
        assert_eq!(flow.matches_udp_filter(&[stale].into()), expect, "{flow:?} {stale:?}");
    }

    #[test]
    fn flows_are_stale_by_where_they_lead_or_by_what_they_ask_for_in_vain() {
        let (vip, backend, all): (IpAddr, IpAddr, IpAddr) =
            ("10.0.1.100".parse().unwrap(), "10.0.1.7".parse().unwrap(), "0.0.0.0".parse().unwrap());
        for (port, expect) in [(None, true), (Some(53), true), (Some(54), false)] {
            check(STATUS_DNAT, "10.0.1.7:53", StaleFlowFilter::TranslatedTo(backend, port), expect);
            check(0, "10.0.1.100:53", StaleFlowFilter::UntranslatedTo(vip, port), expect);
        }
        check(0, "10.0.1.100:53", StaleFlowFilter::UntranslatedTo(all, Some(53)), true);
        check(STATUS_DNAT, "10.0.1.7:53", StaleFlowFilter::TranslatedFrom(all, Some(53)), true);
        check(STATUS_DNAT, "10.0.1.7:53", StaleFlowFilter::TranslatedFrom(all, Some(54)), false);
        // A flow that was already translated is kept.
        check(STATUS_DNAT, "10.0.1.7:53", StaleFlowFilter::UntranslatedTo(vip, None), false);
        check(0, "10.0.1.7:53", StaleFlowFilter::UntranslatedTo(vip, None), false);
        check(STATUS_SNAT, "10.0.1.100:53", StaleFlowFilter::UntranslatedTo(all, Some(53)), false);
    }
}
