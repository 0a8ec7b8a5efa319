//! Decides when a drill is due, and keeps the outcomes of drills and rehearsals with their source.

use super::{is_skipped, services_of, update_source};
use crate::bind_mounts::stack_of;
use crate::labels::forks::parse_drill_schedule;
use crate::labels::lookup::non_empty_label;
use crate::store::Store;
use crate::store_command::Write;
use skep_model::Timestamp;
use skep_model::fork::{DrillGaps, ForkOutcome, ForkPhase, ForkPurpose};
use skep_model::service::{Service, ServiceMode};
use skep_settings::{BACKUP, DRILL_COMMAND};
use skep_units::text::truncate_with_ellipsis;

const FAILURE_LENGTH_MAX: usize = 8000;
/// A failed drill is repeated with new backups, but only after this many times its duration, to spare the nodes.
const RETRY_DELAY_FACTOR: u32 = 50;

/// Returns the stack whose drill has been due for longest. Drills run one at a time, because each needs disk space.
pub fn find_due_drill(store: &Store, now: Timestamp) -> Option<&str> {
    if store.forks().any(|(_, fork)| fork.purpose == ForkPurpose::Drill && fork.phase != ForkPhase::Removing) {
        return None;
    }
    let services = store.services().filter(|service| !service.pending_delete);
    let due = services.filter_map(|service| Some((next_drill(store, service)?, stack_of(&service.spec))));
    let startable = due.filter(|(at, stack)| *at <= now && super::require_settled(store, stack).is_ok());
    startable.min().map(|(_, stack)| stack)
}

fn next_drill(store: &Store, service: &Service) -> Option<Timestamp> {
    let schedule = parse_drill_schedule(&service.spec.labels).ok()??;
    let stack = stack_of(&service.spec);
    let Some(last) = last_drill(store, service) else {
        // The first drill follows the first backups. Their own alerts report if those never come.
        let is_ready = !stack.is_empty() && has_backups_after(store, stack, Timestamp::default());
        return is_ready.then_some(service.meta.created_at);
    };
    let may_be_repaired = !last.failure.is_empty()
        && services_with_backups(store, stack).next().is_some()
        && has_backups_after(store, stack, last.at);
    let retry = may_be_repaired.then(|| last.at.saturating_add(last.duration.saturating_mul(RETRY_DELAY_FACTOR)));
    schedule.next_run_after(last.at).into_iter().chain(retry).min()
}

/// Whether each service of the stack that is backed up has a backup from after `time`.
fn has_backups_after(store: &Store, stack: &str, time: Timestamp) -> bool {
    services_with_backups(store, stack).all(|service| {
        store.volumes().any(|record| record.users.contains_key(&service.spec.name) && record.backed_up_at > time)
    })
}

fn services_with_backups<'a>(store: &'a Store, stack: &'a str) -> impl Iterator<Item = &'a Service> {
    services_of(store, stack).filter(|service| non_empty_label(&service.spec.labels, BACKUP).is_some())
}

/// Finds what a drill of `stack` that begins now would not prove.
pub(super) fn find_drill_gaps(store: &Store, stack: &str) -> DrillGaps {
    let mut gaps = DrillGaps::default();
    for Service { spec, .. } in services_with_backups(store, stack) {
        let check = spec.task.container.healthcheck.as_ref();
        let has_health_check = check.and_then(|check| check.test.first()).is_some_and(|kind| kind != "NONE");
        let is_started = !spec.mode.is_job() && !is_skipped(spec);
        if !(is_started && has_health_check) && non_empty_label(&spec.labels, DRILL_COMMAND).is_none() {
            gaps.unread.insert(spec.name.clone());
        }
        if matches!(spec.mode, ServiceMode::Replicated { replicas: 2.. } | ServiceMode::Global) {
            gaps.partly_restored.insert(spec.name.clone());
        }
    }
    gaps
}

/// Returns the last drill of the service's stack, unless that is older than the service.
pub(crate) fn last_drill<'a>(store: &'a Store, service: &Service) -> Option<&'a ForkOutcome> {
    store.stack(stack_of(&service.spec))?.last_drill.as_ref().filter(|last| last.at >= service.meta.created_at)
}

/// Returns the write that keeps `outcome` with the stack `source`. A preview has none.
pub fn record_outcome(store: &Store, source: &str, purpose: ForkPurpose, mut outcome: ForkOutcome) -> Option<Write> {
    outcome.failure = truncate_with_ellipsis(&outcome.failure, FAILURE_LENGTH_MAX);
    match purpose {
        ForkPurpose::Preview => None,
        ForkPurpose::Rehearsal => update_source(store, source, |stack| stack.last_rehearsal = Some(outcome)),
        ForkPurpose::Drill => update_source(store, source, |stack| stack.last_drill = Some(outcome)),
    }
}

/// Returns the lines for `service why`.
pub(crate) fn describe_last_drill(store: &Store, service: &Service) -> Vec<String> {
    let Some(drill) = non_empty_label(&service.spec.labels, BACKUP).and_then(|_| last_drill(store, service)) else {
        return Vec::new();
    };
    let day = drill.at.to_chrono().format("%-d %B");
    if drill.failure.is_empty() {
        let name = &service.spec.name;
        let state = if drill.drill_gaps.unread.contains(name) { "running" } else { "healthy" };
        let mut lines = vec![format!("drill: restored and {state} on {day}, in {} s", drill.duration.as_secs())];
        let warnings = drill.drill_gaps.warnings().filter(|(service, _)| *service == name);
        lines.extend(warnings.map(|(_, warning)| format!("drill: {warning}")));
        return lines;
    }
    format!("drill: failed on {day}: {}", drill.failure).lines().map(str::to_owned).collect()
}
