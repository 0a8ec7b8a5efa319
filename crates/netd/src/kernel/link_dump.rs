//! Parses the kernel's netlink descriptions of links.
//!
//! The `rtnetlink` crate is not used for this, because it parses a link's type and all its settings together. If a
//! newer kernel changed one setting's format, the type would be lost too, and netd would replace a bridge that is in
//! use.

use crate::kernel::netlink::NetlinkResponse;
use crate::kernel::rtnetlink_codec::parse_ip;
use crate::kernel_state::{ANY_IPV6_SOURCE_SUFFIX, ObservedLink, VxlanConfig};
use crate::nlattr::{decode_string, decode_u32_native, parse_attribute_map};
use nix::libc::{
    IFLA_ADDRESS, IFLA_IFALIAS, IFLA_IFNAME, IFLA_INFO_DATA, IFLA_INFO_KIND, IFLA_INFO_SLAVE_DATA, IFLA_LINKINFO,
    IFLA_MASTER, IFLA_MTU,
};
use rtnetlink::packet_route::link::{LinkFlags, LinkHeader};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

/// The size of `struct ifinfomsg`.
const LINK_HEADER: usize = 16;
const BRPORT_MODE: u16 = 4;
const BRPORT_LEARNING: u16 = 8;
const BRPORT_ISOLATED: u16 = 33;
const VXLAN_ID: u16 = 1;
const VXLAN_LOCAL: u16 = 4;
const VXLAN_PORT: u16 = 15;
const VXLAN_LOCAL6: u16 = 17;

/// Returns the interface index in a link message.
pub fn link_index(response: &NetlinkResponse) -> Option<u32> {
    LinkHeader::parse(&response.body).ok().map(|header| header.index)
}

/// Parses a link dump into a map by link name. Bridges are referred to by name instead of index.
pub fn parse_link_dump(responses: &[NetlinkResponse]) -> BTreeMap<String, ObservedLink> {
    let names: BTreeMap<u32, String> = responses
        .iter()
        .filter_map(|response| {
            let name = decode_string(parse_attribute_map(&response.body, LINK_HEADER).get(&IFLA_IFNAME)?);
            Some((link_index(response)?, name))
        })
        .collect();
    responses.iter().filter_map(|response| parse_link(response, &names)).collect()
}

fn parse_link(response: &NetlinkResponse, names: &BTreeMap<u32, String>) -> Option<(String, ObservedLink)> {
    let LinkHeader { index, flags, .. } = LinkHeader::parse(&response.body).ok()?;
    let link_attributes = parse_attribute_map(&response.body, LINK_HEADER);
    let info = link_attributes.get(&IFLA_LINKINFO).map(|info| parse_attribute_map(info, 0)).unwrap_or_default();
    let port = info.get(&IFLA_INFO_SLAVE_DATA).map(|data| parse_attribute_map(data, 0)).unwrap_or_default();
    let port_flag = |kind: u16| port.get(&kind).is_some_and(|value| value.first() == Some(&1));
    let bridge = link_attributes.get(&IFLA_MASTER).and_then(|index| names.get(&decode_u32_native(index)?).cloned());
    let kind = info.get(&IFLA_INFO_KIND).map(|kind| decode_string(kind)).unwrap_or_default();
    let mut link = ObservedLink {
        index,
        kind: kind.clone(),
        up: flags.contains(LinkFlags::Up),
        mtu: link_attributes.get(&IFLA_MTU).and_then(|mtu| decode_u32_native(mtu)).unwrap_or_default(),
        mac: link_attributes.get(&IFLA_ADDRESS).map(|mac| mac.to_vec()).unwrap_or_default(),
        alias: link_attributes.get(&IFLA_IFALIAS).map(|alias| decode_string(alias)).unwrap_or_default(),
        bridge: bridge.unwrap_or_default(),
        hairpin: port_flag(BRPORT_MODE),
        isolated: port_flag(BRPORT_ISOLATED),
        learning: port_flag(BRPORT_LEARNING),
        tunnel: info.get(&IFLA_INFO_DATA).filter(|_| kind == "vxlan").and_then(|data| parse_vxlan_attrs(data)),
    };
    if let Some(tunnel) = link.tunnel.as_mut().filter(|_| link.alias.ends_with(ANY_IPV6_SOURCE_SUFFIX)) {
        tunnel.local.get_or_insert(IpAddr::V6(Ipv6Addr::UNSPECIFIED));
    }
    Some((names.get(&index)?.clone(), link))
}

fn parse_vxlan_attrs(data: &[u8]) -> Option<VxlanConfig> {
    let settings = parse_attribute_map(data, 0);
    let port = settings.get(&VXLAN_PORT)?.get(..2)?.try_into().ok()?;
    let local =
        settings.get(&VXLAN_LOCAL).or_else(|| settings.get(&VXLAN_LOCAL6)).and_then(|address| parse_ip(address));
    Some(VxlanConfig {
        vni: decode_u32_native(settings.get(&VXLAN_ID)?)?,
        port: u16::from_be_bytes(port),
        local,
        mac: None,
        encrypted: false,
    })
}

/// Fails if `links` has a link `name` that is not a bridge.
pub(super) fn require_bridge_or_absent(links: &BTreeMap<String, ObservedLink>, name: &str) -> skep_model::Result<()> {
    if links.get(name).is_some_and(|link| link.kind != "bridge") {
        return Err(skep_model::Error::invalid(format!(
            "{name} exists and is not a bridge: choose another bridge name"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_bridge_or_a_free_name_can_serve_as_a_bridge() {
        let link = |kind: &str| ObservedLink { kind: kind.into(), ..ObservedLink::default() };
        let links = BTreeMap::from([("br0".to_owned(), link("bridge")), ("eth0".to_owned(), link(""))]);
        require_bridge_or_absent(&links, "br0").unwrap();
        require_bridge_or_absent(&links, "br1").unwrap();
        assert_eq!(
            require_bridge_or_absent(&links, "eth0").unwrap_err().message,
            "eth0 exists and is not a bridge: choose another bridge name"
        );
    }
}
