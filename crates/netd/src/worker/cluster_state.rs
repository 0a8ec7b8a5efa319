//! Applies the swarm's network state to the kernel, either in full or as a delta. The cost of a delta depends only on
//! its own size.

use super::{ReconcileCause, ReconcileScope, ReconcileWorker, state_save_error};
use crate::desired_kernel_state::{compute_kernel_state, incremental_update};
use crate::desired_state::DesiredState;
use crate::kernel::conntrack::StaleFlowFilter;
use crate::kernel_state::{DesiredKernelState, FlowDestination, FlowDestinations, NamespaceId};
use crate::kernel_state_diff::{self, KernelOp};
use crate::nft::table::TableFamily;
use skep_model::error::{Error, Result};
use skep_model::network_state::ClusterNetState;
use skep_model::network_state::state_delta::ClusterNetDelta;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

impl ReconcileWorker {
    pub(super) fn set_cluster_state(&mut self, state: ClusterNetState) -> Result<()> {
        let before = self.compute_desired_kernel_state().backends;
        self.try_edit_desired_state(|desired| desired.set_cluster_state(state))?;
        self.save_link_paths();
        self.save_cluster_state()?;
        self.reconcile_cluster_state(&before)
    }

    pub(super) fn clear_cluster_state(&mut self) -> Result<()> {
        self.with_desired_state_mut(DesiredState::clear_cluster_state);
        self.save_cluster_state()?;
        self.save_local_state()?;
        self.reconcile_kernel_state(ReconcileScope::Everything, ReconcileCause::Edit);
        Ok(())
    }

    /// Applies a delta to the swarm's network state, reconciling only the affected part where possible.
    pub(super) fn apply_cluster_delta(&mut self, mut change: ClusterNetDelta) -> Result<()> {
        if self.files.unreadable_files().cluster {
            // The client responds to a conflict by sending the whole section.
            return Err(Error::conflict("the network state that the delta is based on is missing"));
        }
        // Encryption keys are never written to disk.
        let keys = change.frame.as_mut().map(|frame| std::mem::take(&mut frame.keys));
        self.edit_desired_state_and_reconcile(&change, |worker| {
            worker.try_edit_desired_state(|desired| desired.apply_cluster_delta(&change))?;
            if let Some(keys) = keys {
                worker.with_desired_state_mut(|desired| desired.keys = Some(keys));
                worker.save_link_paths();
            }
            worker.update_ipv6_relays(|relays, desired| {
                for (port, backends) in &change.ingress.changed {
                    relays.start_missing_relays(desired, port, &backends.new);
                }
            });
            worker.append_delta_to_journal(&change)
        })
    }

    /// Calls `edit` to modify the desired state, then updates the kernel to match. `change` must list every service,
    /// port and endpoint that `edit` affects, because the others may not be reconciled.
    pub(super) fn edit_desired_state_and_reconcile(
        &mut self,
        change: &ClusterNetDelta,
        edit: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        let is_incremental = self.with_desired_state(|desired| {
            incremental_update::can_apply_incrementally(desired, change, self.balancer.as_ref())
        });
        if !is_incremental || !self.failing.has_nothing_to_retry() {
            let before = self.compute_desired_kernel_state().backends;
            edit(self)?;
            return self.reconcile_cluster_state(&before);
        }
        let of_part = |worker: &Self| {
            let part =
                worker.with_desired_state(|desired| incremental_update::state_affected_by_delta(desired, change));
            let mut wanted = compute_kernel_state(&part, &worker.host_properties());
            wanted.namespaces.retain(|netns, _| !matches!(netns, NamespaceId::Container(_)));
            wanted
        };
        let before = of_part(self);
        edit(self)?;
        let after = of_part(self);
        if !before.impossible.is_empty() || !after.impossible.is_empty() {
            return self.reconcile_cluster_state(&before.backends);
        }
        self.apply_incremental_update(&before, &after)
    }

    fn apply_incremental_update(&mut self, before: &DesiredKernelState, after: &DesiredKernelState) -> Result<()> {
        let ops = kernel_state_diff::diff_desired_states(before, after);
        let failed = self.kernel.apply_ops(&ops);
        self.reset_connections_to_removed_endpoints(&ops);
        for (op, reason) in &failed {
            tracing::debug!(op = %op.action(), %reason, "an incremental update failed; reconciling everything");
        }
        if !failed.is_empty() {
            // The kernel state was changed externally, so reconcile everything.
            let failures = self.reconcile_kernel_state(ReconcileScope::Networks, ReconcileCause::Drift);
            self.delete_flows_to_removed_backends(&before.backends, &after.backends);
            return first_failure_as_error(failures);
        }
        for op in &ops {
            if let KernelOp::Rules { netns: NamespaceId::Host, family: TableFamily::Inet, changes } = op {
                let table = self.tables.entry((NamespaceId::Host, TableFamily::Inet)).or_default();
                table.apply_changes(changes);
            }
        }
        self.update_udp_dnat_destinations(&before.udp_destinations, after.udp_destinations.clone());
        self.delete_flows_to_removed_backends(&before.backends, &after.backends);
        Ok(())
    }

    fn reconcile_cluster_state(&mut self, before: &FlowDestinations) -> Result<()> {
        let failures = self.reconcile_kernel_state(ReconcileScope::Networks, ReconcileCause::Edit);
        let after = self.compute_desired_kernel_state().backends;
        self.delete_flows_to_removed_backends(before, &after);
        first_failure_as_error(failures)
    }

    pub(super) fn compute_desired_kernel_state(&self) -> DesiredKernelState {
        self.with_desired_state(|desired| compute_kernel_state(desired, &self.host_properties()))
    }

    fn save_cluster_state(&mut self) -> Result<()> {
        let desired = self.desired.clone();
        let desired = desired.read().unwrap_or_else(std::sync::PoisonError::into_inner);
        self.files.save_cluster_state(&desired).map_err(|error| state_save_error(&error))
    }

    fn append_delta_to_journal(&mut self, change: &ClusterNetDelta) -> Result<()> {
        let desired = self.desired.clone();
        let desired = desired.read().unwrap_or_else(std::sync::PoisonError::into_inner);
        self.files.append_delta_to_journal(change, &desired).map_err(|error| state_save_error(&error))
    }

    fn delete_flows_to_removed_backends(&mut self, before: &FlowDestinations, after: &FlowDestinations) {
        self.delete_conntrack_flows(before.difference(after), StaleFlowFilter::TranslatedTo);
    }

    /// Records the UDP destinations that now have DNAT rules and flushes the conntrack entries of new ones. Otherwise a
    /// client that kept sending before the rule existed would never be translated. It also ends the flows to
    /// ports that are no longer published, which would outlive their rule.
    pub(super) fn update_udp_dnat_destinations(&mut self, before: &FlowDestinations, now: FlowDestinations) {
        let new = &now - &self.udp_destinations;
        let unpublished = before.difference(&now).filter(|(netns, ..)| *netns == NamespaceId::Host);
        self.delete_conntrack_flows(unpublished, StaleFlowFilter::TranslatedFrom);
        for entrance in before {
            self.udp_destinations.remove(entrance);
        }
        self.udp_destinations.extend(now);
        self.delete_conntrack_flows(new.iter(), StaleFlowFilter::UntranslatedTo);
    }

    pub(super) fn delete_conntrack_flows<'a>(
        &mut self,
        flows: impl Iterator<Item = &'a FlowDestination>,
        which: fn(IpAddr, Option<u16>) -> StaleFlowFilter,
    ) {
        let mut stale: BTreeMap<&NamespaceId, BTreeSet<StaleFlowFilter>> = BTreeMap::new();
        for (netns, address, port) in flows {
            stale.entry(netns).or_default().insert(which(*address, *port));
        }
        for (netns, stale) in stale {
            if let Err(error) = self.kernel.queue_conntrack_deletion(netns, stale) {
                tracing::warn!(%netns, %error, "cannot delete stale conntrack entries");
            }
        }
    }
}

fn first_failure_as_error(failures: Vec<(KernelOp, String)>) -> Result<()> {
    match failures.into_iter().next() {
        Some((op, reason)) => Err(Error::internal(format!("cannot {}: {reason}", op.action()))),
        None => Ok(()),
    }
}
