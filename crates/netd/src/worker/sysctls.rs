//! Records the original values of the host's sysctls that netd changes, and restores them once they are no longer
//! needed.
//!
//! A host must not become an open router by joining a swarm, nor stay one after leaving.

use super::ReconcileWorker;
use crate::kernel::sysctl;
use crate::kernel_state::SysctlChanges;
use crate::kernel_state::{DesiredKernelState, NamespaceId};
use std::collections::BTreeMap;

impl ReconcileWorker {
    /// Saves to disk the original values of the host sysctls that netd is about to change, and restores the sysctls
    /// that it no longer needs. Returns whether it saved or restored any, because some nftables rules depend on the
    /// saved values.
    pub(super) fn save_or_restore_original_sysctls(&mut self, wanted: &DesiredKernelState) -> bool {
        let needed =
            wanted.namespaces.get(&NamespaceId::Host).map(|host| host.sysctls.iter().chain(&host.optional_sysctls));
        let needed: BTreeMap<&String, &String> = needed.into_iter().flatten().collect();
        let known = self.with_desired_state(|desired| desired.changed_sysctls.clone());
        let new = needed.iter().filter(|(key, _)| !known.contains_key(**key));
        let new: BTreeMap<String, SysctlChanges> = new
            .filter_map(|(key, value)| Some(((*key).clone(), sysctl::predict_sysctl_changes(key, value)?)))
            .collect();
        let mut gone = Vec::new();
        for (key, changes) in known.iter().filter(|(key, _)| !needed.contains_key(key)) {
            match sysctl::revert_sysctl_changes(key, changes) {
                Ok(()) => gone.push(key),
                Err(error) => tracing::warn!(%error, "cannot restore a sysctl of the host, trying again"),
            }
        }
        if new.is_empty() && gone.is_empty() {
            return false;
        }
        self.with_desired_state_mut(|desired| {
            desired.changed_sysctls.retain(|key, _| !gone.contains(&key));
            desired.changed_sysctls.extend(new);
        });
        if let Err(error) = self.save_local_state() {
            tracing::warn!(%error, "cannot save the host's original sysctls; they will not be restored after a restart");
        }
        true
    }
}
