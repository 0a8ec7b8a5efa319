//! A fork has the variables of its source, except where it has its own.

use crate::store::Store;
use skep_model::fork::Fork;
use skep_model::stack::{Stack, VariableVersion};
use std::collections::{BTreeMap, BTreeSet};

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
