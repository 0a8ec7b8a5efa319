//! IPVS of one namespace over generic netlink: reads its table and applies changes.

use crate::ipvs::message;
use crate::ipvs::table::{Balanced, Change, Destination, ObservedIpvs, Service, Timeouts};
use crate::kernel::namespace_handle::NamespaceHandle;
use crate::kernel::netlink::{Request, Socket};
use crate::kernel::sysctl;
use crate::nlattr::{Attrs, attributes};
use netlink_sys::protocols::NETLINK_GENERIC;
use std::io;
use std::path::Path;

const GENERIC_CONTROL: u16 = 16;
const GET_FAMILY: u8 = 3;
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;
const CONTROL_HEADER: usize = 4;
/// Maximum changes per system call, since the kernel queues all their responses before any is read.
const CHANGES_PER_CALL: usize = 64;
/// A file that exists in every namespace once ip_vs is loaded.
const LOADED: &str = "/proc/thread-self/net/ip_vs";

/// Whether the kernel has IPVS with conntrack support. May load the module.
///
/// # Errors
/// Generic netlink cannot be queried.
pub fn is_usable() -> io::Result<bool> {
    let known = resolve_family_id(&mut Socket::open(NETLINK_GENERIC)?)?.is_some();
    // SNAT of balanced packets requires IPVS's conntrack integration.
    Ok(known && sysctl::read("net/ipv4/vs/conntrack").is_some())
}

/// Reads a namespace's IPVS table, or returns `None` if the kernel has no IPVS. Unless `is_wanted` is set, also returns
/// `None` if the IPVS module is not loaded yet, because reading would load it.
///
/// # Errors
/// A system call failed.
pub fn read(netns: &NamespaceHandle, is_wanted: bool) -> io::Result<Option<ObservedIpvs>> {
    netns.run(|| {
        if !is_wanted && !Path::new(LOADED).exists() {
            return Ok(None);
        }
        let mut socket = Socket::open(NETLINK_GENERIC)?;
        let Some(family) = resolve_family_id(&mut socket)? else { return Ok(None) };
        read_table(&mut socket, family).map(Some)
    })
}

/// Applies all changes in order.
///
/// # Errors
/// The first change that the kernel rejected. The others were still tried.
pub fn apply(netns: &NamespaceHandle, changes: &[Change]) -> io::Result<()> {
    netns.run(|| {
        let mut socket = Socket::open(NETLINK_GENERIC)?;
        let family = resolve_family_id(&mut socket)?.ok_or_else(|| io::Error::other("the kernel has no IPVS"))?;
        let mut outcome = Ok(());
        for part in changes.chunks(CHANGES_PER_CALL) {
            let requests: Vec<Request> = part.iter().map(|change| request(family, message::encode(change))).collect();
            for result in socket.send_all(&requests)? {
                outcome = outcome.and(result);
            }
        }
        outcome
    })
}

/// Returns the id of IPVS's generic netlink family, or `None` if there is none.
fn resolve_family_id(socket: &mut Socket) -> io::Result<Option<u16>> {
    let mut a = Attrs::new();
    a.text(FAMILY_NAME, "IPVS");
    let response = match socket.ask(&Request::new(GENERIC_CONTROL, 0, &[GET_FAMILY, 1, 0, 0], &a)) {
        Ok(response) => response,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let number = |body: &[u8]| -> Option<u16> {
        let found = attributes(body, CONTROL_HEADER);
        Some(u16::from_ne_bytes(found.get(&FAMILY_ID)?.get(..2)?.try_into().ok()?))
    };
    Ok(response.and_then(|response| number(&response.body)))
}

fn request(family: u16, body: Vec<u8>) -> Request {
    Request { message_type: family, flags: 0, body }
}

fn read_table(socket: &mut Socket, family: u16) -> io::Result<ObservedIpvs> {
    let mut seen = ObservedIpvs { conntrack: conntrack_timeouts(), ..ObservedIpvs::default() };
    for response in socket.dump(&request(family, message::services_query()))? {
        let Some((service, by_source)) = message::decode_service(&response.body) else { continue };
        if by_source.is_none() {
            seen.altered.insert(service);
        }
        let destinations = read_destinations(socket, family, service)?.into_iter().collect();
        seen.services.insert(service, Balanced { by_source: by_source.unwrap_or_default(), destinations });
    }
    let response = socket.ask(&request(family, message::timeouts_query()))?;
    if let Some(timeouts) = response.and_then(|response| message::decode_timeouts(&response.body)) {
        seen.timeouts = timeouts;
    }
    Ok(seen)
}

fn read_destinations(socket: &mut Socket, family: u16, service: Service) -> io::Result<Vec<(Destination, u32)>> {
    let responses = socket.dump(&request(family, message::destinations_query(service)))?;
    Ok(responses.iter().filter_map(|response| message::decode_destination(&response.body, service)).collect())
}

/// Reads the conntrack timeouts of the calling thread's namespace.
fn conntrack_timeouts() -> Timeouts {
    let read = |name: &str| {
        let text = sysctl::read(&format!("net/netfilter/nf_conntrack_{name}"));
        text.and_then(|text| text.parse::<u32>().ok())
    };
    let longest = |names: &[&str], default: u32| names.iter().filter_map(|name| read(name)).max().unwrap_or(default);
    let ends = ["tcp_timeout_fin_wait", "tcp_timeout_time_wait", "tcp_timeout_close_wait", "tcp_timeout_last_ack"];
    Timeouts {
        tcp_s: longest(&["tcp_timeout_established"], Timeouts::CONNTRACK.tcp_s),
        tcp_end_s: longest(&ends, Timeouts::CONNTRACK.tcp_end_s),
        udp_s: longest(&["udp_timeout_stream", "udp_timeout"], Timeouts::CONNTRACK.udp_s),
    }
}
