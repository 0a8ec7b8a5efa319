//! Requests that create, change and delete links.

use crate::kernel::netlink::{CREATE, EXCLUSIVE, NetlinkRequest};
use crate::kernel::rtnetlink_codec::encode_request;
use crate::kernel_state::{BridgePort, LinkConfig, LinkKind, VxlanConfig};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::link::{BridgeStpState, InfoData, InfoVeth, IpVlanMode, LinkMessage, MacVlanMode};
use rtnetlink::packet_route::nsid::{NsIdAttribute, NsIdMessage};
use rtnetlink::{
    LinkBridge, LinkBridgePort, LinkIpVlan, LinkMacVlan, LinkMessageBuilder, LinkUnspec, LinkVeth, LinkVlan, LinkVxlan,
    LinkWireguard,
};
use skep_model::network_state::MacvlanOrIpvlanMode;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::RawFd;

/// Lets the kernel choose the ID of a namespace.
const ANY_NAMESPACE_ID: i32 = -1;
/// The index that makes the kernel find a link by its name.
const BY_NAME: u32 = 0;

/// Builds the netlink request that creates a link. `bridge` is the interface index of the bridge to attach it to.
/// `target_namespace` is the network namespace in which the veth peer or the VXLAN link is placed. A VXLAN link is
/// created in the down state, and any other link in the up state.
pub fn create_link_request(
    name: &str,
    link: &LinkConfig,
    bridge: Option<u32>,
    target_namespace: Option<RawFd>,
) -> NetlinkRequest {
    let message = match &link.kind {
        LinkKind::Bridge { mac } => {
            let builder = LinkBridge::new(name).address(mac.to_vec());
            build_link_message(builder.stp_state(BridgeStpState::Disabled).forward_delay(0).up(), link, bridge)
        }
        LinkKind::Port(port) => {
            // The kernel refuses to create the peer in the up state, because the pair is not complete yet.
            let peer = LinkUnspec::new_with_name(&port.interface).address(port.mac.to_vec());
            let peer = build_link_message(with_target_namespace(peer, target_namespace), link, None);
            let pair = LinkVeth::new(name, &port.interface).set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer)]));
            build_link_message(pair.up(), link, bridge)
        }
        LinkKind::Vxlan(tunnel) => build_link_message(
            with_target_namespace(vxlan_message_builder(name, tunnel), target_namespace),
            link,
            bridge,
        ),
        // These are created by separate requests, which need the parent's interface index.
        LinkKind::Direct { .. } | LinkKind::Vlan { .. } | LinkKind::VethPeer { .. } | LinkKind::Existing => {
            build_link_message(LinkUnspec::new_with_name(name).up(), link, bridge)
        }
    };
    wrap_in_newlink_request(message)
}

/// Builds the request that creates a VLAN sub-interface of the link with index `parent`. The new link is down.
pub fn create_vlan_request(name: &str, parent: u32, id: u16) -> NetlinkRequest {
    wrap_in_newlink_request(LinkVlan::new(name, parent, id).build())
}

/// Builds the request that creates a macvlan or ipvlan link in a container's namespace, on the host link with index
/// `parent`. The new link is down.
pub fn create_macvlan_or_ipvlan_request(
    name: &str,
    link: &LinkConfig,
    mode: MacvlanOrIpvlanMode,
    parent: u32,
    target_namespace: RawFd,
) -> NetlinkRequest {
    let macvlan =
        |mode| build_link_message(LinkMacVlan::new(name, parent, mode).setns_by_fd(target_namespace), link, None);
    let ipvlan =
        |mode| build_link_message(LinkIpVlan::new(name, parent, mode).setns_by_fd(target_namespace), link, None);
    wrap_in_newlink_request(match mode {
        MacvlanOrIpvlanMode::MacvlanPrivate => macvlan(MacVlanMode::Private),
        MacvlanOrIpvlanMode::MacvlanVepa => macvlan(MacVlanMode::Vepa),
        MacvlanOrIpvlanMode::MacvlanBridge => macvlan(MacVlanMode::Bridge),
        MacvlanOrIpvlanMode::MacvlanPassthru => macvlan(MacVlanMode::Passthrough),
        MacvlanOrIpvlanMode::IpvlanL2 => ipvlan(IpVlanMode::L2),
        MacvlanOrIpvlanMode::IpvlanL3 => ipvlan(IpVlanMode::L3),
        MacvlanOrIpvlanMode::IpvlanL3s => ipvlan(IpVlanMode::L3S),
    })
}

/// Builds the request that brings a link up and applies its settings, both those that cannot be set at creation and
/// those that have drifted.
pub fn update_link_request(name: &str, link: &LinkConfig, bridge: Option<u32>) -> NetlinkRequest {
    let mut builder = LinkUnspec::new_with_name(name).up();
    if !link.alias.is_empty() {
        builder = builder.alias(&link.alias);
    }
    let builder = match link.kind {
        LinkKind::VethPeer { mac } | LinkKind::Bridge { mac } => builder.address(mac.to_vec()),
        LinkKind::Direct { mode, mac, .. } if mode.has_own_mac() => builder.address(mac.to_vec()),
        _ => builder,
    };
    encode_request(&RouteNetlinkMessage::NewLink(build_link_message(builder, link, bridge)), 0)
}

/// Builds the request that changes a tunnel's source address, within its IP family.
pub fn set_tunnel_source_request(name: &str, local: Option<IpAddr>) -> NetlinkRequest {
    let builder = LinkMessageBuilder::<LinkVxlan>::new(name);
    let builder = match local {
        Some(IpAddr::V4(local)) => builder.local(local),
        Some(IpAddr::V6(local)) => builder.local6(local),
        None => builder.local(Ipv4Addr::UNSPECIFIED),
    };
    encode_request(&RouteNetlinkMessage::NewLink(builder.build()), 0)
}

pub fn create_wireguard_request(name: &str) -> NetlinkRequest {
    wrap_in_newlink_request(LinkWireguard::new(name).build())
}

/// Builds the request that sets a bridge port's flags. The link must already be attached to the bridge.
pub fn update_bridge_port_request(name: &str, port: &BridgePort) -> NetlinkRequest {
    let builder = LinkBridgePort::new(BY_NAME).name(name);
    let message = builder.hairpin(port.hairpin).isolated(port.isolated).learning(port.learning).build();
    encode_request(&RouteNetlinkMessage::NewLink(message), 0)
}

pub fn delete_link_request(name: &str) -> NetlinkRequest {
    encode_request(&RouteNetlinkMessage::DelLink(LinkUnspec::new_with_name(name).build()), 0)
}

pub fn get_link_request(name: &str) -> NetlinkRequest {
    encode_request(&RouteNetlinkMessage::GetLink(LinkUnspec::new_with_name(name).build()), 0)
}

pub fn dump_links_request() -> NetlinkRequest {
    encode_request(&RouteNetlinkMessage::GetLink(LinkMessage::default()), 0)
}

/// Builds the request that has the kernel assign a netns ID to `namespace` within the current namespace.
pub fn assign_netns_id_request(namespace: RawFd) -> NetlinkRequest {
    let mut message = NsIdMessage::default();
    message.attributes = vec![NsIdAttribute::Id(ANY_NAMESPACE_ID), NsIdAttribute::Fd(namespace.cast_unsigned())];
    encode_request(&RouteNetlinkMessage::NewNsId(message), 0)
}

fn vxlan_message_builder(name: &str, tunnel: &VxlanConfig) -> LinkMessageBuilder<LinkVxlan> {
    // The UDP checksum covers the addresses, which NAT may change, and NAT cannot fix a checksum inside an encrypted
    // payload. ESP has its own integrity check.
    let mut builder =
        LinkVxlan::new(name, tunnel.vni).learning(false).proxy(true).port(tunnel.port).udp_csum(!tunnel.encrypted);
    if let Some(mac) = tunnel.mac {
        builder = builder.address(mac.to_vec());
    }
    match tunnel.local {
        Some(IpAddr::V4(local)) => builder.local(local),
        Some(IpAddr::V6(local)) => builder.local6(local),
        None => builder,
    }
}

fn with_target_namespace<T>(builder: LinkMessageBuilder<T>, namespace: Option<RawFd>) -> LinkMessageBuilder<T> {
    match namespace {
        Some(namespace) => builder.setns_by_fd(namespace),
        None => builder,
    }
}

/// Adds the link's MTU and its bridge, where it has them, and builds the message.
fn build_link_message<T>(mut builder: LinkMessageBuilder<T>, link: &LinkConfig, bridge: Option<u32>) -> LinkMessage {
    if link.mtu > 0 {
        builder = builder.mtu(link.mtu);
    }
    if let Some(bridge) = bridge {
        builder = builder.controller(bridge);
    }
    builder.build()
}

fn wrap_in_newlink_request(message: LinkMessage) -> NetlinkRequest {
    encode_request(&RouteNetlinkMessage::NewLink(message), CREATE | EXCLUSIVE)
}
