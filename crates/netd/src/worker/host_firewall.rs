//! Opens the host's own firewall for container traffic, and reports where that is not possible.

use super::ReconcileWorker;
use crate::host_firewall::{HostTableId, TrafficToAllow, diff_host_table};
use crate::kernel::xtables::{self, InterfaceDirection};
use crate::nft::expression::IpFamily;
use crate::nft::table::{HOOK_FORWARD, HOOK_INPUT};
use std::io;

/// Name of firewalld's table, which by default no other program may modify.
const FIREWALLD: &str = "firewalld";

impl ReconcileWorker {
    /// Reconciles skep's accept rules in the host's filter tables.
    pub(super) fn reconcile_host_firewall(&mut self) {
        let passage = self.traffic_to_allow();
        let tables = match self.kernel.read_host_filter_tables() {
            Ok(tables) => tables,
            Err(error) => {
                self.failing.filters = vec![format!("cannot read the host's packet filters: {error}")];
                return;
            }
        };
        let mut failing = Vec::new();
        for (table, seen) in &tables {
            let changes = diff_host_table(passage.as_ref(), seen);
            if changes.is_empty() {
                continue;
            }
            match self.kernel.update_host_filter_table(table, &changes) {
                Ok(()) => tracing::info!(%table, "updated the rules for container traffic in the host's firewall"),
                Err(error) => failing.push(firewall_update_failure_message(table, passage.as_ref(), &error)),
            }
        }
        failing.extend(passage.iter().flat_map(iptables_legacy_problems));
        for line in failing.iter().filter(|line| !self.failing.filters.contains(line)) {
            tracing::warn!("{line}");
        }
        self.failing.filters = failing;
    }

    /// Returns one message for each of the host's filter tables that differs from its desired state.
    pub(super) fn describe_host_firewall_drift(&mut self) -> io::Result<Vec<String>> {
        let passage = self.traffic_to_allow();
        let tables = self.kernel.read_host_filter_tables()?;
        let counts = tables.iter().map(|(table, seen)| (table, diff_host_table(passage.as_ref(), seen).len()));
        let differing = counts.filter(|(_, points)| *points > 0);
        Ok(differing.map(|(table, points)| format!("host: table {table} differs in {points} points")).collect())
    }

    fn traffic_to_allow(&self) -> Option<TrafficToAllow> {
        let balances_mesh = self.balancer.routing_mesh_ipvs_services(&[], &[], &[]).is_some();
        self.with_desired_state(|desired| TrafficToAllow::from_desired_state(desired, balances_mesh))
    }
}

fn firewall_update_failure_message(table: &HostTableId, passage: Option<&TrafficToAllow>, error: &io::Error) -> String {
    if error.kind() != io::ErrorKind::PermissionDenied {
        return format!("cannot change the rules for containers' packets in table {table}: {error}");
    }
    let remedy = if table.name == FIREWALLD {
        "set NftablesTableOwner=no in /etc/firewalld/firewalld.conf, then type: firewall-cmd --reload".to_owned()
    } else {
        let links: Vec<&str> = passage.iter().flat_map(|passage| &passage.links).map(String::as_str).collect();
        format!("have it accept what is forwarded from and to {}", links.join(", "))
    };
    format!("the firewall's table {table} refuses packets of containers, and only its program may change it: {remedy}")
}

/// Lists the iptables-legacy chains that block container traffic, each with a suggested fix.
fn iptables_legacy_problems(passage: &TrafficToAllow) -> Vec<String> {
    let mut lines = Vec::new();
    for (family, program) in [(IpFamily::V4, "iptables-legacy"), (IpFamily::V6, "ip6tables-legacy")] {
        let way = |link| [true, false].map(|is_input| InterfaceDirection { is_input, link });
        let ways = passage.links.iter().flat_map(|link| way(link)).collect();
        if let Some(closed) =
            links_blocked_by_iptables_legacy(family, HOOK_FORWARD, ways).filter(|closed| !closed.is_empty())
        {
            let option = |way: &InterfaceDirection<'_>| if way.is_input { "-i" } else { "-o" };
            let open = |way| format!("{program} -I FORWARD {} {} -j ACCEPT", option(way), way.link);
            let remedy = closed.iter().map(open).collect::<Vec<_>>().join("; ");
            lines.push(format!("chain FORWARD of {program} refuses packets of containers: type {remedy}"));
        }
        if passage.marked && links_blocked_by_iptables_legacy(family, HOOK_INPUT, Vec::new()).is_some() {
            lines.push(format!(
                "chain INPUT of {program} refuses what comes for ports of the routing mesh: start the daemon with \
                 --balancer nftables"
            ));
        }
    }
    lines
}

fn links_blocked_by_iptables_legacy(
    family: IpFamily,
    hook: u32,
    ways: Vec<InterfaceDirection<'_>>,
) -> Option<Vec<InterfaceDirection<'_>>> {
    xtables::interfaces_blocked_by_iptables_legacy(family, hook, ways).unwrap_or_else(|error| {
        tracing::debug!(%error, "cannot read the legacy iptables rules");
        None
    })
}
