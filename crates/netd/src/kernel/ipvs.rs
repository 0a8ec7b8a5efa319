//! IPVS of one namespace over generic netlink: reads its table and applies changes.

use crate::ipvs::netlink_messages;
use crate::ipvs::table::{
    ConnectionTimeouts, IpvsChange, IpvsDestination, IpvsServiceConfig, IpvsServiceId, ObservedIpvs,
};
use crate::kernel::generic_netlink::resolve_family;
use crate::kernel::namespace_handle::NamespaceHandle;
use crate::kernel::netlink::{NetlinkRequest, NetlinkSocket};
use crate::kernel::sysctl;
use nix::libc::NETLINK_GENERIC;
use std::io;
use std::path::Path;

/// Maximum changes per system call, since the kernel queues all their responses before any is read.
const CHANGES_PER_CALL: usize = 64;
/// A file that exists in every namespace once ip_vs is loaded.
const LOADED: &str = "/proc/thread-self/net/ip_vs";

/// Whether the kernel has IPVS with conntrack support. May load the module.
///
/// # Errors
/// Generic netlink cannot be queried.
pub fn is_ipvs_usable() -> io::Result<bool> {
    let known = resolve_ipvs_genl_family(&mut NetlinkSocket::open(NETLINK_GENERIC)?)?.is_some();
    // SNAT of balanced packets requires IPVS's conntrack integration.
    Ok(known && sysctl::read_sysctl("net/ipv4/vs/conntrack").is_some())
}

/// Reads a namespace's IPVS table, or returns `None` if the kernel has no IPVS. Unless `is_wanted` is set, also returns
/// `None` if the IPVS module is not loaded yet, because reading would load it.
///
/// # Errors
/// A system call failed.
pub fn read_namespace_ipvs(netns: &NamespaceHandle, is_wanted: bool) -> io::Result<Option<ObservedIpvs>> {
    netns.run_inside_netns(|| {
        if !is_wanted && !Path::new(LOADED).exists() {
            return Ok(None);
        }
        let mut socket = NetlinkSocket::open(NETLINK_GENERIC)?;
        let Some(family) = resolve_ipvs_genl_family(&mut socket)? else { return Ok(None) };
        read_ipvs_table(&mut socket, family).map(Some)
    })
}

/// Applies all changes in order.
///
/// # Errors
/// The first change that the kernel rejected. The others were still tried.
pub fn apply_ipvs_changes(netns: &NamespaceHandle, changes: &[IpvsChange]) -> io::Result<()> {
    netns.run_inside_netns(|| {
        let mut socket = NetlinkSocket::open(NETLINK_GENERIC)?;
        let family =
            resolve_ipvs_genl_family(&mut socket)?.ok_or_else(|| io::Error::other("the kernel has no IPVS"))?;
        let mut outcome = Ok(());
        for part in changes.chunks(CHANGES_PER_CALL) {
            let requests: Vec<NetlinkRequest> = part
                .iter()
                .map(|change| generic_netlink_request(family, netlink_messages::encode_change(change)))
                .collect();
            for result in socket.send_all(&requests)? {
                outcome = outcome.and(result);
            }
        }
        outcome
    })
}

fn resolve_ipvs_genl_family(socket: &mut NetlinkSocket) -> io::Result<Option<u16>> {
    resolve_family(socket, "IPVS")
}

fn generic_netlink_request(family: u16, body: Vec<u8>) -> NetlinkRequest {
    NetlinkRequest { message_type: family, flags: 0, body }
}

fn read_ipvs_table(socket: &mut NetlinkSocket, family: u16) -> io::Result<ObservedIpvs> {
    let mut seen = ObservedIpvs { conntrack: conntrack_timeouts(), ..ObservedIpvs::default() };
    for response in socket.dump(&generic_netlink_request(family, netlink_messages::build_services_query()))? {
        let Some((service, by_source)) = netlink_messages::decode_service(&response.body) else { continue };
        if by_source.is_none() {
            seen.altered.insert(service);
        }
        let destinations = read_destinations(socket, family, service)?.into_iter().collect();
        seen.services.insert(service, IpvsServiceConfig { by_source: by_source.unwrap_or_default(), destinations });
    }
    let response = socket.query_one(&generic_netlink_request(family, netlink_messages::build_timeouts_query()))?;
    if let Some(timeouts) = response.and_then(|response| netlink_messages::decode_timeouts(&response.body)) {
        seen.timeouts = timeouts;
    }
    Ok(seen)
}

fn read_destinations(
    socket: &mut NetlinkSocket,
    family: u16,
    service: IpvsServiceId,
) -> io::Result<Vec<(IpvsDestination, u32)>> {
    let responses =
        socket.dump(&generic_netlink_request(family, netlink_messages::build_destinations_query(service)))?;
    Ok(responses.iter().filter_map(|response| netlink_messages::decode_destination(&response.body, service)).collect())
}

/// Reads the conntrack timeouts of the calling thread's namespace.
fn conntrack_timeouts() -> ConnectionTimeouts {
    let read = |name: &str| {
        let text = sysctl::read_sysctl(&format!("net/netfilter/nf_conntrack_{name}"));
        text.and_then(|text| text.parse::<u32>().ok())
    };
    let longest = |names: &[&str], default: u32| names.iter().filter_map(|name| read(name)).max().unwrap_or(default);
    let ends = ["tcp_timeout_fin_wait", "tcp_timeout_time_wait", "tcp_timeout_close_wait", "tcp_timeout_last_ack"];
    ConnectionTimeouts {
        tcp_s: longest(&["tcp_timeout_established"], ConnectionTimeouts::CONNTRACK.tcp_s),
        tcp_end_s: longest(&ends, ConnectionTimeouts::CONNTRACK.tcp_end_s),
        udp_s: longest(&["udp_timeout_stream", "udp_timeout"], ConnectionTimeouts::CONNTRACK.udp_s),
    }
}
