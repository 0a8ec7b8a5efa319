//! Applies the swarm section of the desired state, either as a full replacement or as an incremental change whose cost
//! depends only on its size.

use super::{ReconcileCause, ReconcileScope, Worker, save_error};
use crate::desired::DesiredState;
use crate::diff::{self, Op};
use crate::kernel::conntrack::StaleFlows;
use crate::nft::table::TableFamily;
use crate::plan::{Flow, Flows, NamespaceId, WantedState};
use crate::wanted::{incremental, wanted};
use skep_model::error::{Error, Result};
use skep_model::netstate::ClusterNetState;
use skep_model::netstate::change::ClusterNetChange;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

impl Worker {
    pub(super) fn set_cluster(&mut self, state: ClusterNetState) -> Result<()> {
        let before = self.current_wanted_state().backends;
        self.edit(|desired| desired.set_cluster(state))?;
        self.save_cluster()?;
        self.reconcile_cluster(&before)
    }

    pub(super) fn clear_cluster(&mut self) -> Result<()> {
        self.write(DesiredState::clear_cluster);
        self.save_cluster()?;
        self.save()?;
        self.converge(ReconcileScope::Everything, ReconcileCause::Edit);
        Ok(())
    }

    /// Applies a delta to the swarm's network state, reconciling only the affected part where possible.
    pub(super) fn change_cluster(&mut self, mut change: ClusterNetChange) -> Result<()> {
        if self.files.lost().cluster {
            // The client responds to a conflict by sending the whole section.
            return Err(Error::conflict("the network state that the delta is based on is missing"));
        }
        // Encryption keys are never written to disk.
        let keys = change.frame.as_mut().map(|frame| std::mem::take(&mut frame.keys));
        let change = &change;
        let is_incremental = self.read(|desired| incremental::is_incremental(desired, change, self.balancer.as_ref()));
        if !is_incremental || !self.failing.is_empty() {
            let before = self.current_wanted_state().backends;
            self.edit(|desired| desired.change_cluster(change))?;
            if let Some(keys) = keys {
                self.write(|desired| desired.keys = Some(keys));
            }
            self.journal_change(change)?;
            return self.reconcile_cluster(&before);
        }
        let of_part = |worker: &Self| {
            let part = worker.read(|desired| incremental::of(desired, change));
            let mut wanted = wanted(&part, &worker.host_properties());
            wanted.namespaces.retain(|netns, _| !matches!(netns, NamespaceId::Container(_)));
            wanted
        };
        let before = of_part(self);
        self.edit(|desired| desired.change_cluster(change))?;
        self.journal_change(change)?;
        let after = of_part(self);
        if !before.impossible.is_empty() || !after.impossible.is_empty() {
            return self.reconcile_cluster(&before.backends);
        }
        self.apply_incremental(&before, &after)
    }

    fn apply_incremental(&mut self, before: &WantedState, after: &WantedState) -> Result<()> {
        let ops = diff::change(before, after);
        let failed = self.kernel.apply(&ops);
        for (op, reason) in &failed {
            tracing::debug!(%op, %reason, "an incremental update failed; reconciling everything");
        }
        if !failed.is_empty() {
            // The kernel state was changed externally, so reconcile everything.
            let failures = self.converge(ReconcileScope::Networks, ReconcileCause::Drift);
            self.flush_removed_backends(&before.backends, &after.backends);
            return first_failure(failures);
        }
        for op in &ops {
            if let Op::Rules { netns: NamespaceId::Host, family: TableFamily::Inet, changes } = op {
                let table = self.tables.entry((NamespaceId::Host, TableFamily::Inet)).or_default();
                table.change(changes);
            }
        }
        self.replace_udp_destinations(&before.udp_destinations, after.udp_destinations.clone());
        self.flush_removed_backends(&before.backends, &after.backends);
        Ok(())
    }

    fn reconcile_cluster(&mut self, before: &Flows) -> Result<()> {
        let failures = self.converge(ReconcileScope::Networks, ReconcileCause::Edit);
        let after = self.current_wanted_state().backends;
        self.flush_removed_backends(before, &after);
        first_failure(failures)
    }

    pub(super) fn current_wanted_state(&self) -> WantedState {
        self.read(|desired| wanted(desired, &self.host_properties()))
    }

    fn save_cluster(&mut self) -> Result<()> {
        let desired = self.desired.clone();
        let desired = desired.read().unwrap_or_else(std::sync::PoisonError::into_inner);
        self.files.save_cluster(&desired).map_err(|error| save_error(&error))
    }

    fn journal_change(&mut self, change: &ClusterNetChange) -> Result<()> {
        let desired = self.desired.clone();
        let desired = desired.read().unwrap_or_else(std::sync::PoisonError::into_inner);
        self.files.note(change, &desired).map_err(|error| save_error(&error))
    }

    fn flush_removed_backends(&mut self, before: &Flows, after: &Flows) {
        self.forget(before.difference(after), StaleFlows::TranslatedTo);
    }

    /// Records the UDP destinations that now have DNAT rules and flushes the conntrack entries of new ones. Otherwise a
    /// client that kept sending before the rule existed would never be translated.
    pub(super) fn replace_udp_destinations(&mut self, before: &Flows, now: Flows) {
        let new = &now - &self.udp_destinations;
        for entrance in before {
            self.udp_destinations.remove(entrance);
        }
        self.udp_destinations.extend(now);
        self.forget(new.iter(), StaleFlows::UntranslatedTo);
    }

    pub(super) fn forget<'a>(
        &mut self,
        flows: impl Iterator<Item = &'a Flow>,
        which: fn(IpAddr, Option<u16>) -> StaleFlows,
    ) {
        let mut stale: BTreeMap<&NamespaceId, BTreeSet<StaleFlows>> = BTreeMap::new();
        for (netns, address, port) in flows {
            stale.entry(netns).or_default().insert(which(*address, *port));
        }
        for (netns, stale) in stale {
            if let Err(error) = self.kernel.delete_flows(netns, stale) {
                tracing::warn!(%netns, %error, "cannot delete stale conntrack entries");
            }
        }
    }
}

fn first_failure(failures: Vec<(Op, String)>) -> Result<()> {
    match failures.into_iter().next() {
        Some((op, reason)) => Err(Error::internal(format!("{op}: {reason}"))),
        None => Ok(()),
    }
}
