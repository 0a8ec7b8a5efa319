//! Finds conflicts between the host's own network setup and skep's, for `skep doctor`. Does no IO.

use crate::desired_kernel_state::{self, HostNetworkProperties};
use crate::desired_state::DesiredState;
use crate::host_firewall::ruleset_evaluator::{self, DroppingRule, HostRuleset};
use crate::host_firewall::simulated_packet::{InterfaceId, SimulatedPacket};
use crate::kernel_state::{MESH_TUNNEL, ObservedNamespace};
use crate::nft::expression::{CT_ESTABLISHED, CT_NEW, CT_UNTRACKED, IpFamily, PROTOCOL_TCP, PROTOCOL_UDP};
use crate::nft::table::{HOOK_FORWARD, HOOK_INPUT, HOOK_OUTPUT, HOOK_PREROUTING, RECENT_MINUTES};
use crate::routing_mesh::{RoutingMesh, node_number_to_mesh_address};
use crate::rules::{host_forwarding_filter, protocol_number};
use skep_model::network_state::bridge_names::{DEFAULT_BRIDGE, is_docker_bridge_name};
use skep_model::network_state::{ConflictSeverity, GATEWAY_NETWORK, HostNetworkConflict, NetworkKind};
use std::collections::BTreeSet;

/// When netd checks whether the host's firewall blocks swarm traffic, it simulates packets for at most this many other
/// nodes, and at most this many published ports.
const PROBES_MAX: usize = 32;
/// Maximum number of interface pairs listed in one finding.
const PAIRS_MAX: usize = 8;

pub(crate) fn diagnose_host_network(
    desired: &DesiredState,
    host_properties: &HostNetworkProperties<'_>,
    host: &ObservedNamespace,
    ruleset: &HostRuleset,
) -> Vec<HostNetworkConflict> {
    let mut found = Vec::new();
    found.extend(diagnose_vxlan_port(desired, host_properties, host, ruleset));
    let mut families =
        [IpFamily::V4, IpFamily::V6].into_iter().filter(|family| *family == IpFamily::V4 || host_properties.has_ipv6);
    // A rule that drops both families is reported once.
    found.extend(families.find_map(|family| diagnose_blocked_mesh_traffic(desired, family, host, ruleset)));
    found.extend(find_vni_conflicts(desired, host_properties));
    found.extend(diagnose_blocked_forwarding(desired, host));
    found.extend(find_docker_conflicts(desired, host));
    found
}

/// Returns the bridges that have one of Docker's names, and belong to no network of skep.
pub(crate) fn docker_bridges(desired: &DesiredState, host: &ObservedNamespace) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for (name, link) in host.links.iter().filter(|(name, link)| link.kind == "bridge" && is_docker_bridge_name(name)) {
        if !link.is_created_by_netd() || name == DEFAULT_BRIDGE {
            names.insert(name.clone());
        }
    }
    for network in desired.networks() {
        if let NetworkKind::Bridge { bridge, .. } = &network.kind {
            names.remove(bridge);
        }
    }
    names
}

/// Finds the networks that share their bridge or their subnet with Docker.
fn find_docker_conflicts(desired: &DesiredState, host: &ObservedNamespace) -> Vec<HostNetworkConflict> {
    let of_docker = docker_bridges(desired, host);
    let mut conflicts = Vec::new();
    for network in desired.networks() {
        let NetworkKind::Bridge { bridge, .. } = &network.kind else { continue };
        let is_shared = [DEFAULT_BRIDGE, GATEWAY_NETWORK].contains(&bridge.as_str())
            && desired.local.endpoints.iter().any(|endpoint| endpoint.network == network.id)
            && host
                .links
                .values()
                .any(|link| link.bridge == *bridge && link.kind == "veth" && !link.is_created_by_netd());
        let overlapping = host.addresses.iter().filter(|(link, _)| of_docker.contains(link)).find(|(_, other)| {
            network.subnets.iter().any(|own| own.net.contains(&other.addr()) || other.contains(&own.net))
        });
        let found = match overlapping {
            _ if is_shared => format!("its bridge {bridge} also has containers of another engine, such as Docker"),
            Some((link, other)) => format!("its subnet overlaps {other} of Docker's bridge {link}"),
            None => continue,
        };
        let remedy = match network.name.as_str() {
            "bridge" if is_shared => {
                "stop all of skep's containers on it, and start them again; if bip is set, change it first"
            }
            "bridge" => "give skep or Docker another bip, stop its containers and restart it",
            GATEWAY_NETWORK => {
                "drain this node, run skep network rm docker_gwbridge, restart Docker, and activate the node"
            }
            _ => "remove the network, and create it with another subnet",
        };
        conflicts.push(HostNetworkConflict {
            subject: format!("network {}", network.name),
            severity: ConflictSeverity::Problem,
            found,
            cost: "two containers can have one address, so a published port may lead to the wrong one".into(),
            remedy: remedy.into(),
        });
    }
    conflicts
}

fn diagnose_vxlan_port(
    desired: &DesiredState,
    host_properties: &HostNetworkProperties<'_>,
    host: &ObservedNamespace,
    ruleset: &HostRuleset,
) -> Option<HostNetworkConflict> {
    let tunnels = desired_kernel_state::local_vxlan_endpoint(desired, host_properties)?;
    let own = tunnels.address;
    let port = *tunnels.ports.first()?;
    let link = find_host_link(host, &host.addresses.iter().find(|(_, address)| address.addr() == own)?.0)?;
    let peers = tunnels.peers.iter().filter(|peer| peer.is_ipv4() == own.is_ipv4());
    let (refusal, way, peer) = peers.take(PROBES_MAX).find_map(|peer| {
        let incoming = SimulatedPacket {
            family: IpFamily::from_address(own),
            input: link,
            output: InterfaceId::default(),
            source: Some(*peer),
            destination: Some(own),
            protocol: PROTOCOL_UDP,
            port: Some(port),
            state: CT_UNTRACKED,
            is_translated: false,
            has_reverse_path: true,
        };
        let outgoing = SimulatedPacket {
            input: InterfaceId::default(),
            output: link,
            source: Some(own),
            destination: Some(*peer),
            ..incoming
        };
        let probes =
            [(HOOK_PREROUTING, incoming, "from"), (HOOK_INPUT, incoming, "from"), (HOOK_OUTPUT, outgoing, "to")];
        probes.iter().find_map(|(hook, packet, way)| {
            Some((ruleset_evaluator::find_dropping_rule(ruleset, *hook, packet)?, *way, peer))
        })
    })?;
    let remedy = if refusal.table.name == "firewalld" {
        format!("firewall-cmd --permanent --add-port={port}/udp && firewall-cmd --reload")
    } else {
        format!("accept {port}/udp {way} all nodes, in any connection state; {}", command_to_list_rules(&refusal))
    };
    Some(HostNetworkConflict {
        subject: format!("port {port}/udp"),
        severity: ConflictSeverity::Problem,
        found: format!("{} drops packets {way} node {peer}", format_rule_location(&refusal)),
        cost: "overlay networks and published ports do not work between the nodes".into(),
        remedy,
    })
}

/// Checks whether the host's rules drop routing mesh traffic: a client's packet relayed by another node, or the reply
/// from another node.
fn diagnose_blocked_mesh_traffic(
    desired: &DesiredState,
    family: IpFamily,
    host: &ObservedNamespace,
    ruleset: &HostRuleset,
) -> Option<HostNetworkConflict> {
    let mesh = RoutingMesh::from_desired_state(desired)?;
    let request = SimulatedPacket {
        family,
        input: find_host_link(host, MESH_TUNNEL)?,
        output: InterfaceId::default(),
        source: None,
        destination: Some(node_number_to_mesh_address(family, mesh.number)),
        protocol: PROTOCOL_TCP,
        port: None,
        state: CT_NEW,
        is_translated: false,
        has_reverse_path: false,
    };
    let source = Some(node_number_to_mesh_address(family, mesh.peers.first()?.number));
    let reply = SimulatedPacket { source, destination: None, state: CT_ESTABLISHED, has_reverse_path: true, ..request };
    let published = desired.cluster.ingress.iter().take(PROBES_MAX);
    let requests = published.map(|port| SimulatedPacket {
        protocol: protocol_number(port.protocol),
        port: Some(port.published_port),
        ..request
    });
    let forwarded = gateway_bridge_name(desired)
        .and_then(|bridge| find_host_link(host, bridge))
        .map(|output| (HOOK_FORWARD, SimulatedPacket { output, destination: None, is_translated: true, ..request }));
    let mut probes = requests.chain([request, reply]).map(|packet| (HOOK_PREROUTING, packet)).chain(forwarded);
    let (hook, packet, refusal) = probes.find_map(|(hook, packet)| {
        Some((hook, packet, ruleset_evaluator::find_dropping_rule(ruleset, hook, &packet)?))
    })?;
    let is_reverse_path_filter =
        ruleset_evaluator::find_dropping_rule(ruleset, hook, &SimulatedPacket { has_reverse_path: true, ..packet })
            .as_ref()
            != Some(&refusal);
    let kind = if is_reverse_path_filter { ", a reverse-path filter (fib saddr . iif, or rpfilter)," } else { "" };
    let remedy = if refusal.table.name == "firewalld" && is_reverse_path_filter {
        "set IPv6_rpfilter=loose (before firewalld 2.2: no) in /etc/firewalld/firewalld.conf, and reload".to_owned()
    } else {
        format!("exempt the link from it: iifname != \"{MESH_TUNNEL}\"; {}", command_to_list_rules(&refusal))
    };
    let (severity, packets) = match family {
        IpFamily::V4 => (ConflictSeverity::Problem, "packets"),
        IpFamily::V6 => (ConflictSeverity::Warning, "IPv6 packets"),
    };
    Some(HostNetworkConflict {
        subject: "routing mesh".into(),
        severity,
        found: format!("{}{kind} stops {packets} from {MESH_TUNNEL}", format_rule_location(&refusal)),
        cost: "a published port fails when the client and the task are at different nodes".into(),
        remedy,
    })
}

fn find_vni_conflicts(desired: &DesiredState, host_properties: &HostNetworkProperties<'_>) -> Vec<HostNetworkConflict> {
    let conflicts = desired.cluster.networks.iter().filter_map(|network| {
        let id = desired_kernel_state::network_tunnel_id(network)?;
        let (link, _) = host_properties.foreign_tunnels.iter().find(|(_, foreign)| **foreign == id)?;
        Some(HostNetworkConflict {
            subject: format!("network {}", network.name),
            severity: ConflictSeverity::Problem,
            found: format!("the host's link {link} has its VNI {} on {}/udp", id.vni, id.port),
            cost: "the network does not reach other nodes".into(),
            remedy: "create the network with another VNI: --opt com.docker.network.driver.overlay.vxlanid_list=VNI"
                .into(),
        })
    });
    conflicts.collect()
}

/// Reports the pairs of host interfaces between which skep has recently dropped forwarded packets. skep drops them so
/// that enabling IP forwarding for containers does not turn the host into a router.
fn diagnose_blocked_forwarding(desired: &DesiredState, host: &ObservedNamespace) -> Option<HostNetworkConflict> {
    let is_ours = |name: &str| {
        let is_it = |kind: &NetworkKind| matches!(kind, NetworkKind::Bridge { bridge, .. } if bridge == name);
        name == MESH_TUNNEL || is_docker_bridge_name(name) || desired.networks().any(|network| is_it(&network.kind))
    };
    let is_guarded = |name: &str, family| {
        desired.links_with_preexisting_forwarding(family).is_some_and(|routed| !routed.contains(name))
    };
    let addresses = host.addresses.iter().filter(|(name, address)| {
        let is_local = matches!(address.addr(), std::net::IpAddr::V6(address) if address.is_unicast_link_local());
        name != "lo" && !is_local && !is_ours(name) && is_guarded(name, IpFamily::from_address(address.addr()))
    });
    let links: BTreeSet<&str> = addresses.map(|(name, _)| name.as_str()).collect();
    let pairs = host.table.as_ref().map(host_forwarding_filter::recently_blocked_interface_pairs).unwrap_or_default();
    let (is_likely_needed, found) = if !pairs.is_empty() {
        let pairs: Vec<String> =
            pairs.iter().take(PAIRS_MAX).map(|(from, to)| format!("from {from} to {to}")).collect();
        (true, format!("skep dropped packets {} in the last {RECENT_MINUTES} minutes", pairs.join(", ")))
    } else if links.len() > 1 {
        // A bridge with an address is usually the gateway of virtual machines.
        let has_bridge = links.iter().any(|name| host.links.get(*name).is_some_and(|link| link.kind == "bridge"));
        (has_bridge, format!("skep drops packets routed between {}", Vec::from_iter(links).join(", ")))
    } else {
        return None;
    };
    Some(HostNetworkConflict {
        subject: "forwarding".into(),
        severity: if is_likely_needed { ConflictSeverity::Warning } else { ConflictSeverity::Note },
        found,
        cost: "virtual machines and VPN clients that this host routes for reach nothing".into(),
        remedy: "if this host is meant to route, start the daemon with --ip-forward-no-drop".into(),
    })
}

fn gateway_bridge_name(desired: &DesiredState) -> Option<&str> {
    match &desired.local.networks.iter().find(|network| network.name == GATEWAY_NETWORK)?.kind {
        NetworkKind::Bridge { bridge, .. } => Some(bridge),
        NetworkKind::Overlay { .. } | NetworkKind::Direct { .. } | NetworkKind::Mesh { .. } => None,
    }
}

fn find_host_link<'a>(host: &'a ObservedNamespace, name: &str) -> Option<InterfaceId<'a>> {
    host.links.get_key_value(name).map(|(name, link)| InterfaceId { name, index: link.index })
}

pub(crate) fn format_rule_location(refusal: &DroppingRule) -> String {
    let rule =
        refusal.handle.map_or_else(|| "the policy".to_owned(), |handle| format!("the rule with handle {handle}"));
    format!("{rule} of chain {} in table {}", refusal.chain, refusal.table)
}

pub(crate) fn command_to_list_rules(refusal: &DroppingRule) -> String {
    format!("see nft -a list chain {} {}", refusal.table, refusal.chain)
}
