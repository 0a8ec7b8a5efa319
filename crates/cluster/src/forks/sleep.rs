//! Stops an idle fork as a whole, and starts it again in dependency order.

use super::lifecycle::update_fork;
use super::services_of;
use crate::labels::forks::wake_order;
use crate::store::Store;
use crate::store_command::{Object, Write};
use skep_model::Timestamp;
use skep_model::fork::{Fork, ForkPhase};
use skep_model::operation::Subject;
use skep_model::service::{Service, ServiceMode};
use skep_model::task::TaskState;
use std::time::Duration;

const STOPPED: ServiceMode = ServiceMode::Replicated { replicas: 0 };
/// How long a service holds up those after it. Its health check may need one of them.
const START_WAIT_MAX: Duration = Duration::from_secs(60);

/// Returns the next writes for all forks. `has_requests` says whether the proxies have requests for a service.
pub fn plan_sleep(store: &Store, has_requests: &dyn Fn(&Service) -> bool, now: Timestamp) -> Vec<Write> {
    let ready = store.forks().filter(|(_, fork)| fork.phase == ForkPhase::Ready);
    ready
        .flat_map(|(name, fork)| plan_fork(store, name, fork, services_of(store, name).any(has_requests), now))
        .collect()
}

fn plan_fork(store: &Store, name: &str, fork: &Fork, is_requested: bool, now: Timestamp) -> Vec<Write> {
    let idle_for = now.duration_since(fork.used_at);
    let lag_max = fork.idle_timeout / 4;
    // A rollout starts the services itself, after their migrations.
    let is_deploying = store.operation(&Subject::Rollout(name).id()).is_some();
    if !is_deploying && (fork.is_waking || (is_requested && is_asleep(store, name))) {
        return plan_waking(store, name, now);
    }
    if is_deploying || is_requested || runs_job(store, name) {
        return Vec::from_iter(update_fork(store, name, |fork| fork.used_at = now).filter(|_| idle_for >= lag_max));
    }
    if idle_for < fork.idle_timeout + lag_max {
        return Vec::new();
    }
    sleepers(store, name).filter(|(_, it)| it.spec.mode != STOPPED).map(|(_, service)| scale(service, 0)).collect()
}

fn plan_waking(store: &Store, name: &str, now: Timestamp) -> Vec<Write> {
    let turn = sleepers(store, name).filter(|(_, it)| !has_had_its_turn(store, it, now)).map(|(order, _)| order).min();
    let due = sleepers(store, name).filter(|(order, service)| Some(*order) == turn && service.spec.mode == STOPPED);
    let mut writes: Vec<Write> = due.map(|(_, service)| scale(service, 1)).collect();
    writes.extend(update_fork(store, name, |fork| {
        fork.is_waking = turn.is_some();
        if !fork.is_waking {
            fork.used_at = now;
        }
    }));
    writes
}

/// Whether the service runs, has ended or takes too long.
fn has_had_its_turn(store: &Store, service: &Service, now: Timestamp) -> bool {
    let mut tasks = store.tasks_of_service(service.id.as_str()).filter(|task| task.desired_state != TaskState::Remove);
    service.spec.mode != STOPPED
        && tasks
            .any(|it| it.status.state >= TaskState::Running || now.duration_since(it.meta.created_at) > START_WAIT_MAX)
}

fn runs_job(store: &Store, name: &str) -> bool {
    let jobs = services_of(store, name).filter(|service| service.spec.mode.is_job());
    jobs.flat_map(|job| store.tasks_of_service(job.id.as_str())).any(|task| task.status.state == TaskState::Running)
}

fn sleepers<'a>(store: &'a Store, name: &'a str) -> impl Iterator<Item = (u32, &'a Service)> {
    services_of(store, name).filter_map(|service| Some((wake_order(&service.spec)?, service)))
}

fn scale(service: &Service, replicas: u64) -> Write {
    let mut service = service.clone();
    service.spec.mode = ServiceMode::Replicated { replicas };
    Write::put(Object::Service(service.into()))
}

/// Whether a service of the fork has yet to be started.
pub fn is_asleep(store: &Store, name: &str) -> bool {
    sleepers(store, name).any(|(_, service)| service.spec.mode == STOPPED)
}

/// Returns the line for `service why`.
pub(crate) fn describe_sleep(store: &Store, service: &Service) -> Option<String> {
    let (name, _) = store.fork_of(&service.spec.labels)?;
    let sleeps = wake_order(&service.spec).is_some() && service.spec.mode == STOPPED;
    sleeps.then(|| format!("fork {name} is asleep: a request, skep forward or skep exec wakes it"))
}
