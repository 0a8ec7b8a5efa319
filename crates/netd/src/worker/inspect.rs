//! Read-only requests: status, verification and service traces.

use super::Worker;
use crate::diagnosis;
use crate::diff;
use crate::plan::{NamespaceId, ObservedState};
use crate::rules::{self, anti_spoofing};
use crate::trace::{self, TraceInputs};
use crate::wanted::wanted;
use skep_model::error::Result;
use skep_model::net_trace::ServiceTrace;
use skep_model::netstate::{NetdCounters, NetdStatus};
use std::collections::BTreeMap;

impl Worker {
    pub(super) fn status(&self) -> NetdStatus {
        NetdStatus {
            pid: std::process::id(),
            balancer: self.balancer.name().to_owned(),
            cluster_generation: self.read(|desired| desired.cluster.generation),
            repairs: self.repairs,
            failing: self.failing.lines(),
            host_findings: self.host_findings.clone(),
            counters: NetdCounters {
                forged_frames: self.forged_frames.clone(),
                foreign_tunnel_packets: self.foreign_tunnel_packets,
                ..self.resolvers.counters()
            },
        }
    }

    pub(super) fn verify(&mut self) -> Result<Vec<String>> {
        if let Some(reason) = self.failing.hold {
            return Ok(vec![reason.to_owned()]);
        }
        let wanted = self.read(|desired| wanted(desired, &self.host_properties()));
        let seen = self.kernel.observe_all(&wanted)?;
        self.update_drop_counters(&seen);
        self.diagnose_host(&seen)?;
        let mut lines: Vec<String> = diff::difference(&wanted, &seen).iter().map(ToString::to_string).collect();
        lines.extend(wanted.impossible);
        lines.extend(self.host_filter_differences()?);
        lines.extend(self.failing.ports.values().cloned());
        lines.extend(self.failing.resolvers.iter().cloned());
        Ok(lines)
    }

    /// Finds the host's own rules and links that conflict with skep's.
    fn diagnose_host(&mut self, seen: &ObservedState) -> Result<()> {
        let Some(host) = seen.namespaces.get(&NamespaceId::Host) else { return Ok(()) };
        let tables = self.kernel.ruleset()?;
        self.host_findings =
            self.read(|desired| diagnosis::diagnose_host_network(desired, &self.host_properties(), host, &tables));
        Ok(())
    }

    pub(super) fn trace(&mut self, service: &str) -> Result<ServiceTrace> {
        let Some((id, name)) = self.read(|desired| trace::find_service(desired, service)) else {
            return Ok(ServiceTrace { balancer: self.balancer.name().to_owned(), ..ServiceTrace::default() });
        };
        let mut wanted = self.read(|desired| wanted(desired, &self.host_properties()));
        wanted.namespaces.retain(|netns, _| !matches!(netns, NamespaceId::Container(_)));
        let seen = self.kernel.observe_all(&wanted)?;
        let mut traffic = BTreeMap::new();
        for netns in wanted.namespaces.keys() {
            traffic.insert(netns.clone(), self.kernel.traffic(netns)?);
        }
        let balancer = self.balancer.name();
        let taken_ports = &self.failing.ports;
        Ok(self.read(|desired| {
            let facts = TraceInputs { desired, wanted: &wanted, seen: &seen, traffic: &traffic, balancer, taken_ports };
            trace::trace(&facts, &id, name)
        }))
    }

    /// Reads from the observed kernel state how many spoofed frames and tunnel packets have been dropped since the
    /// rules were created, and stores those counts.
    pub(super) fn update_drop_counters(&mut self, seen: &ObservedState) {
        let guards = seen.namespaces.iter().filter_map(|(netns, seen)| match netns {
            NamespaceId::Overlay(network) => Some((network, seen.guard.as_ref()?)),
            NamespaceId::Host | NamespaceId::Container(_) => None,
        });
        let dropped = guards.map(|(network, table)| (network.clone(), anti_spoofing::dropped(table)));
        self.forged_frames = dropped.filter(|(_, frames)| *frames > 0).collect();
        let host = seen.namespaces.get(&NamespaceId::Host).and_then(|host| host.table.as_ref());
        self.foreign_tunnel_packets = host.map_or(0, rules::host::dropped);
    }
}
