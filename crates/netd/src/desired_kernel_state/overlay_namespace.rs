//! The target state of an overlay's namespace: bridge, tunnel, load balancer, and forwarding entries for remote
//! endpoints.

use super::{
    HostNetworkProperties, LOOPBACK, OVERLAY_BRIDGE, gateway_addresses, link_alias, network_mtu,
    preexisting_link_config, tunnel_link_config, tunnel_source,
};
use crate::desired_state::DesiredState;
use crate::kernel_state::IPV6_MTU_MIN;
use crate::kernel_state::{
    BridgePort, DesiredKernelState, DesiredNamespace, FORWARDING_IPV4, FORWARDING_IPV6, ForwardingEntry, LinkConfig,
    LinkKind, NamespaceId, OVERLAY_TUNNEL, VxlanConfig,
};
use crate::link_paths::{ActiveLink, forced_mss};
use crate::nft::expression::IpFamily;
use crate::rules;
use ipnet::IpNet;
use skep_model::network::mac_from_ip;
use skep_model::network_state::{DesiredNetwork, DesiredService, RemoteEndpoint};
use std::net::IpAddr;

/// Fallback MAC address for a bridge that has no IP address to derive one from.
const FALLBACK_MAC: [u8; 6] = [0x02, 0x42, 0, 0, 0, 1];

pub(super) fn add_overlay_namespace(
    desired: &DesiredState,
    network: &DesiredNetwork,
    (vni, port): (u32, u16),
    host_properties: &HostNetworkProperties<'_>,
    wanted: &mut DesiredKernelState,
) {
    if network.encrypted && !host_properties.encrypts && desired.cluster.link.is_none() {
        wanted.impossible.push(format!("network {} is encrypted, and the kernel has no IPsec (ESP)", network.name));
        return;
    }
    let id = NamespaceId::Overlay(network.id.clone());
    let listed = desired.cluster.services.iter().filter(|service| service.network == network.id);
    let balanced: Vec<_> = listed.map(|service| desired.health.adjust_service_backends_for_health(service)).collect();
    let services: Vec<&DesiredService> = balanced.iter().map(|balanced| &*balanced.service).collect();
    let own = desired.cluster.load_balancer_addresses.get(&network.id).copied();
    let mut netns = DesiredNamespace::default();
    netns.links.insert(LOOPBACK.into(), preexisting_link_config());
    let mtu = network_mtu(desired, network, host_properties);
    if let Some(narrowest) = desired.active_link().map(ActiveLink::narrowest_tunnel_mtu).filter(|room| *room < mtu) {
        limit_balanced_packets(network, narrowest, &mut netns);
    }
    netns.links.insert(OVERLAY_BRIDGE.into(), overlay_bridge_config(network, own, mtu));
    let local = tunnel_source(desired, host_properties);
    let tunnel = LinkConfig {
        // Remote MAC addresses are configured statically, not learned, so that they cannot be spoofed.
        port: Some(BridgePort { bridge: OVERLAY_BRIDGE.into(), hairpin: false, isolated: false, learning: false }),
        ..tunnel_link_config(network, VxlanConfig { vni, port, local, mac: None, encrypted: network.encrypted }, mtu)
    };
    netns.links.insert(OVERLAY_TUNNEL.into(), tunnel);
    wanted.impossible.extend(host_properties.underlay.and_then(|underlay| underlay.mtu_error(network)));
    for remote in desired.cluster.remotes.get(&network.id).into_iter().flatten() {
        add_remote_endpoint(
            remote,
            desired.tunnel_destination(remote.tunnel),
            local,
            &mut netns,
            &mut wanted.impossible,
        );
    }
    let own_ipv6 = desired.cluster.load_balancer_addresses_ipv6.get(&network.id).copied();
    let own_addresses = || own.into_iter().chain(own_ipv6);
    for address in gateway_addresses(network).chain(own_addresses()) {
        netns.addresses.insert((OVERLAY_BRIDGE.into(), address));
    }
    for vip in services.iter().flat_map(|service| service.vips()) {
        netns.addresses.insert((OVERLAY_BRIDGE.into(), IpNet::from(vip)));
    }
    add_overlay_sysctls(network, &mut netns);
    let gateways = gateway_addresses(network).map(|address| address.addr());
    let sources: Vec<IpAddr> = own_addresses().map(|address| address.addr()).chain(gateways).collect();
    let per_family = [IpFamily::V4, IpFamily::V6]
        .into_iter()
        .filter_map(|family| sources.iter().copied().find(|address| IpFamily::from_address(*address) == family));
    let mut table = host_properties.balancer.nftables_rules(&services, &per_family.collect::<Vec<_>>());
    for unreachable in balanced.iter().filter(|balanced| balanced.all_unreachable) {
        rules::overlay_vips::balance_only_new_connections(&unreachable.service, &mut table);
    }
    netns.table = Some(table);
    let endpoints = desired.local.endpoints.iter().filter(|endpoint| endpoint.network == network.id);
    let guard = netns.guard.insert(rules::anti_spoofing::build_anti_spoofing_table(endpoints));
    let room = super::tunnel_settings::narrowest_room(desired, network, host_properties.underlay);
    if let Some(mss) = room.filter(|room| *room < mtu).and_then(forced_mss) {
        rules::anti_spoofing::add_mss_limit(guard, mss);
    }
    let ipvs = host_properties.balancer.vip_ipvs_services(&services);
    netns.balanced = ipvs.map(|services| desired.health.without_suspended_destinations(&id, services));
    let settings = host_properties.balancer.required_sysctls().iter();
    netns.sysctls.extend(settings.map(|(key, value)| ((*key).to_owned(), (*value).to_owned())));
    for service in services {
        let live: Vec<IpAddr> =
            service.backends.iter().filter(|backend| backend.weight > 0).map(|backend| backend.address).collect();
        let is_served = |vip: &IpAddr| live.iter().any(|address| address.is_ipv4() == vip.is_ipv4());
        wanted.udp_destinations.extend(service.vips().filter(is_served).map(|vip| (id.clone(), vip, None)));
        wanted.backends.extend(live.into_iter().map(|address| (id.clone(), address, None)));
    }
    wanted.namespaces.insert(id, netns);
}

/// The tunnel's ICMP error for a packet that is too large gets mangled if the packet was translated. These routes make
/// the load balancer send that error first. Each covers half a subnet, and so wins over the kernel's own.
fn limit_balanced_packets(network: &DesiredNetwork, mtu: u32, netns: &mut DesiredNamespace) {
    for half in network.subnets.iter().flat_map(|subnet| subnet.net.subnets(subnet.net.prefix_len() + 1)).flatten() {
        let mtu = if half.addr().is_ipv6() { mtu.max(IPV6_MTU_MIN) } else { mtu };
        netns.route_mtus.insert((OVERLAY_BRIDGE.to_owned(), half), mtu);
    }
}

/// Returns the overlay's bridge. Its MAC address derives from this node's load balancer address, because the gateway
/// address is the same on every node.
fn overlay_bridge_config(network: &DesiredNetwork, own: Option<IpNet>, mtu: u32) -> LinkConfig {
    let gateway = || network.subnets.iter().find_map(|subnet| subnet.gateway);
    let mac = own.map(|own| own.addr()).or_else(gateway).map_or(FALLBACK_MAC, mac_from_ip);
    LinkConfig { kind: LinkKind::Bridge { mac }, mtu, alias: link_alias("network", network.id.as_str()), port: None }
}

fn add_remote_endpoint(
    remote: &RemoteEndpoint,
    node: IpAddr,
    local: Option<IpAddr>,
    netns: &mut DesiredNamespace,
    impossible: &mut Vec<String>,
) {
    let mac = remote.mac;
    if local.is_some_and(|local| local.is_ipv4() != node.is_ipv4()) {
        impossible.push(format!("node {node} is not reached from this one: their addresses are of different families"));
        return;
    }
    let link = || OVERLAY_TUNNEL.to_owned();
    netns.forwarding.insert(ForwardingEntry::Tunnel { link: link(), mac, node });
    netns.forwarding.insert(ForwardingEntry::Bridge { link: link(), mac });
    for address in &remote.addresses {
        netns.forwarding.insert(ForwardingEntry::Neighbour { link: link(), address: *address, mac });
    }
}

fn add_overlay_sysctls(network: &DesiredNetwork, netns: &mut DesiredNamespace) {
    super::add_link_hardening_sysctls(OVERLAY_BRIDGE, netns);
    if network.subnets.iter().any(|subnet| subnet.net.addr().is_ipv6()) {
        netns.sysctls.insert(FORWARDING_IPV6.into(), "1".into());
        for link in [OVERLAY_BRIDGE, OVERLAY_TUNNEL] {
            super::add_link_ipv6_sysctls(link, netns);
        }
    }

    let settings = [
        (FORWARDING_IPV4, "1"),
        // The load balancer sends packets back out of the interface they arrived on, which must not trigger ICMP
        // redirects.
        ("net.ipv4.conf.all.send_redirects", "0"),
        ("net.ipv4.conf.br0.send_redirects", "0"),
        ("net.ipv4.conf.all.rp_filter", "0"),
        // Almost all traffic here is forwarded, so skip the early socket lookup. This setting covers IPv6 too.
        ("net.ipv4.ip_early_demux", "0"),
    ];
    netns.sysctls.extend(settings.map(|(key, value)| (key.to_owned(), value.to_owned())));
    netns.optional_sysctls.insert(super::HALF_CLOSED_TIMEOUT_KEY.into(), super::HALF_CLOSED_TIMEOUT_S.into());
    // Bridged frames must not pass the balancer's rules as if they were routed.
    for key in ["net.bridge.bridge-nf-call-iptables", "net.bridge.bridge-nf-call-ip6tables"] {
        netns.optional_sysctls.insert(key.into(), "0".into());
    }
}
