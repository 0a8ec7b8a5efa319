//! Read-only requests: status, verification and service traces.

use super::ReconcileWorker;
use crate::closed_ports::FirewallCheck;
use crate::desired_kernel_state::compute_kernel_state;
use crate::host_conflicts;
use crate::kernel::uplink;
use crate::kernel::xtables;
use crate::kernel_state::{NamespaceId, ObservedKernelState};
use crate::kernel_state_diff;
use crate::nft::expression::IpFamily;
use crate::nft::table::{HOOK_FORWARD, HOOK_INPUT};
use crate::packet_path_trace::{self, TraceInputs};
use crate::rules::{self, anti_spoofing};
use skep_model::error::Result;
use skep_model::network_state::closed_ports::ClosedPort;
use skep_model::network_state::{NetdCounters, NetdStatus};
use skep_model::packet_path_trace::ServicePathTrace;
use std::collections::BTreeMap;
use std::net::IpAddr;

impl ReconcileWorker {
    pub(super) fn status(&self) -> NetdStatus {
        let (link, peers) = self.link_status_and_peer_health();
        NetdStatus {
            pid: std::process::id(),
            balancer: self.balancer.name().to_owned(),
            cluster_generation: self.with_desired_state(|desired| desired.cluster.generation),
            repairs: self.repairs,
            failing: self.failing.status_lines(),
            host_findings: self.host_findings.clone(),
            peers,
            link,
            taken_ports: self.ports.taken_ports(self.failing.ports.keys()),
            counters: NetdCounters {
                forged_frames: self.forged_frames.clone(),
                foreign_tunnel_packets: self.foreign_tunnel_packets,
                ..self.resolvers.counters()
            },
        }
    }

    pub(super) fn verify_kernel_state(&mut self) -> Result<Vec<String>> {
        if let Some(reason) = self.failing.hold {
            return Ok(vec![reason.to_owned()]);
        }
        let wanted = self.with_desired_state(|desired| compute_kernel_state(desired, &self.host_properties()));
        let seen = self.kernel.observe_all_namespaces(&wanted)?;
        self.update_drop_counters(&seen);
        self.refresh_host_conflicts(&seen)?;
        let mut lines: Vec<String> =
            kernel_state_diff::diff_against_observed(&wanted, &seen).iter().map(ToString::to_string).collect();
        lines.extend(wanted.impossible);
        lines.extend(self.describe_host_firewall_drift()?);
        lines.extend(self.failing.ports.values().cloned());
        lines.extend(self.failing.resolvers.iter().cloned());
        Ok(lines)
    }

    /// Finds the host's own rules and links that conflict with skep's.
    fn refresh_host_conflicts(&mut self, seen: &ObservedKernelState) -> Result<()> {
        let Some(host) = seen.namespaces.get(&NamespaceId::Host) else { return Ok(()) };
        let tables = self.kernel.read_host_ruleset()?;
        self.host_findings = self.with_desired_state(|desired| {
            host_conflicts::diagnose_host_network(desired, &self.host_properties(), host, &tables)
        });
        self.host_findings.extend(self.find_plain_public_peer());
        Ok(())
    }

    pub(super) fn find_closed_ports(&mut self, peers: &[IpAddr]) -> Result<Vec<ClosedPort>> {
        let ruleset = self.kernel.read_host_ruleset()?;
        let [legacy_input, legacy_forward] = [HOOK_INPUT, HOOK_FORWARD].map(|hook| {
            xtables::read_chain(IpFamily::V4, hook).unwrap_or_else(|error| {
                tracing::debug!(%error, "cannot read the legacy iptables rules");
                None
            })
        });
        if ruleset.is_empty() && legacy_input.is_none() {
            return Ok(Vec::new());
        }
        let check = FirewallCheck {
            ruleset: &ruleset,
            legacy_input,
            legacy_forward,
            uplink: &uplink::uplink_addresses(),
            peers: &uplink::addresses_facing(peers),
            uses_ipvs: self.balancer.routing_mesh_ipvs_services(&[], &[], &[]).is_some(),
        };
        Ok(self.with_desired_state(|desired| check.find_closed_ports(desired)))
    }

    pub(super) fn trace_service(&mut self, service: &str) -> Result<ServicePathTrace> {
        let Some((id, name)) = self.with_desired_state(|desired| packet_path_trace::find_service(desired, service))
        else {
            return Ok(ServicePathTrace { balancer: self.balancer.name().to_owned(), ..ServicePathTrace::default() });
        };
        let mut wanted = self.with_desired_state(|desired| compute_kernel_state(desired, &self.host_properties()));
        wanted.namespaces.retain(|netns, _| !matches!(netns, NamespaceId::Container(_)));
        let seen = self.kernel.observe_all_namespaces(&wanted)?;
        let mut traffic = BTreeMap::new();
        for netns in wanted.namespaces.keys() {
            traffic.insert(netns.clone(), self.kernel.read_flows_and_counters(netns)?);
        }
        let balancer = self.balancer.name();
        let taken_ports = &self.failing.ports;
        Ok(self.with_desired_state(|desired| {
            let facts = TraceInputs { desired, wanted: &wanted, seen: &seen, traffic: &traffic, balancer, taken_ports };
            packet_path_trace::trace_service(&facts, &id, name)
        }))
    }

    /// Reads from the observed kernel state how many spoofed frames and tunnel packets have been dropped since the
    /// rules were created, and stores those counts.
    pub(super) fn update_drop_counters(&mut self, seen: &ObservedKernelState) {
        let guards = seen.namespaces.iter().filter_map(|(netns, seen)| match netns {
            NamespaceId::Overlay(network) => Some((network, seen.guard.as_ref()?)),
            NamespaceId::Host | NamespaceId::Container(_) => None,
        });
        let dropped = guards.map(|(network, table)| (network.clone(), anti_spoofing::dropped_frame_count(table)));
        self.forged_frames = dropped.filter(|(_, frames)| *frames > 0).collect();
        let host = seen.namespaces.get(&NamespaceId::Host).and_then(|host| host.table.as_ref());
        self.foreign_tunnel_packets = host.map_or(0, rules::host_table::dropped_tunnel_packet_count);
    }
}
