//! Finds the stacks whose newest release has failed.

use super::{Alert, AlertKind, Observation};
use crate::releases::{release_headers, services_of};
use crate::store::Store;
use skep_model::Timestamp;
use skep_model::id::ServiceId;
use skep_model::operation::Subject;
use skep_model::release::{Release, ReleaseStatus};
use skep_model::service::Service;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How long a release may take before it is reported.
const RELEASE_DURATION_MAX: Duration = Duration::from_secs(3600);

/// Returns the services whose failed run or update is part of a release, and needs no alert of its own.
pub(super) fn observe_releases(store: &Store, now: Timestamp, found: &mut Observation) -> BTreeSet<ServiceId> {
    let mut covered = BTreeSet::new();
    for (stack, release) in newest_releases(store) {
        let subject = format!("stack {stack}");
        found.subjects.insert(subject.clone(), stack.clone());
        let is_in_progress = store.operation(&Subject::Rollout(&stack).id()).is_some();
        let outcome = match release.status {
            ReleaseStatus::Succeeded => continue,
            ReleaseStatus::Unfinished if now.duration_since(release.created_at) < RELEASE_DURATION_MAX => {
                found.leave_undecided(AlertKind::DeployFailed, &subject);
                covered.extend(services_of(store, &stack).map(|service| service.id.clone()));
                continue;
            }
            ReleaseStatus::Unfinished if is_in_progress => "has been in progress for more than an hour",
            ReleaseStatus::Unfinished => "was never finished, so the stack may run parts of two",
            ReleaseStatus::RolledBack => "was rolled back",
            ReleaseStatus::Failed => "has failed, and was not rolled back",
        };
        let failed = services_of(store, &stack).filter(|service| has_failed_in(service, &release));
        covered.extend(failed.map(|service| service.id.clone()));
        if release.is_resolved {
            continue;
        }
        let cause = format!("release {} {outcome}", release.number);
        let (cause, verb) = match release.cause.as_str() {
            "" if is_in_progress => (cause, "watch"),
            "" => (format!("{cause}; the output of its deploy has the reason"), "history"),
            detail => (format!("{cause}: {detail}"), "ps"),
        };
        let command = format!("skep stack {verb} {stack}");
        let alert = Alert::new(AlertKind::DeployFailed, subject, "failed to deploy", cause, command);
        found.add(Alert { occurred_at: release.created_at, ..alert });
    }
    covered
}

fn newest_releases(store: &Store) -> BTreeMap<String, Arc<Release>> {
    let mut newest = BTreeMap::<String, Arc<Release>>::new();
    for release in release_headers(store) {
        if newest.get(&release.stack).is_none_or(|known| known.number < release.number) {
            newest.insert(release.stack.clone(), release);
        }
    }
    newest
}

/// Whether the service failed in the release's rollout, and has been neither run nor updated since.
fn has_failed_in(service: &Service, release: &Release) -> bool {
    let run_at = service.job_status.as_ref().map(|job| job.last_execution);
    let updated_at = service.update_status.as_ref().map(|update| update.started_at);
    release.failed_services.contains(&service.spec.name)
        && run_at.or(updated_at).is_none_or(|at| at <= release.meta.updated_at)
}
