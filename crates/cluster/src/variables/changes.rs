//! Sets and removes variables, and drops the versions that nothing needs.

use super::stack_of;
use crate::store::Store;
use crate::store_command::{Object, Write};
use crate::version_compatibility::begin_to_use_feature;
use skep_model::cluster::SecretBytes;
use skep_model::feature_level::FeatureLevel;
use skep_model::fork::ForkPhase;
use skep_model::stack::{Stack, Variable, VariableVersion};
use skep_model::{Error, Result, Timestamp};
use skep_settings::variables::{NAME_LENGTH_MAX, VALUE_BYTES_MAX, is_valid_name, pinned_versions};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A stack is written as a whole, and must not be much larger than the largest config.
const STACK_BYTES_MAX: usize = 1000 * 1024;
const VARIABLES_MAX: usize = 1000;

/// Names of variables, each with the number of a version.
pub type PinnedVersions = BTreeSet<(String, u64)>;

#[derive(Debug, Clone)]
pub enum VariableChange {
    Set(SecretBytes),
    Remove,
    /// Makes the version `to` current if `from` still is. 0 stands for no value.
    Revert {
        from: u64,
        to: u64,
    },
}

/// Applies all `changes` to the variables of the stack `name`, or none. `released` has the versions that its releases
/// pin. Returns the stack as it is afterwards.
///
/// # Errors
/// A name or value is invalid, a limit is exceeded, or a node is too old.
pub fn change_variables(
    store: &Store,
    name: &str,
    changes: &BTreeMap<String, VariableChange>,
    released: &PinnedVersions,
    now: Timestamp,
) -> Result<(Stack, Vec<Write>)> {
    let is_legal = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
    if name.is_empty() || !name.chars().all(is_legal) {
        return Err(Error::invalid(format!("invalid stack name {name:?}: use letters, digits, - and _")));
    }
    let before =
        store.stack(name).map_or_else(|| Stack { id: name.into(), ..Stack::default() }, |old| Stack::clone(old));
    let mut stack = before.clone();
    let mut needed = versions_in_use(store, name);
    needed.extend(released.iter().cloned());
    // The plan of a fork that is being prepared pins versions for services that do not exist yet.
    if before.fork.as_ref().is_some_and(|fork| fork.phase == ForkPhase::Preparing) {
        for (key, variable) in &before.variables {
            needed.extend(variable.versions.iter().map(|version| (key.clone(), version.number)));
        }
    }
    for (key, change) in changes {
        // The name is not quoted, because it may be a misplaced value.
        if !is_valid_name(key) {
            return Err(Error::invalid(format!(
                "a variable's name must have 1 to {NAME_LENGTH_MAX} letters, digits and underscores, and no digit first"
            )));
        }
        let variable = stack.variables.entry(key.clone()).or_default();
        let previous = variable.current;
        variable.current = match change {
            VariableChange::Set(value) => {
                // The change is reverted if its release fails.
                needed.insert((key.clone(), previous));
                find_or_add_version(variable, key, value)?
            }
            VariableChange::Remove if previous == 0 => {
                return Err(Error::invalid(format!("stack {name} has no variable {key}: see skep env ls {name}")));
            }
            VariableChange::Remove => 0,
            VariableChange::Revert { from, to }
                if *from == previous && (*to == 0 || before.value(key, *to).is_some()) =>
            {
                *to
            }
            VariableChange::Revert { .. } => previous,
        };
        // A script sets a fork's variables before each deploy, and they must outlast an expiry in between.
        let is_for_fork = before.fork.is_some() && matches!(change, VariableChange::Set(_));
        if variable.current != previous || is_for_fork {
            variable.updated_at = now;
        }
        if let Some(fork) = stack.fork.as_mut().filter(|fork| is_for_fork && fork.phase == ForkPhase::Removing) {
            fork.keeps_variables = true;
        }
    }
    for (key, Variable { current, versions, .. }) in &mut stack.variables {
        versions.retain(|version| version.number == *current || needed.contains(&(key.clone(), version.number)));
    }
    stack.variables.retain(|_, variable| !variable.versions.is_empty());
    if stack == before {
        return Ok((stack, Vec::new()));
    }
    if stack.variables.len() > VARIABLES_MAX || stack.value_bytes() > STACK_BYTES_MAX {
        return Err(Error::invalid(format!(
            "stack {name} can have {VARIABLES_MAX} variables with {STACK_BYTES_MAX} bytes, including the earlier values \
             that its releases use: remove some, or use secrets for large values"
        )));
    }
    let mut writes = vec![Write::put(Object::Stack(Arc::new(stack.clone())))];
    writes.extend(
        begin_to_use_feature(store, "a stored variable", FeatureLevel::STACK_VARIABLES).map_err(Error::invalid)?,
    );
    Ok((stack, writes))
}

/// An equal value keeps its number, so that setting it again replaces no task.
fn find_or_add_version(variable: &mut Variable, name: &str, value: &SecretBytes) -> Result<u64> {
    if value.0.len() > VALUE_BYTES_MAX || value.0.contains(&0) {
        return Err(Error::invalid(format!(
            "the value of variable {name} must be a text of at most {VALUE_BYTES_MAX} bytes: use a secret for other data"
        )));
    }
    if let Some(equal) = variable.versions.iter().find(|version| version.value == *value) {
        return Ok(equal.number);
    }
    let number = variable.versions.last().map_or(1, |last| last.number + 1);
    variable.versions.push(VariableVersion { number, value: value.clone(), ..VariableVersion::default() });
    Ok(number)
}

/// Lists the versions that the stack's services, their previous specs and their tasks pin.
fn versions_in_use(store: &Store, stack: &str) -> PinnedVersions {
    let mut used = PinnedVersions::new();
    for service in store.services() {
        let specs = service.specs();
        let tasks = store.tasks_of_service(service.id.as_str()).map(|task| (&*task.service_labels, &*task.spec));
        for (labels, task) in specs.map(|spec| (&spec.labels, &spec.task)).chain(tasks) {
            if stack_of(service, labels) == stack {
                used.extend(pinned_versions(&task.container.labels));
            }
        }
    }
    used
}
