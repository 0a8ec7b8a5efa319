//! Stores the releases of stacks, and the beginning and end of their rollouts.

pub mod older_managers;
#[cfg(test)]
mod tests;

use crate::id_source::IdSource;
use crate::operations::{self, NewOperation};
use crate::store::Store;
use crate::store_command::{Object, Write};
use crate::version_compatibility::begin_to_use_feature;
use skep_model::feature_level::FeatureLevel;
use skep_model::operation::{Operation, Subject, journal_id};
use skep_model::release::{ConfidentialJson, RELEASE_PREFIX, Release, ReleaseStatus};
use skep_model::service::Service;
use skep_model::stack::Stack;
use skep_model::task::{Task, TaskState};
use skep_model::{Error, Result, Timestamp};
use skep_settings::STACK_LABEL;
use skep_units::text::truncate_with_ellipsis;
use std::collections::BTreeSet;
use std::sync::Arc;

/// How many releases of a stack are kept.
const RELEASES_KEPT: usize = 10;
const EXPIRIES_PER_COMMAND_MAX: usize = 50;
const CAUSE_LENGTH_MAX: usize = 600;

/// What a client submits.
#[derive(Clone, Default)]
pub struct NewRelease {
    pub stack: String,
    pub images: BTreeSet<String>,
    pub content: ConfidentialJson,
    /// The number for which the release was planned, and its rollout. `None` if the client rolls it out itself.
    pub rollout: Option<(u64, NewOperation)>,
}

/// Lists the releases of `stack`, oldest first.
pub fn releases_of(store: &Store, stack: &str) -> Vec<Arc<Release>> {
    let mut all: Vec<_> = store.releases().filter(|release| release.stack == stack).cloned().collect();
    all.extend(older_managers::releases_of(store, stack));
    all.sort_by_key(|release| release.number);
    all
}

/// Lists the releases of all stacks, in no order. Some lack their content.
pub fn release_headers(store: &Store) -> impl Iterator<Item = Arc<Release>> {
    store.releases().cloned().chain(older_managers::headers(store))
}

/// Stores the next release of a stack as unfinished, and returns its number.
///
/// # Errors
/// The release was planned against one that is no longer the newest, or the leader is working on the stack.
pub fn create_release(
    store: &Store,
    new: NewRelease,
    now: Timestamp,
    ids: &mut dyn IdSource,
) -> Result<(u64, Vec<Write>)> {
    let NewRelease { stack, images, content, rollout } = new;
    validate_stack_name(&stack)?;
    operations::require_no_rollout(store, &stack)?;
    require_no_restore(store, &stack)?;
    crate::forks::require_ready(store, &stack)?;
    let newest = releases_of(store, &stack).last().map_or(0, |last| last.number);
    let number = newest.saturating_add(1);
    let mut writes = Vec::new();
    if let Some((planned, operation)) = rollout {
        if planned != number {
            return Err(Error::conflict(format!(
                "stack {stack} has changed since this release was planned: see skep stack history {stack}, and try again"
            )));
        }
        writes = operations::begin(store, Subject::Rollout(&stack), number, operation)?;
        if store.stack(&stack).is_none() {
            writes.push(Write::put(Object::Stack(Stack { id: stack.clone(), ..Stack::default() }.into())));
        }
    }
    let id = format!("{RELEASE_PREFIX}{stack}.{number}");
    let release = Release { id, stack, number, created_at: now, images, content, ..Release::default() };
    if !older_managers::may_return(store) {
        writes.push(Write::put(Object::Release(release.into())));
    } else if let Some(excess) = older_managers::describe_excess(&release) {
        writes.retain(|write| !matches!(write, Write::Put { object: Object::Cluster(_), .. }));
        writes.extend(begin_to_use_feature(store, &excess, FeatureLevel::OPERATIONS).map_err(Error::invalid)?);
        writes.push(Write::put(Object::Release(release.into())));
    } else {
        writes.extend(older_managers::create(store, &release, ids)?);
    }
    Ok((number, writes))
}

fn validate_stack_name(stack: &str) -> Result<()> {
    if (1..=64).contains(&stack.len()) && stack.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c)) {
        return Ok(());
    }
    Err(Error::invalid(format!("invalid stack name {stack:?}: use at most 64 letters, digits, '-', '_' and '.'")))
}

/// A deploy would try to start the service that the restore has stopped.
fn require_no_restore(store: &Store, stack: &str) -> Result<()> {
    let is_restored = |service: &&Service| store.operation(&Subject::Restore(service.id.as_str()).id()).is_some();
    let Some(service) = services_of(store, stack).find(is_restored) else { return Ok(()) };
    let name = &service.spec.name;
    Err(Error::conflict(format!("service {name} is being restored: try again after skep service wait {name}")))
}

pub(crate) fn services_of<'a>(store: &'a Store, stack: &'a str) -> impl Iterator<Item = &'a Service> {
    let services = store.services().map(|service| &**service);
    services.filter(move |service| service.spec.labels.get(STACK_LABEL).is_some_and(|label| label == stack))
}

/// Gives a release its final status, and removes the releases that are no longer kept.
///
/// # Errors
/// There is no such release.
pub fn finish_release(
    store: &Store,
    stack: &str,
    number: u64,
    status: ReleaseStatus,
    cause: &str,
) -> Result<Vec<Write>> {
    let mut all = releases_of(store, stack);
    let release = all.iter_mut().find(|release| release.number == number);
    let release =
        Arc::make_mut(release.ok_or_else(|| Error::not_found(format!("stack {stack} has no release {number}")))?);
    release.status = status;
    if status != ReleaseStatus::Succeeded {
        record_failure(store, release, cause);
    }
    let mut writes = vec![update(store, release.clone())];
    for expired in expired_releases(&all).filter(|expired| expired.number != number).take(EXPIRIES_PER_COMMAND_MAX) {
        writes.extend(remove_release(store, expired));
    }
    Ok(writes)
}

fn record_failure(store: &Store, release: &mut Release, cause: &str) {
    let mut first: Option<&Task> = None;
    for service in services_of(store, &release.stack) {
        for task in store.tasks_of_service(service.id.as_str()) {
            let has_failed = matches!(task.status.state, TaskState::Failed | TaskState::Rejected);
            if has_failed && task.meta.created_at >= release.created_at {
                release.failed_services.insert(service.spec.name.clone());
                first = first.filter(|first| first.meta.created_at <= task.meta.created_at).or(Some(task));
            }
        }
    }
    // A client of 0.4 gives no cause.
    let guess =
        first.filter(|_| cause.is_empty()).map(|task| format!("{} failed: {}", task.slot_name(), task.status.err));
    release.cause = truncate_with_ellipsis(guess.as_deref().unwrap_or(cause), CAUSE_LENGTH_MAX);
    let rollout = store.operation(&Subject::Rollout(&release.stack).id());
    release.is_resolved =
        release.status == ReleaseStatus::RolledBack && rollout.is_some_and(|rollout| !rollout.cancelled_by.is_empty());
}

/// The last successful releases are kept in addition to the last ones, so that failures cannot displace them.
fn expired_releases(all: &[Arc<Release>]) -> impl Iterator<Item = &Arc<Release>> {
    let newest = all.iter().rev().take(RELEASES_KEPT);
    let successful = all.iter().rev().filter(|release| release.status == ReleaseStatus::Succeeded).take(RELEASES_KEPT);
    let kept: BTreeSet<u64> = newest.chain(successful).map(|release| release.number).collect();
    all.iter().filter(move |release| !kept.contains(&release.number))
}

/// Records that the release `number`, which was rolled back, is no longer wanted.
pub fn resolve_failure(store: &Store, stack: &str, number: u64) -> Vec<Write> {
    let is_open = |release: &Arc<Release>| {
        release.number == number && release.status == ReleaseStatus::RolledBack && !release.is_resolved
    };
    let Some(release) = releases_of(store, stack).into_iter().find(is_open) else { return Vec::new() };
    vec![update(store, Release { is_resolved: true, ..Release::clone(&release) })]
}

fn update(store: &Store, release: Release) -> Write {
    older_managers::update(store, &release).unwrap_or_else(|| Write::put(Object::Release(release.into())))
}

/// Removes a release with its journal, and its stack if nothing else is left of that. Its rollout stops where it is.
pub fn remove_release(store: &Store, release: &Arc<Release>) -> Vec<Write> {
    let id = Subject::Rollout(&release.stack).id();
    let secret = older_managers::secret_of(store, release).cloned().map(Object::Secret);
    let record = secret.unwrap_or_else(|| Object::Release(release.clone()));
    let rollout =
        store.operation(&id).filter(|rollout| rollout.number == release.number).cloned().map(Object::Operation);
    let journal = store.journal(&journal_id(&id, release.number)).cloned().map(Object::Journal);
    let is_last = release_headers(store).all(|other| other.stack != release.stack || other.id == release.id);
    let mut writes = Vec::from_iter([Some(record), rollout, journal].iter().flatten().map(Write::remove));
    match store.stack(&release.stack).filter(|_| is_last) {
        Some(stack) if stack.variables.is_empty() && stack.fork.is_none() => {
            writes.push(Write::remove(&Object::Stack(Arc::clone(stack))));
        }
        // The next stack of this name must not get their history.
        Some(stack) if !stack.former_services.is_empty() => {
            writes.push(Write::put(Object::Stack(Stack { former_services: Vec::new(), ..Stack::clone(stack) }.into())));
        }
        _ => {}
    }
    writes
}

/// Asks the leader to roll back the release that it is deploying. With `force`, the rollout stops where it is instead.
/// Returns the release's number.
///
/// # Errors
/// The leader is deploying none.
pub fn cancel_rollout(store: &Store, stack: &str, who: &str, force: bool) -> Result<(u64, Vec<Write>)> {
    let Some(rollout) = store.operation(&Subject::Rollout(stack).id()) else {
        return Err(Error::conflict(format!(
            "the leader is deploying no release of stack {stack}: see skep stack history {stack}"
        )));
    };
    let writes = if force {
        end_operation(store, rollout, &describe_abandonment(rollout, &format!("{who} has stopped it")))?
    } else {
        let cancelled = Operation { cancelled_by: who.to_owned(), ..Operation::clone(rollout) };
        vec![Write::put(Object::Operation(cancelled.into()))]
    };
    Ok((rollout.number, writes))
}

/// Ends an operation. A rollout that could not record its release's status, as without rights, has failed.
///
/// # Errors
/// It has ended already.
pub fn end_operation(store: &Store, operation: &Operation, error: &str) -> Result<Vec<Write>> {
    let mut writes = operations::end(store, operation, error)?;
    writes.extend(crate::forks::end_preparation(store, operation, error));
    if let Some(Subject::Rollout(stack)) = Subject::parse(&operation.id) {
        let is_open = |one: &Arc<Release>| one.number == operation.number && one.status == ReleaseStatus::Unfinished;
        if releases_of(store, stack).iter().any(is_open) {
            let cause = error.lines().next().unwrap_or_default();
            writes.extend(finish_release(store, stack, operation.number, ReleaseStatus::Failed, cause)?);
        }
    }
    Ok(writes)
}

/// Returns the error with which `operation` ends, if a new leader must not continue it.
pub fn error_of_outdated(store: &Store, operation: &Operation, now: Timestamp) -> Option<String> {
    let is_superseded = matches!(Subject::parse(&operation.id), Some(Subject::Rollout(stack))
        if releases_of(store, stack).last().is_none_or(|newest| newest.number != operation.number));
    let superseded = is_superseded.then_some("an older version of skep has changed the stack");
    let reason = superseded.or_else(|| operations::reason_to_abandon(store, operation, now))?;
    Some(describe_abandonment(operation, reason))
}

fn describe_abandonment(operation: &Operation, reason: &str) -> String {
    match Subject::parse(&operation.id) {
        Some(Subject::Rollout(stack)) => format!(
            "the rollout has not finished, because {reason}\nStack {stack} may run parts of two releases: deploy \
             again, or use skep stack rollback {stack}"
        ),
        Some(Subject::Fork(_)) => format!("the fork was not completed, because {reason}"),
        _ => format!("the restore has not finished, because {reason}: see skep service why"),
    }
}
