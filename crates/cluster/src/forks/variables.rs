//! A fork has the variables of its source, except where it has its own.

use crate::store::Store;
use skep_model::Timestamp;
use skep_model::fork::Fork;
use skep_model::stack::{Stack, VariableVersion};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a script may take from setting a variable to its deploy.
const DEPLOY_DELAY_MAX: Duration = Duration::from_secs(3600);

/// Adds the variables of `source` under their numbers, which its services pin. The stack's own values become later
/// versions. Returns the inherited versions.
pub(super) fn inherit_variables(stack: &mut Stack, source: &Stack) -> BTreeMap<String, BTreeSet<u64>> {
    let mut inherited = BTreeMap::new();
    for (name, variable) in &source.variables {
        let mut variable = variable.clone();
        inherited.insert(name.clone(), variable.versions.iter().map(|version| version.number).collect());
        if let Some(own) = stack.variables.get(name).and_then(|own| stack.value(name, own.current)) {
            let number = variable.versions.last().map_or(1, |last| last.number + 1);
            variable.versions.push(VariableVersion { number, value: own.clone(), ..VariableVersion::default() });
            variable.current = number;
        }
        stack.variables.insert(name.clone(), variable);
    }
    inherited
}

/// Leaves `stack` only the current values that have not come from the source of `fork`.
pub(super) fn keep_own_variables(stack: &mut Stack, fork: &Fork) {
    stack.variables.retain(|name, variable| {
        let current = variable.current;
        let is_inherited = fork.has_inherited(name, current);
        variable.versions.retain(|version| version.number == current && !is_inherited);
        !variable.versions.is_empty()
    });
}

/// Returns the versions that the variables of the stack `name` get when it becomes a fork of `source`.
pub fn own_variable_versions(store: &Store, name: &str, source: &str) -> BTreeMap<String, u64> {
    let Some(mut stack) = store.stack(name).map(|staged| Stack::clone(staged)) else { return BTreeMap::new() };
    let inherited = store.stack(source).map(|source| inherit_variables(&mut stack, source));
    let fork = Fork { inherited_variables: inherited.unwrap_or_default(), ..Fork::default() };
    keep_own_variables(&mut stack, &fork);
    stack.variables.into_iter().map(|(name, variable)| (name, variable.current)).collect()
}

/// Whether the fork `name` has just got a variable for a deploy that has not come yet. If its expiry removed that
/// variable, the deploy would make a new fork with production's value.
pub fn awaits_deploy_of_variables(store: &Store, name: &str, now: Timestamp) -> bool {
    let Some((stack, fork)) = store.stack(name).zip(store.fork(name)) else { return false };
    let deployed_at = store.releases().filter(|it| it.stack == name).map(|it| it.meta.created_at).max();
    stack.variables.iter().any(|(key, variable)| {
        !fork.has_inherited(key, variable.current)
            && Some(variable.updated_at) > deployed_at
            && now.duration_since(variable.updated_at) < DEPLOY_DELAY_MAX
    })
}
