//! Finds the rules of the host's firewall that close the proxy's ports and the published ones. It only simulates
//! packets, and does no IO.

use crate::desired_state::DesiredState;
use crate::host_conflicts::{command_to_list_rules, format_rule_location};
use crate::host_firewall::ruleset_evaluator::{DroppingRule, HostRuleset, find_dropping_rule};
use crate::host_firewall::simulated_packet::{InterfaceId, SimulatedPacket};
use crate::kernel::uplink::LinkAddress;
use crate::kernel::xtables::{ClientPacket, LegacyChain};
use crate::nft::expression::{CT_NEW, IpFamily};
use crate::nft::table::{HOOK_FORWARD, HOOK_INPUT, HOOK_PREROUTING};
use crate::rules::protocol_number;
use skep_model::https_routing::{HTTP_PORT, HTTPS_PORT};
use skep_model::network::{PortAndProtocol, Protocol};
use skep_model::network_state::closed_ports::{ClosedFor, ClosedPort};
use skep_model::network_state::{DesiredNetwork, GATEWAY_NETWORK, NetworkKind};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

const PORTS_MAX: usize = 512;
/// Stands for a client that no rule names. An address for documentation would not do, because firewalls list those.
const ANY_CLIENT: Ipv4Addr = Ipv4Addr::new(11, 22, 33, 44);

pub(crate) struct FirewallCheck<'a> {
    pub(crate) ruleset: &'a HostRuleset,
    /// The IPv4 chain INPUT of iptables-legacy.
    pub(crate) legacy_input: Option<LegacyChain>,
    pub(crate) legacy_forward: Option<LegacyChain>,
    pub(crate) uplink: &'a [LinkAddress],
    /// Other nodes, each with this host's address that faces it.
    pub(crate) peers: &'a [(IpAddr, LinkAddress)],
    pub(crate) uses_ipvs: bool,
}

/// Where a packet goes after the prerouting hook.
#[derive(Clone, Copy)]
enum Path<'a> {
    Proxy,
    Relay,
    Ipvs,
    Forwarded { network: &'a DesiredNetwork, address: Option<IpAddr>, port: u16 },
}

impl FirewallCheck<'_> {
    pub(crate) fn find_closed_ports(&self, desired: &DesiredState) -> Vec<ClosedPort> {
        let mut closed = Vec::new();
        for (port, path) in self.paths(desired).into_iter().take(PORTS_MAX) {
            if let Some((closed_for, rule)) = self.check_clients(port, path) {
                closed.push(self.describe(port, path, closed_for, &rule));
            } else {
                closed.extend(self.check_legacy_rules(port, path));
            }
        }
        let https = PortAndProtocol { port: HTTPS_PORT, protocol: Protocol::Tcp };
        for (peer, own) in self.peers {
            if let Some(rule) = self.follow(first_packet(Some(*peer), own, https), Path::Proxy) {
                closed.push(self.describe(https, Path::Proxy, ClosedFor::Node(*peer), &rule));
            }
        }
        closed
    }

    fn paths<'a>(&self, desired: &'a DesiredState) -> BTreeMap<PortAndProtocol, Path<'a>> {
        let mut paths = BTreeMap::new();
        for port in [HTTP_PORT, HTTPS_PORT] {
            paths.insert(PortAndProtocol { port, protocol: Protocol::Tcp }, Path::Proxy);
        }
        let gateway = desired.local.networks.iter().find(|network| network.name == GATEWAY_NETWORK);
        for port in desired.cluster.ingress.iter().filter(|port| !port.is_loopback) {
            let path = match gateway {
                _ if self.uses_ipvs => Path::Ipvs,
                Some(network) => {
                    let address = network.subnets.iter().find_map(|subnet| subnet.gateway);
                    Path::Forwarded { network, address, port: port.target_port }
                }
                None => continue,
            };
            paths.insert(PortAndProtocol { port: port.published_port, protocol: port.protocol }, path);
        }
        let is_public = |ip: IpAddr| ip.is_unspecified() || self.uplink.iter().any(|own| own.address == ip);
        for endpoint in &desired.local.endpoints {
            let Some(network) = desired.network(&endpoint.network) else { continue };
            let address = endpoint.addresses.first().map(|address| address.addr());
            for port in endpoint.ports.iter().filter(|port| port.host_ip.is_none_or(is_public)) {
                let path = if port.relayed {
                    Path::Relay
                } else {
                    Path::Forwarded { network, address, port: port.container_port }
                };
                paths.insert(PortAndProtocol { port: port.host_port, protocol: port.protocol }, path);
            }
        }
        paths
    }

    fn check_clients(&self, port: PortAndProtocol, path: Path<'_>) -> Option<(ClosedFor, DroppingRule)> {
        let first = self.uplink.first()?;
        if let Some(rule) = self.follow(first_packet(None, first, port), path) {
            return Some((ClosedFor::AllClients, rule));
        }
        if first.address.is_ipv4()
            && let Some(rule) = self.follow(first_packet(Some(ANY_CLIENT.into()), first, port), path)
        {
            return Some((ClosedFor::UnlistedClients, rule));
        }
        Some((ClosedFor::Ipv6Clients, self.follow(first_packet(None, self.uplink.get(1)?, port), path)?))
    }

    fn check_legacy_rules(&self, port: PortAndProtocol, path: Path<'_>) -> Option<ClosedPort> {
        let input = &self.uplink.first()?.link;
        let packet = ClientPacket { input, output: None, protocol: protocol_number(port.protocol), port: port.port };
        let (name, chain, packet, conditions) = if let Path::Forwarded { network, port, .. } = path {
            let NetworkKind::Bridge { bridge, .. } = &network.kind else { return None };
            let conditions = vec![format!("-i {bridge}"), format!("-o {bridge}")];
            ("FORWARD", &self.legacy_forward, ClientPacket { output: Some(bridge), port, ..packet }, conditions)
        } else {
            ("INPUT", &self.legacy_input, packet, vec![format!("-p {} --dport {}", port.protocol.as_str(), port.port)])
        };
        let (number, closed_for) = chain.as_ref()?.find_refusing_rule(packet)?;
        let commands: Vec<_> =
            conditions.iter().map(|one| format!("iptables-legacy -I {name} {one} -j ACCEPT")).collect();
        Some(ClosedPort {
            port,
            is_published: !matches!(path, Path::Proxy),
            closed_for,
            rule: format!("rule {number} or the policy of chain {name} of iptables-legacy"),
            remedy: commands.join("; "),
        })
    }

    fn follow(&self, packet: SimulatedPacket<'_>, path: Path<'_>) -> Option<DroppingRule> {
        let at = |hook, packet: SimulatedPacket<'_>| find_dropping_rule(self.ruleset, hook, &packet);
        if let Some(rule) = at(HOOK_PREROUTING, packet) {
            return Some(rule);
        }
        match path {
            Path::Proxy | Path::Relay => at(HOOK_INPUT, packet),
            // skep accepts these packets by their mark, ahead of the rules that refuse every port.
            Path::Ipvs => {
                let for_every_port = at(HOOK_INPUT, SimulatedPacket { port: Some(0), ..packet });
                at(HOOK_INPUT, packet).filter(|rule| Some(rule) != for_every_port.as_ref())
            }
            Path::Forwarded { network, address, port } => {
                let NetworkKind::Bridge { bridge, .. } = &network.kind else { return None };
                let output = InterfaceId { name: bridge, index: u32::MAX };
                let destination = address.filter(|address| IpFamily::from_address(*address) == packet.family);
                at(
                    HOOK_FORWARD,
                    SimulatedPacket { output, destination, port: Some(port), is_translated: true, ..packet },
                )
            }
        }
    }

    fn describe(
        &self,
        port: PortAndProtocol,
        path: Path<'_>,
        closed_for: ClosedFor,
        rule: &DroppingRule,
    ) -> ClosedPort {
        let is_input = matches!(path, Path::Proxy | Path::Relay);
        let has_ufw = self.ruleset[&rule.table].chains.keys().any(|chain| chain.starts_with("ufw"));
        let remedy = match closed_for {
            ClosedFor::Node(_) => format!("accept {port} from all nodes; {}", command_to_list_rules(rule)),
            _ if is_input && has_ufw => format!("ufw allow {port}"),
            _ if is_input && rule.table.name == "firewalld" => {
                format!("firewall-cmd --permanent --add-port={port} && firewall-cmd --reload")
            }
            _ => format!("accept its packets before that; {}", command_to_list_rules(rule)),
        };
        let is_published = !matches!(path, Path::Proxy);
        ClosedPort { port, is_published, closed_for, rule: format_rule_location(rule), remedy }
    }
}

fn first_packet(source: Option<IpAddr>, own: &LinkAddress, port: PortAndProtocol) -> SimulatedPacket<'_> {
    SimulatedPacket {
        family: IpFamily::from_address(own.address),
        input: InterfaceId { name: &own.link, index: own.index },
        output: InterfaceId::default(),
        source,
        destination: Some(own.address),
        protocol: protocol_number(port.protocol),
        port: Some(port.port),
        state: CT_NEW,
        is_translated: false,
        has_reverse_path: true,
    }
}
