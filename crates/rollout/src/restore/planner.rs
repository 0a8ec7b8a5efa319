//! Decides on the steps of a restore. Does no I/O.

use super::targets::RestoreTarget;
use super::{Plan, ServiceState};
use crate::driver::Standing;
use crate::{Error, Result};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// How far a restore has come. It is stored, and the next leader may have another version.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct State {
    steps: VecDeque<Step>,
    errors: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Step {
    /// Stops the service, and labels it in the same update so that it cannot be started.
    StopAndLock,
    AwaitStop,
    RestoreVolume(RestoreTarget),
    Unlock,
    Start,
    /// Waits until the service runs, if it was started, and until its standbys have the restored content.
    AwaitEffect,
    Report(String),
}

impl State {
    pub(super) fn next_step(&self) -> Option<&Step> {
        self.steps.front()
    }

    pub(super) fn standing(&self) -> Standing {
        match self.next_step() {
            Some(_) => Standing::Busy,
            None if self.errors.is_empty() => Standing::Ended(Ok(())),
            None => Standing::Ended(Err(self.errors.join("\n"))),
        }
    }
}

pub(super) fn first_state(plan: &Plan) -> State {
    let Plan { service_name: name, backup, time, .. } = plan;
    let mut steps = VecDeque::from([Step::StopAndLock, Step::AwaitStop]);
    steps.extend(plan.targets.iter().cloned().map(Step::RestoreVolume));
    steps.push_back(Step::Unlock);
    steps.push_back(Step::Report(format!("Restored backup {} of {}, from {time}.", backup.short_id(), backup.replica)));
    steps.push_back(match plan.found {
        ServiceState::Running => Step::Start,
        ServiceState::Stopped => {
            Step::Report(format!("WARNING: {name} is still stopped: start it with skep service start {name}"))
        }
        ServiceState::ScaledToZero => {
            Step::Report(format!("WARNING: {name} has no replicas: start it with skep service scale {name}=1"))
        }
    });
    steps.push_back(Step::AwaitEffect);
    State { steps, errors: Vec::new() }
}

pub(super) fn advance(plan: &Plan, state: &mut State, result: Result) {
    let step = state.steps.pop_front();
    let Err(error) = result else { return };
    state.steps.clear();
    state.errors.push(error.to_string());
    let name = &plan.service_name;
    match step {
        Some(Step::RestoreVolume(target)) if may_be_from_different_times(plan, &target, &error) => {
            state.errors.push(format!(
                "{name} stays stopped, because its volumes may now be from different times. Remove the cause, and \
                 restore backup {} again before you start it",
                plan.backup.short_id()
            ));
        }
        Some(Step::RestoreVolume(_) | Step::AwaitStop) if !plan.was_unfinished => {
            state.steps.push_back(Step::Unlock);
            if plan.found == ServiceState::Running {
                state.steps.extend([Step::Report(format!("Starting {name} again.")), Step::Start]);
            }
        }
        _ => {}
    }
}

fn may_be_from_different_times(plan: &Plan, failed: &RestoreTarget, error: &Error) -> bool {
    // After a lost response the volume may have been replaced, and then would not match the others.
    plan.was_unfinished || plan.targets.first() != Some(failed) || (plan.targets.len() > 1 && !error.is_refusal())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::restore::targets::Placement;

    /// Whether the service is started after the restore of the volume `failing` has ended with `status`.
    fn is_started(volumes: &[&str], failing: &str, status: u16) -> bool {
        let target = |volume: &&str| RestoreTarget {
            volume: (*volume).to_owned(),
            node_id: String::new(),
            hostname: String::new(),
            placement: Placement::InPlace,
        };
        let plan =
            Plan { targets: volumes.iter().map(target).collect(), found: ServiceState::Running, ..Plan::default() };
        let mut state = first_state(&plan);
        while let Some(step) = state.next_step().filter(|step| **step != Step::Start) {
            let fails = *step == Step::RestoreVolume(target(&failing));
            advance(&plan, &mut state, if fails { Err(Error::of_response(status, "")) } else { Ok(()) });
        }
        state.next_step().is_some()
    }

    #[test]
    fn a_service_starts_only_on_volumes_of_one_time() {
        assert!(is_started(&["a", "b"], "none", 0));
        assert!(is_started(&["a"], "a", 500));
        assert!(is_started(&["a", "b"], "a", 400));
        assert!(!is_started(&["a", "b"], "a", 500));
        assert!(!is_started(&["a", "b"], "b", 400));
    }
}
