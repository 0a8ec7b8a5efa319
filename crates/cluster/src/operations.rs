//! Stores the operations that the leader carries out, and their journals.

use crate::store::Store;
use crate::store_command::{Object, Write};
use crate::version_compatibility::begin_to_use_feature;
use skep_model::feature_level::FeatureLevel;
use skep_model::operation::{Journal, Operation, Subject, Submitter, journal_id};
use skep_model::release::ConfidentialJson;
use skep_model::service::{Service, ServiceSpec};
use skep_model::task::{ONE_OFF_LABEL, TaskState};
use skep_model::{Error, Result, Timestamp};
use std::sync::Arc;
use std::time::Duration;

/// Each step rewrites the journal.
const OUTPUT_BYTES_MAX: usize = 48 * 1024;
/// How often a running operation writes its journal at least.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(600);
/// After this long without a leader that runs it, as after a downgrade, people have dealt with an operation themselves.
const PAUSE_MAX: Duration = Duration::from_secs(12 * 3600);
const JOURNAL_AGE_MAX: Duration = Duration::from_secs(24 * 3600);
const JOURNAL_REMOVALS_MAX: usize = 50;

/// What a client submits.
#[derive(Clone, Default)]
pub struct NewOperation {
    pub submitter: Submitter,
    pub plan: ConfidentialJson,
}

/// # Errors
/// With the kind `NotImplemented`, if the client must carry out the operation itself.
pub(crate) fn begin(store: &Store, subject: Subject<'_>, number: u64, new: NewOperation) -> Result<Vec<Write>> {
    let level = FeatureLevel::OPERATIONS;
    if store.managers().any(|manager| manager.feature_level().is_some_and(|own| own < level)) {
        return Err(Error::not_implemented(format!("the leader does this only if all managers have skep {level}")));
    }
    // Version 0.1 refuses kinds that it does not know.
    let first_use = begin_to_use_feature(store, "this", FeatureLevel::INVENTORIES).map_err(Error::not_implemented)?;
    let id = journal_id(&subject.id(), number);
    // An older version removes a stack without its journals.
    let meta = store.journal(&id).map(|left| left.meta.clone()).unwrap_or_default();
    let journal = Journal { id, meta, ..Journal::default() };
    let NewOperation { submitter, plan } = new;
    let operation = Operation { id: subject.id(), number, submitter, plan, ..Operation::default() };
    let objects = [Object::Operation(operation.into()), Object::Journal(journal.into())];
    Ok(objects.into_iter().map(Write::put).chain(first_use).collect())
}

/// Returns the restore's number.
///
/// # Errors
/// The service is being restored or deployed.
pub fn begin_restore(store: &Store, service: &Service, new: NewOperation, now: Timestamp) -> Result<(u64, Vec<Write>)> {
    let subject = Subject::Restore(service.id.as_str());
    let name = &service.spec.name;
    if let Some(running) = store.operation(&subject.id()) {
        return Err(Error::conflict(format!(
            "service {name} is being restored by {}: follow that with skep service wait {name}",
            running.submitter.name
        )));
    }
    require_restorable(store, &service.spec)?;
    begin_next(store, subject, new, now)
}

/// Begins an operation that no release numbers, and removes old journals of such operations. Returns its number.
pub(crate) fn begin_next(
    store: &Store,
    subject: Subject<'_>,
    new: NewOperation,
    now: Timestamp,
) -> Result<(u64, Vec<Write>)> {
    let number = newest_number(store, subject).unwrap_or(0) + 1;
    let mut writes = begin(store, subject, number, new)?;
    let is_expired = |journal: &&Arc<Journal>| {
        matches!(Subject::parse(&journal.id), Some(Subject::Restore(_) | Subject::Fork(_)))
            && journal.has_ended
            && now.duration_since(journal.meta.updated_at) > JOURNAL_AGE_MAX
    };
    let expired = store.journals().filter(is_expired).take(JOURNAL_REMOVALS_MAX);
    writes.extend(expired.map(|journal| Write::remove(&Object::Journal(journal.clone()))));
    Ok((number, writes))
}

/// A restore during a rollout could leave new code on an old schema.
pub(crate) fn require_restorable(store: &Store, spec: &ServiceSpec) -> Result<()> {
    // The update would begin in the middle of the restore.
    if store.service_by_name(&spec.name).is_some_and(|service| service.waiting_update().is_some()) {
        return Err(Error::conflict(format!(
            "service {0} is not restored: its update waits for an image. Wait for that, or run skep service rollback {0}",
            spec.name
        )));
    }
    let Some(stack) = spec.labels.get(skep_settings::STACK_LABEL) else { return Ok(()) };
    let is_quiet = require_no_rollout(store, stack).and_then(|()| require_no_migration(store, stack));
    is_quiet.map_err(|error| error.context(format!("service {} is not restored", spec.name)))
}

/// A cancelled release leaves its migration running, whose second half would land on the restored data.
fn require_no_migration(store: &Store, stack: &str) -> Result<()> {
    for job in store.services().filter(|service| service.spec.mode.is_job() && service.schedule.is_none()) {
        let ServiceSpec { name, labels, task, .. } = &job.spec;
        let is_migration = labels.get(skep_settings::STACK_LABEL).is_some_and(|own| own == stack)
            && !task.container.labels.contains_key(ONE_OFF_LABEL);
        let mut tasks = store.tasks_of_service(job.id.as_str());
        if is_migration && tasks.any(|task| task.is_active() && task.status.state == TaskState::Running) {
            return Err(Error::conflict(format!(
                "job {name} of its stack still runs: wait for it, or stop it with skep service rm {name}"
            )));
        }
    }
    Ok(())
}

pub(crate) fn require_no_rollout(store: &Store, stack: &str) -> Result<()> {
    let Some(running) = store.operation(&Subject::Rollout(stack).id()) else { return Ok(()) };
    Err(Error::conflict(format!(
        "{} is deploying release {} of stack {stack}: try again when that has ended (skep stack watch {stack}), or end \
         it with skep stack cancel {stack}",
        running.submitter.name, running.number
    )))
}

/// Returns the number and the error of the service's last restore, if that has failed within the last day, and the
/// service has not been updated since.
pub fn failed_restore(store: &Store, service: &Service, now: Timestamp) -> Option<(u64, String)> {
    let subject = Subject::Restore(service.id.as_str());
    let number = newest_number(store, subject)?;
    let journal = store.journal(&journal_id(&subject.id(), number))?;
    let is_news =
        journal.meta.version > service.spec_version && now.duration_since(journal.meta.updated_at) <= JOURNAL_AGE_MAX;
    (is_news && !journal.error.is_empty()).then(|| (number, journal.error.clone()))
}

fn newest_number(store: &Store, subject: Subject<'_>) -> Option<u64> {
    let prefix = format!("{}/", subject.id());
    store.journals().filter_map(|journal| journal.id.strip_prefix(&prefix)?.parse().ok()).max()
}

/// Finds the stored form of `operation`, unless it has ended.
fn find_running<'a>(store: &'a Store, operation: &Operation) -> Option<&'a Arc<Operation>> {
    // The numbers of a stack begin again after its removal.
    let is_same = |stored: &&Arc<Operation>| {
        stored.number == operation.number && stored.meta.created_at == operation.meta.created_at
    };
    store.operation(&operation.id).filter(is_same)
}

fn journal_of(store: &Store, operation: &Operation) -> Result<Journal> {
    let journal =
        find_running(store, operation).and_then(|_| store.journal(&journal_id(&operation.id, operation.number)));
    journal.map(|journal| Journal::clone(journal)).ok_or_else(|| Error::conflict("the operation has ended"))
}

/// Appends `lines` to the journal, and replaces its state if there is a new one.
///
/// # Errors
/// The operation has ended.
pub fn record_progress(
    store: &Store,
    operation: &Operation,
    state: Option<&ConfidentialJson>,
    lines: &[ConfidentialJson],
) -> Result<Vec<Write>> {
    let mut journal = journal_of(store, operation)?;
    if let Some(state) = state {
        journal.state = state.clone();
    }
    journal.lines.extend_from_slice(lines);
    let mut size: usize = journal.lines.iter().map(|line| line.0.len()).sum();
    while size > OUTPUT_BYTES_MAX && journal.lines.len() > lines.len().max(1) {
        size -= journal.lines.remove(0).0.len();
        journal.dropped_lines += 1;
    }
    Ok(vec![Write::put(Object::Journal(journal.into()))])
}

/// Removes `operation`, with the credentials in its plan. `error` is empty if it has succeeded.
pub(crate) fn end(store: &Store, operation: &Operation, error: &str) -> Result<Vec<Write>> {
    let state = ConfidentialJson::default();
    let journal = Journal { has_ended: true, error: error.to_owned(), state, ..journal_of(store, operation)? };
    let removal = find_running(store, operation).map(|stored| Write::remove(&Object::Operation(stored.clone())));
    Ok(removal.into_iter().chain([Write::put(Object::Journal(journal.into()))]).collect())
}

/// Explains why a new leader must not continue `operation`, because the world has moved on without it.
pub(crate) fn reason_to_abandon(store: &Store, operation: &Operation, now: Timestamp) -> Option<&'static str> {
    let restore = store.cluster().and_then(|cluster| cluster.disk_restore.as_ref());
    if restore.is_some_and(|restore| restore.at > operation.meta.created_at) {
        return Some("the swarm was restored from a time at which it ran");
    }
    let journal = store.journal(&journal_id(&operation.id, operation.number))?;
    (now.duration_since(journal.meta.updated_at) > PAUSE_MAX).then_some("no leader has continued it for twelve hours")
}
