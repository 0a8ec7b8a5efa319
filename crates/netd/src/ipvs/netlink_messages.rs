//! Encodes IPVS changes and queries as generic netlink messages, and decodes the kernel's responses.

use super::table::{ConnectionTimeouts, IpvsChange, IpvsDestination, IpvsServiceId};
use crate::nft::expression::{IpFamily, ip_to_bytes};
use crate::nlattr::{NetlinkAttrWriter, decode_string, decode_u32_native, parse_attribute_map};
use std::net::{Ipv4Addr, Ipv6Addr};

const VERSION: u8 = 1;
const NEW_SERVICE: u8 = 1;
const SET_SERVICE: u8 = 2;
const DELETE_SERVICE: u8 = 3;
const GET_SERVICE: u8 = 4;
const NEW_DESTINATION: u8 = 5;
const SET_DESTINATION: u8 = 6;
const DELETE_DESTINATION: u8 = 7;
const GET_DESTINATION: u8 = 8;
const SET_CONFIG: u8 = 12;
const GET_CONFIG: u8 = 13;
const HEADER: usize = 4;

const ATTR_SERVICE: u16 = 1;
const ATTR_DESTINATION: u16 = 2;
const ATTR_TIMEOUT_TCP: u16 = 4;
const ATTR_TIMEOUT_TCP_END: u16 = 5;
const ATTR_TIMEOUT_UDP: u16 = 6;
const SERVICE_FAMILY: u16 = 1;
const SERVICE_MARK: u16 = 5;
const SERVICE_SCHEDULER: u16 = 6;
const SERVICE_FLAGS: u16 = 7;
const SERVICE_TIMEOUT: u16 = 8;
const SERVICE_NETMASK: u16 = 9;
const DESTINATION_ADDRESS: u16 = 1;
const DESTINATION_PORT: u16 = 2;
const DESTINATION_FORWARDING: u16 = 3;
const DESTINATION_WEIGHT: u16 = 4;
const DESTINATION_UPPER_THRESHOLD: u16 = 5;
const DESTINATION_LOWER_THRESHOLD: u16 = 6;
const DESTINATION_FAMILY: u16 = 11;

/// IPVS forwarding by NAT, as opposed to tunnelling or direct routing.
const FORWARD_MASQUERADE: u32 = 0;
/// The weighted round robin scheduler, used because plain round robin ignores the weights.
const SCHEDULER_ROUND_ROBIN: &str = "wrr";
/// The name of IPVS's Maglev hashing scheduler, which picks a backend by client address. Few clients switch backends
/// when one is added or removed.
const SCHEDULER_SOURCE_HASH: &str = "mh";
const ADDRESS_LENGTH: usize = 16;
/// A service flag that the kernel sets for its own bookkeeping.
const FLAG_HASHED: u32 = 2;
/// The IPVS service flag `mh-fallback`. With it, a client that hashes to a backend with weight 0 is sent to another
/// backend instead of being refused.
const FLAG_FALLBACK: u32 = 8;
/// A placeholder weight for an IPVS destination whose settings in the kernel are not netd's. No desired destination has
/// this weight, so the destination is seen as different and corrected.
const WEIGHT_ALTERED: u32 = u32::MAX;

/// The generic-netlink payload of a change: its header and attributes.
pub fn encode_change(change: &IpvsChange) -> Vec<u8> {
    match change {
        IpvsChange::SetTimeouts(timeouts) => {
            let mut a = NetlinkAttrWriter::new();
            a.put_u32(ATTR_TIMEOUT_TCP, timeouts.tcp_s).put_u32(ATTR_TIMEOUT_TCP_END, timeouts.tcp_end_s);
            a.put_u32(ATTR_TIMEOUT_UDP, timeouts.udp_s);
            generic_netlink_payload(SET_CONFIG, &a)
        }
        IpvsChange::NewService(service, by_source) => encode_service_config_command(NEW_SERVICE, *service, *by_source),
        IpvsChange::SetService(service, by_source) => encode_service_config_command(SET_SERVICE, *service, *by_source),
        IpvsChange::DeleteService(service) => encode_service_or_dest_command(DELETE_SERVICE, *service, None),
        IpvsChange::NewDestination(service, to, weight) => {
            encode_service_or_dest_command(NEW_DESTINATION, *service, Some((*to, *weight)))
        }
        IpvsChange::SetDestination(service, to, weight) => {
            encode_service_or_dest_command(SET_DESTINATION, *service, Some((*to, *weight)))
        }
        IpvsChange::DeleteDestination(service, to) => {
            encode_service_or_dest_command(DELETE_DESTINATION, *service, Some((*to, 0)))
        }
    }
}

/// Builds the query for all services.
pub fn build_services_query() -> Vec<u8> {
    generic_netlink_payload(GET_SERVICE, &NetlinkAttrWriter::new())
}

/// Builds the query for a service's destinations.
pub fn build_destinations_query(service: IpvsServiceId) -> Vec<u8> {
    encode_service_or_dest_command(GET_DESTINATION, service, None)
}

/// Builds the query for the connection timeouts.
pub fn build_timeouts_query() -> Vec<u8> {
    generic_netlink_payload(GET_CONFIG, &NetlinkAttrWriter::new())
}

fn generic_netlink_payload(command: u8, attrs: &NetlinkAttrWriter) -> Vec<u8> {
    let mut payload = vec![command, VERSION, 0, 0];
    payload.extend_from_slice(&attrs.0);
    payload
}

fn encode_service_config_command(command: u8, service: IpvsServiceId, by_source: bool) -> Vec<u8> {
    let mut attrs = NetlinkAttrWriter::new();
    attrs.put_nested(ATTR_SERVICE, |a| {
        write_service_attrs(a, service);
        a.put_string(SERVICE_SCHEDULER, if by_source { SCHEDULER_SOURCE_HASH } else { SCHEDULER_ROUND_ROBIN });
        let flags_and_mask = [service_flags(by_source), u32::MAX].map(u32::to_ne_bytes);
        a.put_bytes(SERVICE_FLAGS, flags_and_mask.as_flattened()).put_u32(SERVICE_TIMEOUT, 0);
        let netmask = if service.family == IpFamily::V4 { u32::MAX } else { 128 };
        a.put_u32(SERVICE_NETMASK, netmask);
    });
    generic_netlink_payload(command, &attrs)
}

fn write_service_attrs(a: &mut NetlinkAttrWriter, service: IpvsServiceId) {
    a.put_bytes(SERVICE_FAMILY, &u16::from(service.family.nfproto_number()).to_ne_bytes())
        .put_u32(SERVICE_MARK, service.mark);
}

fn encode_service_or_dest_command(
    command: u8,
    service: IpvsServiceId,
    destination: Option<(IpvsDestination, u32)>,
) -> Vec<u8> {
    let mut attrs = NetlinkAttrWriter::new();
    attrs.put_nested(ATTR_SERVICE, |a| write_service_attrs(a, service));
    if let Some((to, weight)) = destination {
        attrs.put_nested(ATTR_DESTINATION, |a| write_destination_attrs(a, to, weight, command != DELETE_DESTINATION));
    }
    generic_netlink_payload(command, &attrs)
}

fn write_destination_attrs(a: &mut NetlinkAttrWriter, to: IpvsDestination, weight: u32, complete: bool) {
    let mut padded = ip_to_bytes(to.address);
    padded.resize(ADDRESS_LENGTH, 0);
    a.put_bytes(DESTINATION_FAMILY, &u16::from(IpFamily::from_address(to.address).nfproto_number()).to_ne_bytes());
    a.put_bytes(DESTINATION_ADDRESS, &padded).put_bytes(DESTINATION_PORT, &to.port.to_be_bytes());
    if complete {
        a.put_u32(DESTINATION_FORWARDING, FORWARD_MASQUERADE).put_u32(DESTINATION_WEIGHT, weight);
        a.put_u32(DESTINATION_UPPER_THRESHOLD, 0).put_u32(DESTINATION_LOWER_THRESHOLD, 0);
    }
}

/// Decodes an IPVS service from a netlink dump, or returns `None` if it is not a firewall mark service.
///
/// The second value is `Some(true)` if the service schedules by source address, `Some(false)` for round robin, and
/// `None` if it has a scheduler or flags that netd never sets.
pub fn decode_service(payload: &[u8]) -> Option<(IpvsServiceId, Option<bool>)> {
    let found = parse_attribute_map(payload, HEADER);
    let found = parse_attribute_map(found.get(&ATTR_SERVICE)?, 0);
    let service = IpvsServiceId {
        mark: decode_u32_native(found.get(&SERVICE_MARK)?)?,
        family: decode_family(found.get(&SERVICE_FAMILY)?)?,
    };
    let scheduler = found.get(&SERVICE_SCHEDULER).map(|value| decode_string(value));
    let flags = found.get(&SERVICE_FLAGS).and_then(|value| decode_u32_native(value)).unwrap_or_default();
    let by_source = match scheduler.as_deref() {
        Some(SCHEDULER_ROUND_ROBIN) => Some(false),
        Some(SCHEDULER_SOURCE_HASH) => Some(true),
        _ => None,
    };
    Some((service, by_source.filter(|by_source| flags & !FLAG_HASHED == service_flags(*by_source))))
}

fn service_flags(by_source: bool) -> u32 {
    if by_source { FLAG_FALLBACK } else { 0 }
}

/// Decodes a destination and its weight from a dump.
pub fn decode_destination(payload: &[u8], service: IpvsServiceId) -> Option<(IpvsDestination, u32)> {
    let found = parse_attribute_map(payload, HEADER);
    let found = parse_attribute_map(found.get(&ATTR_DESTINATION)?, 0);
    let family = found.get(&DESTINATION_FAMILY).map_or(Some(service.family), |value| decode_family(value))?;
    let bytes = found.get(&DESTINATION_ADDRESS)?;
    let address = match family {
        IpFamily::V4 => Ipv4Addr::from(<[u8; 4]>::try_from(bytes.get(..4)?).ok()?).into(),
        IpFamily::V6 => Ipv6Addr::from(<[u8; 16]>::try_from(bytes.get(..16)?).ok()?).into(),
    };
    let port = u16::from_be_bytes(found.get(&DESTINATION_PORT)?.get(..2)?.try_into().ok()?);
    let weight = decode_u32_native(found.get(&DESTINATION_WEIGHT)?)?;
    let forwarding = found.get(&DESTINATION_FORWARDING).and_then(|value| decode_u32_native(value));
    let weight = if forwarding == Some(FORWARD_MASQUERADE) { weight } else { WEIGHT_ALTERED };
    Some((IpvsDestination { address, port }, weight))
}

/// Decodes the connection timeouts from a response.
pub fn decode_timeouts(payload: &[u8]) -> Option<ConnectionTimeouts> {
    let found = parse_attribute_map(payload, HEADER);
    let seconds = |kind: u16| decode_u32_native(found.get(&kind)?);
    Some(ConnectionTimeouts {
        tcp_s: seconds(ATTR_TIMEOUT_TCP)?,
        tcp_end_s: seconds(ATTR_TIMEOUT_TCP_END)?,
        udp_s: seconds(ATTR_TIMEOUT_UDP)?,
    })
}

fn decode_family(value: &[u8]) -> Option<IpFamily> {
    match u16::from_ne_bytes(value.get(..2)?.try_into().ok()?) {
        2 => Some(IpFamily::V4),
        10 => Some(IpFamily::V6),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVICE: IpvsServiceId = IpvsServiceId { mark: 0x100, family: IpFamily::V4 };

    #[test]
    #[cfg_attr(target_endian = "big", ignore = "the expected bytes are little-endian")]
    fn messages_are_what_the_kernel_takes() {
        // As ipvsadm -A -f 256 -s wrr.
        let expect = "0101000048000180060001000200000008000500000100000800060077727200\
                      0c00070000000000ffffffff08000800000000000800090 0ffffffff";
        let expect: String = expect.chars().filter(|c| !c.is_whitespace()).collect();
        let hex: String =
            encode_change(&IpvsChange::NewService(SERVICE, false)).iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(&hex[16..], &expect[16..]);
        assert_eq!(&hex[..8], "01010000");
    }

    #[test]
    fn answers_are_read_back_as_they_were_asked_for() {
        for address in ["10.0.1.2", "fd00::1"] {
            let to = IpvsDestination { address: address.parse().unwrap(), port: 80 };
            let payload = encode_change(&IpvsChange::SetDestination(SERVICE, to, 3));
            assert_eq!(payload[0], SET_DESTINATION);
            assert_eq!(decode_destination(&payload, SERVICE), Some((to, 3)));
        }
        for by_source in [false, true] {
            let payload = encode_change(&IpvsChange::NewService(SERVICE, by_source));
            assert_eq!(decode_service(&payload), Some((SERVICE, Some(by_source))));
        }
        assert_eq!(decode_service(&build_destinations_query(SERVICE)), Some((SERVICE, None)));
        let timeouts = ConnectionTimeouts::CONNTRACK;
        assert_eq!(decode_timeouts(&encode_change(&IpvsChange::SetTimeouts(timeouts))), Some(timeouts));
    }

    #[test]
    fn foreign_bytes_are_nothing() {
        assert_eq!(decode_service(b"xx"), None);
        assert_eq!(decode_destination(&[0; 64], SERVICE), None);
        assert_eq!(decode_timeouts(&[255; 9]), None);
    }
}
