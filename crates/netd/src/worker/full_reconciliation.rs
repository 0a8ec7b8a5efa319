//! Compares the whole kernel state with the desired state, and applies the difference.

use super::{ReconcileCause, ReconcileScope, ReconcileWorker, is_host_ipv6_enabled};
use crate::kernel_state::{DesiredKernelState, NamespaceId, ObservedKernelState};
use crate::kernel_state_diff::{self, KernelOp};
use crate::nft::table::TableFamily;
use crate::{internal_network_isolation, namespace_names, port_reservations};
use skep_model::id::EndpointId;
use std::collections::BTreeSet;
use std::time::Instant;

impl ReconcileWorker {
    /// Reads the kernel state, compares it with the desired state and applies the difference. Returns the operations
    /// that newly failed.
    pub(super) fn reconcile_kernel_state(
        &mut self,
        scope: ReconcileScope,
        cause: ReconcileCause,
    ) -> Vec<(KernelOp, String)> {
        let _span = tracing::debug_span!("reconcile", ?scope, ?cause).entered();
        let started = Instant::now();
        self.reconcile_dns_resolvers();
        self.update_ipv6_relays(|relays, desired| {
            relays.stop_unused_relays(desired);
            for port in &desired.cluster.ingress {
                relays.start_missing_relays(desired, port, &port.backends);
            }
        });
        self.detect_underlay();
        let wanted_ports =
            self.with_desired_state(|desired| port_reservations::desired_host_ports(desired, is_host_ipv6_enabled()));
        self.failing.ports = self.ports.reconcile(&wanted_ports);
        let was_held = self.failing.hold.is_some();
        self.failing.hold = self.reconcile_pause_reason();
        if let Some(reason) = self.failing.hold {
            if !was_held {
                tracing::warn!("{reason}");
            }
            self.last_check = Instant::now();
            self.next_check = None;
            self.check_deadline = None;
            return Vec::new();
        }
        let needs_route = self.recompute_endpoints_without_default_route();
        let changes_mtu = self.record_overlay_mtus();
        let scope = if was_held || needs_route || changes_mtu { ReconcileScope::Everything } else { scope };
        let mut wanted = self.compute_desired_kernel_state();
        if self.save_or_restore_original_sysctls(&wanted) {
            wanted = self.compute_desired_kernel_state();
        }
        self.failing.impossible = std::mem::take(&mut wanted.impossible);
        if scope == ReconcileScope::Networks {
            wanted.namespaces.retain(|netns, _| !matches!(netns, NamespaceId::Container(_)));
        }
        let new_failures = match self.kernel.observe_all_namespaces(&wanted) {
            // The rules depend on the host's other links, so start over.
            Ok(seen) if self.record_foreign_links(&seen) => return self.reconcile_kernel_state(scope, cause),
            Ok(seen) => {
                self.failing.unreadable.clone_from(&seen.unreadable);
                self.update_drop_counters(&seen);
                self.apply_kernel_diff(&wanted, &seen, cause)
            }
            Err(error) => {
                tracing::warn!(%error, "cannot read the kernel's network state");
                self.failing.ops.insert("reading the kernel".into(), error.to_string());
                Vec::new()
            }
        };
        self.reconcile_host_firewall();
        self.link.wake();
        let names = self
            .with_desired_state(|desired| namespace_names::desired_namespace_names(desired, &self.overlay_directory));
        if let Err(error) = namespace_names::reconcile_namespace_mounts(&self.names_directory, &names) {
            tracing::warn!(%error, "cannot create the names of the networks' namespaces");
        }
        self.last_check = Instant::now();
        if scope == ReconcileScope::Everything {
            self.check_durations = [started.elapsed(), self.check_durations[0]];
            self.next_check = None;
            self.check_deadline = None;
        }
        new_failures
    }

    /// Recomputes which endpoints get no default route because their container's networks are all internal. Returns
    /// whether any endpoint that had no default route must now get it.
    fn recompute_endpoints_without_default_route(&mut self) -> bool {
        let now = self.with_desired_state(internal_network_isolation::endpoints_without_default_route);
        let before = std::mem::replace(&mut self.routeless, now);
        let is_affected = |id: &EndpointId| before.contains(id) && !self.routeless.contains(id);
        self.with_desired_state(|desired| desired.local.endpoints.iter().any(|endpoint| is_affected(&endpoint.id)))
    }

    fn apply_kernel_diff(
        &mut self,
        wanted: &DesiredKernelState,
        seen: &ObservedKernelState,
        cause: ReconcileCause,
    ) -> Vec<(KernelOp, String)> {
        // If container namespaces were not observed, the diff neither creates nor removes their ports.
        let ops = kernel_state_diff::diff_against_observed(wanted, seen);
        let failed = self.kernel.apply_ops(&ops);
        self.reset_connections_to_removed_endpoints(&ops);
        let failed_ops: BTreeSet<String> = failed.iter().map(|(op, _)| op.to_string()).collect();
        for op in ops.iter().filter(|op| cause == ReconcileCause::Drift && !failed_ops.contains(&op.to_string())) {
            self.repairs += 1;
            tracing::warn!(repaired = %op, "the kernel's network state was different");
        }
        self.update_nft_table_cache(wanted, seen, &failed);
        let is_made = |netns: &NamespaceId| !failed.iter().any(|(op, _)| op.netns() == Some(netns));
        let udp_destinations = wanted.udp_destinations.iter().filter(|(netns, ..)| is_made(netns)).cloned().collect();
        let before = self.udp_destinations.clone();
        self.update_udp_dnat_destinations(&before, udp_destinations);
        let before = std::mem::take(&mut self.failing.ops);
        let mut new = Vec::new();
        for (op, error) in failed {
            let text = op.to_string();
            let reason = error.to_string();
            if !before.contains_key(&text) {
                tracing::warn!(op = %op.action(), %error, "cannot change the kernel's network state, trying again");
                new.push((op, reason.clone()));
            }
            self.failing.ops.insert(text, reason);
        }
        new
    }

    /// Updates the cache of the nftables tables that are now in the kernel.
    fn update_nft_table_cache(
        &mut self,
        wanted: &DesiredKernelState,
        seen: &ObservedKernelState,
        failed: &[(KernelOp, std::io::Error)],
    ) {
        let has_failed = |netns: &NamespaceId, which: TableFamily| {
            failed.iter().any(
                |(op, _)| matches!(op, KernelOp::Rules { netns: other, family, .. } if other == netns && *family == which),
            )
        };
        let namespaces = seen.namespaces.keys().chain(wanted.namespaces.keys());
        for netns in namespaces.filter(|netns| !matches!(netns, NamespaceId::Container(_))) {
            let want = wanted.namespaces.get(netns);
            for family in [TableFamily::Inet, TableFamily::Bridge] {
                let table = want.and_then(|want| match (netns, family) {
                    // Only the host's table and the bridge tables are updated incrementally from the cache.
                    (NamespaceId::Host, TableFamily::Inet) => want.table.clone(),
                    (_, TableFamily::Inet) => None,
                    (_, TableFamily::Bridge) => want.guard.clone(),
                });
                match table.filter(|_| !has_failed(netns, family)) {
                    Some(table) => self.tables.insert((netns.clone(), family), table),
                    None => self.tables.remove(&(netns.clone(), family)),
                };
            }
        }
    }
}
