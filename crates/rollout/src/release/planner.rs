//! Decides on the steps of a rollout, and on those that undo it after a failure. Does no I/O.
//!
//! The managers roll back only the service whose tasks failed, which would leave the others on the new release.

use super::{Plan, data_moves, room};
use crate::Result;
use crate::downloads::Wanted;
use crate::driver::Standing;
use crate::specs::merged_files::may_change_files;
use crate::specs::overlap::can_run_beside_old_task;
use crate::specs::renames::is_predecessor;
use crate::wait::dependencies::DependencyWait;
use serde::{Deserialize, Serialize};
use skep_api_types::release::{FAILED, ROLLED_BACK, SUCCEEDED};
use skep_api_types::service::ServiceSpec;
use std::collections::{BTreeSet, VecDeque};

/// How far a rollout has come. It is stored, and the next leader may have another version.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct State {
    phase: Phase,
    /// The remaining steps of the phase.
    steps: VecDeque<Step>,
    /// The services that may have been created or updated, in that order.
    sent: Vec<String>,
    removed: Vec<String>,
    /// Why the release has failed.
    cause: String,
    /// What went wrong on the way back.
    rollback_failures: Vec<String>,
    /// The lines of the error with which the rollout ends.
    errors: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
enum Phase {
    #[default]
    Deploying,
    RollingBack,
    Finishing,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Step {
    /// Brings the new images to a node, so that a missing one fails the release before it has changed anything.
    DownloadImages,
    /// Fails if a running service would be stopped, and then have no node.
    CheckRoom,
    CreateNetworks,
    AwaitDependency(DependencyWait),
    /// Creates a renamed service while its predecessor still has their routes and ports.
    StartWithoutAddresses(String),
    /// Gives such a service its routes and ports.
    AddAddresses(String),
    Deploy(String),
    Remove(String),
    AwaitServices(Vec<String>),
    /// Waits for [`Plan::awaited`] and [`Plan::bystanders`].
    AwaitRelease,
    CheckRoutes,
    Report(String),
    /// Removes a migration, unless it has begun.
    WithdrawJob(String),
    Recreate(String),
    /// Never fails, because the service may need one that is restored later.
    AwaitRestored(String),
    Restore(String),
    /// Replaces the tasks of an unchanged service, which puts its files back into their volumes.
    RestoreFiles(String),
    RevertVariables,
    /// Stores the release's final status, and removes what only expired releases used.
    Record {
        status: String,
        cause: String,
    },
}

impl State {
    pub(super) fn next_step(&self) -> Option<&Step> {
        self.steps.front()
    }

    pub(super) fn standing(&self) -> Standing {
        match self.next_step() {
            None if self.errors.is_empty() => Standing::Ended(Ok(())),
            None => Standing::Ended(Err(self.errors.join("\n"))),
            Some(
                Step::DownloadImages
                | Step::CheckRoom
                | Step::AwaitDependency(_)
                | Step::AwaitServices(_)
                | Step::AwaitRelease
                | Step::CheckRoutes,
            ) if self.phase == Phase::Deploying => Standing::Cancellable,
            Some(_) => Standing::Busy,
        }
    }
}

pub(super) fn first_state(plan: &Plan) -> State {
    let mut steps = VecDeque::from([Step::CreateNetworks]);
    if !room::describe_needs(plan).services.is_empty() {
        steps.push_front(Step::CheckRoom);
    }
    if plan.can_roll_back && plan.wanted_services().iter().any(Wanted::needs_check) {
        steps.push_front(Step::DownloadImages);
    }
    let mut removals: Vec<&String> = plan.removals.iter().collect();
    for change in &plan.changes {
        let name = &change.spec.name;
        let is_new = !plan.before.contains_key(name);
        steps.extend(change.dependencies.iter().cloned().map(Step::AwaitDependency));
        let is_in_the_way = |old: &mut &String| {
            plan.before.get(*old).is_some_and(|old| is_predecessor(&old.spec, &change.spec, is_new))
        };
        let predecessors: Vec<Step> = removals.extract_if(.., is_in_the_way).cloned().map(Step::Remove).collect();
        if !predecessors.is_empty() && is_new && can_run_beside_old_task(&change.spec) {
            // If the renamed service does not come up, its predecessor has never stopped serving.
            steps.extend([Step::StartWithoutAddresses(name.clone()), Step::AwaitServices(vec![name.clone()])]);
            steps.extend(predecessors);
            steps.push_back(Step::AddAddresses(name.clone()));
        } else {
            steps.extend(predecessors);
            steps.push_back(Step::Deploy(name.clone()));
        }
    }
    steps.extend(plan.completions.iter().cloned().map(Step::AwaitDependency));
    steps.extend([Step::AwaitRelease, Step::CheckRoutes]);
    State { steps, ..State::default() }
}

pub(super) fn advance(plan: &Plan, state: &mut State, result: Result) {
    let Some(step) = state.steps.pop_front() else { return };
    match state.phase {
        Phase::Deploying => advance_deploy(plan, state, step, result),
        Phase::RollingBack => {
            state.rollback_failures.extend(result.err().map(|error| error.report));
            if state.steps.is_empty() {
                finish_rollback(plan, state);
            }
        }
        Phase::Finishing => state.errors.extend(result.err().map(|error| error.report)),
    }
}

fn advance_deploy(plan: &Plan, state: &mut State, step: Step, result: Result) {
    // A request whose response is lost may have taken effect.
    if !result.as_ref().is_err_and(|error| error.is_refusal()) {
        match step {
            Step::StartWithoutAddresses(name) | Step::Deploy(name) => state.sent.push(name),
            Step::Remove(name) => state.removed.push(name),
            _ => {}
        }
    }
    match result {
        Ok(()) if state.steps.is_empty() => {
            state.phase = Phase::Finishing;
            state.steps.push_back(Step::Record { status: SUCCEEDED.into(), cause: String::new() });
            // Only now, so that a failed release does not have to bring them back.
            let remaining = plan.removals.iter().filter(|name| !state.removed.contains(name));
            state.steps.extend(remaining.cloned().map(Step::Remove));
        }
        Ok(()) => {}
        // Every further step would be refused too. The leader records the failure itself.
        Err(error) if error.is_unauthenticated() => {
            let Plan { stack, number, .. } = plan;
            state.steps.clear();
            state.errors.push(format!(
                "the identity that submitted release {number} has been removed or has expired\nStack {stack} may run \
                 parts of two releases: deploy again, or use skep stack rollback {stack}"
            ));
        }
        Err(error) if plan.can_roll_back => {
            state.phase = Phase::RollingBack;
            state.steps = rollback_steps(plan, state);
            state.steps.push_front(Step::Report(error.report.clone()));
            state.cause = error.report;
        }
        Err(error) => {
            let has_services =
                !state.sent.is_empty() || !plan.before.is_empty() || plan.awaited.len() > plan.changes.len();
            state.steps = [Step::Report(error.to_string())].into();
            state.cause = error.report;
            let stack = &plan.stack;
            let mut now = "There is no working release to return to".to_owned();
            if has_services {
                now += &format!(". Its services stay for skep stack logs {stack}");
            }
            finish_failure(plan, state, FAILED, &now);
        }
    }
}

/// Removes the added services, brings back the removed ones, which the others may need, and restores the changed ones.
fn rollback_steps(plan: &Plan, state: &State) -> VecDeque<Step> {
    let changed = state.sent.iter().rev().filter(|name| !is_one_shot(plan, name));
    let (updated, added): (Vec<&String>, Vec<&String>) = changed.partition(|name| plan.before.contains_key(*name));
    // Creating or updating a job would run it.
    let is_restorable =
        |name: &&String| plan.before.get(*name).is_some_and(|old| old.job_status.is_none() || old.schedule().is_some());
    // The jobs come first, because every other step may give them room.
    let jobs = state.sent.iter().filter(|name| is_one_shot(plan, name)).cloned().map(Step::WithdrawJob);
    let mut steps: VecDeque<Step> = jobs.chain(added.into_iter().cloned().map(Step::Remove)).collect();
    let mut restored = Vec::new();
    // An updated service that has taken over a route or a port must give it up first.
    let (successors, others): (Vec<&String>, Vec<&String>) =
        updated.into_iter().filter(is_restorable).partition(|name| has_taken_over(plan, state, name));
    steps.extend(successors.iter().map(|name| Step::Restore((*name).clone())));
    for name in state.removed.iter().filter(is_restorable) {
        steps.extend([Step::Recreate(name.clone()), Step::AwaitRestored(name.clone())]);
        restored.push(name.clone());
    }
    restored.extend(successors.iter().chain(&others).map(|name| (*name).clone()));
    steps.extend(restore_in_order(plan, &others, &restored));
    for name in plan.before.keys().filter(is_restorable).filter(|name| has_got_new_files(plan, state, name)) {
        steps.push_back(Step::RestoreFiles(name.clone()));
        restored.push(name.clone());
    }
    if !restored.is_empty() {
        steps.push_back(Step::AwaitServices(restored));
    }
    steps
}

/// Restores `names`, which are in the reverse order of the release. One that needs another of the `restored` services
/// waits for it, because a program that starts while its database restarts often ends, and fails the rollback.
fn restore_in_order(plan: &Plan, names: &[&String], restored: &[String]) -> Vec<Step> {
    let needs = |name: &str| {
        let mut needed = needed_services(plan, name);
        // If both reserve something else, the one that would wait may hold the room that the other needs.
        needed.retain(|other| {
            restored.contains(other) && !(changes_reservations(plan, name) && changes_reservations(plan, other))
        });
        needed
    };
    let (independent, dependent): (Vec<&String>, Vec<&String>) = names.iter().partition(|name| needs(name).is_empty());
    let mut steps = Vec::new();
    for name in independent.into_iter().chain(dependent.into_iter().rev()) {
        for wait in needs(name).into_iter().map(Step::AwaitRestored) {
            if !steps.contains(&wait) {
                steps.push(wait);
            }
        }
        steps.push(Step::Restore(name.clone()));
    }
    steps
}

/// Lists the dependencies of `name`. A rollback runs no migration, so its dependencies stand in for it.
fn needed_services(plan: &Plan, name: &str) -> BTreeSet<String> {
    let mut needed = BTreeSet::from([name.to_owned()]);
    // Dependents come later in a plan, so one pass from the end finds all.
    for change in plan.changes.iter().rev().filter(|change| change.is_one_shot || change.spec.name == name) {
        if needed.remove(&change.spec.name) {
            needed.extend(change.dependencies.iter().map(|wait| wait.needed.clone()));
        }
    }
    needed
}

fn changes_reservations(plan: &Plan, name: &str) -> bool {
    let reserved = |spec: &ServiceSpec| {
        spec.task_template.resources.as_ref().and_then(|resources| resources.reservations.clone()).unwrap_or_default()
    };
    plan.change(name).zip(plan.before.get(name)).is_some_and(|(new, old)| reserved(&new.spec) != reserved(&old.spec))
}

/// Whether a service that the release has not reached sees its files, because a migration or another service has
/// merged them into a volume that they share.
fn has_got_new_files(plan: &Plan, state: &State, name: &String) -> bool {
    if state.sent.contains(name) || state.removed.contains(name) || is_one_shot(plan, name) {
        return false;
    }
    let Some(old) = plan.before.get(name) else { return false };
    // A restored service brings the earlier files back itself.
    let sent = state.sent.iter().filter(|sent| is_one_shot(plan, sent) || !plan.before.contains_key(*sent));
    sent.filter_map(|sent| plan.change(sent)).any(|change| may_change_files(&change.spec, &old.spec))
}

fn has_taken_over(plan: &Plan, state: &State, name: &str) -> bool {
    let Some(change) = plan.change(name) else { return false };
    let mut removed = state.removed.iter().filter_map(|name| plan.before.get(name));
    removed.any(|old| is_predecessor(&old.spec, &change.spec, false))
}

fn finish_rollback(plan: &Plan, state: &mut State) {
    let previous = plan.describe_previous();
    if state.rollback_failures.is_empty() {
        if !plan.variable_reverts.is_empty() {
            state.steps.push_back(Step::RevertVariables);
        }
        finish_failure(plan, state, ROLLED_BACK, &format!("The stack runs {previous}"));
        return state.errors.extend(data_moves::describe_aftermath(plan, &state.sent, &state.removed));
    }
    let stack = &plan.stack;
    let now = format!(
        "Going back to {previous} failed too: {}\nThe stack may run parts of both: see skep stack ps {stack}, then \
         deploy again or use skep stack rollback {stack}",
        state.rollback_failures.join("; ")
    );
    finish_failure(plan, state, FAILED, &now);
    state.errors.extend(data_moves::describe_aftermath(plan, &state.sent, &state.removed));
}

/// `now` says what the stack runs.
fn finish_failure(plan: &Plan, state: &mut State, status: &str, now: &str) {
    state.phase = Phase::Finishing;
    state.steps.push_back(Step::Record { status: status.into(), cause: std::mem::take(&mut state.cause) });
    state.errors.push(format!("release {} of stack {} failed. {now}", plan.number, plan.stack));
    let started: Vec<&str> = state.sent.iter().map(String::as_str).filter(|name| is_one_shot(plan, name)).collect();
    if !started.is_empty() {
        state.errors.push(format!("Migrations and other jobs are not undone: {}", started.join(", ")));
    }
}

fn is_one_shot(plan: &Plan, name: &str) -> bool {
    plan.change(name).is_some_and(|change| change.is_one_shot)
}
