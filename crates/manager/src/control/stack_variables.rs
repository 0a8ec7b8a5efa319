//! The variables of stacks. The results hold their values, which must never reach a client.

use super::ControlApi;
use skep_cluster::variables::{PinnedVersions, VariableChange, change_variables};
use skep_model::access::AccessRole;
use skep_model::stack::Stack;
use skep_model::{Error, Result};
use std::collections::BTreeMap;
use std::sync::Arc;

impl ControlApi {
    pub fn unredacted_stack(&self, name: &str) -> Option<Arc<Stack>> {
        let is_seen = self.limits.as_ref().is_none_or(|grant| grant.sees(name));
        self.store_snapshot().stack(name).filter(|_| is_seen).cloned()
    }

    /// Changes variables, and returns the stack as it is afterwards. `released` has the versions that its releases pin.
    pub async fn change_variables(
        &self,
        stack: &str,
        changes: &BTreeMap<String, VariableChange>,
        released: &PinnedVersions,
        is_dry_run: bool,
    ) -> Result<Stack> {
        if let Some(grant) = &self.limits
            && (grant.role != AccessRole::Deploy || grant.stacks.is_empty() || !grant.sees(stack))
        {
            return Err(Error::forbidden(format!("{} may not change the variables of stack {stack}", grant.id)));
        }
        // A stack's name is its id, so the check above does not depend on the store.
        self.with_all_rights()
            .commit_user_request(|store, now, _| {
                let (after, writes) = change_variables(store, stack, changes, released, now)?;
                Ok((after, if is_dry_run { Vec::new() } else { writes }))
            })
            .await
    }
}
