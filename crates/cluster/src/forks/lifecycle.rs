//! Stores a fork, and takes it through its phases.

use super::drills::{find_drill_gaps, record_outcome};
use super::variables::{inherit_variables, keep_own_variables};
use super::{require_settled, services_of, update_source};
use crate::labels::lookup::{STACK_LABEL, non_empty_label};
use crate::labels::references::{is_removed, name_and_labels};
use crate::operations::{self, NewOperation};
use crate::store::Store;
use crate::store_command::{Object, Write};
use crate::version_compatibility::begin_to_use_feature;
use skep_model::feature_level::FeatureLevel;
use skep_model::fork::{DrillGaps, Fork, ForkOutcome, ForkPhase, ForkPurpose, NAME_LENGTH_MAX, fork_in_name};
use skep_model::operation::{Operation, Subject, journal_id};
use skep_model::stack::Stack;
use skep_model::{Error, Result, Timestamp};

const FORKS_MAX: usize = 200;

#[derive(Clone)]
pub struct NewFork {
    pub name: String,
    pub fork: Fork,
    /// The operation that prepares it.
    pub preparation: NewOperation,
}

/// Stores a fork with the variables of its source, and returns the number of its preparation.
///
/// # Errors
/// As for [`require_forkable`], or a node is too old.
pub fn begin_fork(store: &Store, new: NewFork, now: Timestamp) -> Result<(u64, Vec<Write>)> {
    let NewFork { name, mut fork, preparation } = new;
    require_forkable(store, &name, &fork.source)?;
    let level = begin_to_use_feature(store, "a fork", FeatureLevel::FORKS).map_err(Error::invalid)?;
    let (number, mut writes) = operations::begin_next(store, Subject::Fork(&name), preparation, now)?;
    writes.retain(|write| !matches!(write, Write::Put { object: Object::Cluster(_), .. }));
    writes.extend(level);
    if fork.purpose == ForkPurpose::Drill {
        fork.drill_gaps = find_drill_gaps(store, &fork.source);
    }
    let mut stack = store.stack(&name).map(|staged| Stack::clone(staged)).unwrap_or_default();
    if let Some(source) = store.stack(&fork.source) {
        fork.inherited_variables = inherit_variables(&mut stack, source);
    }
    writes.push(Write::put(Object::Stack(Stack { id: name, fork: Some(fork), ..stack }.into())));
    Ok((number, writes))
}

/// # Errors
/// The name is malformed or taken, or the source is missing or between two states.
pub fn require_forkable(store: &Store, name: &str, source: &str) -> Result<()> {
    let is_word = |word: &str| !word.is_empty() && word.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9'));
    if name.len() > NAME_LENGTH_MAX || !name.split('-').all(is_word) {
        return Err(Error::invalid(format!(
            "invalid name {name:?} for a fork: use up to {NAME_LENGTH_MAX} small letters, digits and single dashes"
        )));
    }
    if services_of(store, source).next().is_none() {
        return Err(Error::not_found(format!("stack {source} has no service to fork: see skep stack ls")));
    }
    if let Some(fork) = store.fork(source) {
        return Err(Error::invalid(format!("stack {source} is a fork itself: fork its source, {}", fork.source)));
    }
    if store.fork(name).is_some() {
        return Err(Error::conflict(format!("fork {name} exists already: see skep stack ls")));
    }
    if let Some(object) = find_object_of(store, name) {
        // After `swarm restore`, nothing says that a volume was a fork's.
        let or_remove = match object.strip_prefix("volume ") {
            Some(volume) => format!(", or, if its data is not needed, run skep volume rm {volume} on its node"),
            None => String::new(),
        };
        return Err(Error::conflict(format!(
            "stack {name} is no fork, and has the {object}: give the fork another name with -p{or_remove}"
        )));
    }
    if store.forks().count() >= FORKS_MAX {
        return Err(Error::conflict(format!("the swarm has {FORKS_MAX} forks: remove some with skep stack rm")));
    }
    require_settled(store, source)
}

/// Names something that a fork called `stack` would take for its own, and remove.
fn find_object_of(store: &Store, stack: &str) -> Option<String> {
    for object in store.objects() {
        let Some((name, labels)) = name_and_labels(&object) else { continue };
        let has_prefix = fork_in_name(name) == Some(stack) && !is_removed(&object);
        if has_prefix || non_empty_label(labels, STACK_LABEL) == Some(stack) || object.meta().owner == stack {
            return Some(format!("{} {name}", object.key().kind.name()));
        }
    }
    if let Some(release) = store.releases().find(|release| release.stack == stack) {
        return Some(format!("release {}", release.number));
    }
    let reported = store.nodes().flat_map(|node| &node.volumes);
    let mounted = store.services().flat_map(|it| &it.spec.task.container.mounts).map(|mount| &mount.source);
    let mut volumes = reported.chain(mounted).chain(store.volumes().map(|record| &record.name));
    volumes.find(|volume| fork_in_name(volume) == Some(stack)).map(|volume| format!("volume {volume}"))
}

/// Fails if `stack` is a fork that takes no release now.
pub(crate) fn require_ready(store: &Store, stack: &str) -> Result<()> {
    match store.fork(stack).map(|fork| fork.phase) {
        None => refuse_expired_fork(store, stack),
        Some(ForkPhase::Ready) => Ok(()),
        Some(ForkPhase::Preparing) => Err(Error::conflict(format!("fork {stack} is being prepared: try again later"))),
        Some(ForkPhase::Removing) => Err(Error::conflict(format!("fork {stack} is being removed"))),
    }
}

/// The command that has updated a fork would now run its files unsealed, and on production's volumes if they have names.
fn refuse_expired_fork(store: &Store, name: &str) -> Result<()> {
    let has_services = |stack: &str| services_of(store, stack).next().is_some();
    let source = store.stacks().find(|it| it.expired_forks.iter().any(|fork| fork == name) && has_services(&it.id));
    match source.filter(|_| !has_services(name)) {
        Some(source) => Err(Error::conflict(format!(
            "fork {name} has expired: make it again with --from {}, or give an ordinary stack another name",
            source.id
        ))),
        None => Ok(()),
    }
}

/// Returns the write that applies `edit` to the fork `name`, if that exists and is changed by it.
pub fn update_fork(store: &Store, name: &str, edit: impl FnOnce(&mut Fork)) -> Option<Write> {
    let before = store.stack(name)?;
    let mut fork = before.fork.clone()?;
    edit(&mut fork);
    let is_changed = before.fork.as_ref() != Some(&fork);
    is_changed.then(|| Write::put(Object::Stack(Stack { fork: Some(fork), ..Stack::clone(before) }.into())))
}

/// Makes the fork that `operation` has prepared ready, or has it removed. `error` is empty after a success.
pub(crate) fn end_preparation(store: &Store, operation: &Operation, error: &str) -> Vec<Write> {
    let Some(Subject::Fork(name)) = Subject::parse(&operation.id) else { return Vec::new() };
    let Some(fork) = store.fork(name) else { return Vec::new() };
    // The journal has just got the last lines.
    let journal = store.journal(&journal_id(&operation.id, operation.number));
    let at = journal.map_or(operation.meta.created_at, |journal| journal.meta.updated_at);
    let is_over = fork.purpose == ForkPurpose::Drill || !error.is_empty();
    let mut writes = Vec::from_iter(update_fork(store, name, |fork| {
        fork.phase = if is_over { ForkPhase::Removing } else { ForkPhase::Ready };
        fork.keeps_variables = is_over;
        fork.used_at = at;
    }));
    if is_over {
        let duration = at.duration_since(operation.meta.created_at);
        let drill_gaps = if error.is_empty() { fork.drill_gaps.clone() } else { DrillGaps::default() };
        let outcome = ForkOutcome { at, duration, failure: error.into(), drill_gaps, ..ForkOutcome::default() };
        writes.extend(record_outcome(store, &fork.source, fork.purpose, outcome));
    }
    writes
}

/// Has the leader remove a fork. Its preparation stops where it is.
///
/// # Errors
/// There is no such fork.
pub fn begin_removal(store: &Store, name: &str, keeps_variables: bool) -> Result<Vec<Write>> {
    let fork = store.fork(name).ok_or_else(|| Error::not_found(format!("fork {name} not found")))?;
    let mut writes = Vec::from_iter(update_fork(store, name, |fork| {
        fork.phase = ForkPhase::Removing;
        fork.keeps_variables = keeps_variables;
    }));
    if let Some(preparation) = store.operation(&Subject::Fork(name).id()) {
        let failure = format!("fork {name} has expired or was removed before it was ready");
        writes.extend(operations::end(store, preparation, &failure)?);
        let outcome = ForkOutcome { at: preparation.meta.created_at, failure, ..ForkOutcome::default() };
        writes.extend(record_outcome(store, &fork.source, fork.purpose, outcome));
    }
    Ok(writes)
}

/// Removes the last records of the fork with this name and `id`, once its objects and volumes are gone.
pub fn finish_removal(store: &Store, name: &str, id: &str) -> Vec<Write> {
    let Some((stack, fork)) = store.stack(name).zip(store.fork(name).filter(|fork| fork.id == id)) else {
        return Vec::new();
    };
    let records = store.volumes().filter(|it| fork_in_name(&it.name) == Some(name)).cloned().map(Object::Volume);
    let claims = store.claims().filter(|claim| claim.meta.owner == name).cloned().map(Object::Claim);
    let mut writes: Vec<Write> = records.chain(claims).map(|object| Write::remove(&object)).collect();
    let mut left = Stack { fork: None, ..Stack::clone(stack) };
    keep_own_variables(&mut left, fork);
    writes.push(match fork.keeps_variables && !left.variables.is_empty() {
        true => Write::put(Object::Stack(left.into())),
        false => Write::remove(&Object::Stack(stack.clone())),
    });
    // The last change of the record has begun the removal.
    if fork.purpose == ForkPurpose::Preview && stack.meta.updated_at >= fork.expires_at {
        writes.extend(update_source(store, &fork.source, |source| {
            source.expired_forks.retain(|earlier| earlier != name);
            source.expired_forks.push(name.into());
            source.expired_forks.drain(..source.expired_forks.len().saturating_sub(FORKS_MAX));
        }));
    }
    writes
}
