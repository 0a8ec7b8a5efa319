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
    Download(RestoreTarget),
    /// Checks that every volume can still be switched, since a download can take hours.
    ConfirmDownloads,
    /// Fails with [`STOPPED_BY_USER`] if someone has stopped the service during the download.
    RequireRunning,
    /// Stops the service, and labels it in the same update so that it cannot be started.
    StopAndLock,
    AwaitStop,
    RestoreVolume(RestoreTarget),
    Unlock,
    Start,
    /// Waits until the service runs, if it was started, and until its standbys have the restored content.
    AwaitEffect,
    /// This also ends the protection of the volumes from a prune.
    DiscardDownloads,
    Report(String),
}

pub(super) const STOPPED_BY_USER: &str = "the service was stopped during the download";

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
    let downloads = plan.targets.iter().cloned().map(Step::Download);
    let stop = [Step::StopAndLock, Step::AwaitStop];
    let mut steps: VecDeque<_> = match plan.found {
        ServiceState::Running => downloads.chain([Step::ConfirmDownloads, Step::RequireRunning]).chain(stop).collect(),
        ServiceState::Stopped | ServiceState::ScaledToZero => stop.into_iter().chain(downloads).collect(),
    };
    steps.extend(plan.targets.iter().cloned().map(Step::RestoreVolume));
    steps.push_back(Step::Unlock);
    steps.push_back(Step::Report(format!("Restored backup {} of {}, from {time}.", backup.short_id(), backup.replica)));
    steps.push_back(match plan.found {
        ServiceState::Running => Step::Start,
        ServiceState::Stopped => still_stopped(name),
        ServiceState::ScaledToZero => {
            Step::Report(format!("WARNING: {name} has no replicas: start it with skep service scale {name}=1"))
        }
    });
    steps.extend([Step::AwaitEffect, Step::DiscardDownloads]);
    State { steps, errors: Vec::new() }
}

fn still_stopped(name: &str) -> Step {
    Step::Report(format!("WARNING: {name} is still stopped: start it with skep service start {name}"))
}

pub(super) fn advance(plan: &Plan, state: &mut State, result: Result) {
    let step = state.steps.pop_front();
    let Err(error) = result else { return };
    let name = &plan.service_name;
    if step == Some(Step::RequireRunning) && error.report == STOPPED_BY_USER {
        state.steps.iter_mut().filter(|step| **step == Step::Start).for_each(|step| *step = still_stopped(name));
        return;
    }
    let skipped = std::mem::take(&mut state.steps);
    state.errors.push(error.to_string());
    match step {
        _ if skipped.contains(&Step::StopAndLock) => {
            state.errors.push(format!("{name} is neither stopped nor restored"))
        }
        Some(Step::RestoreVolume(target)) if may_be_from_different_times(plan, &target, &error) => {
            state.errors.push(format!(
                "{name} stays stopped, because its volumes may now be from different times. Remove the cause, and \
                 restore backup {} again before you start it",
                plan.backup.short_id()
            ));
        }
        Some(Step::RestoreVolume(_) | Step::AwaitStop | Step::Download(_)) if !plan.was_unfinished => {
            state.steps.push_back(Step::Unlock);
            if skipped.contains(&Step::Start) {
                state.steps.extend([Step::Report(format!("Starting {name} again.")), Step::Start]);
            }
        }
        _ => {}
    }
    if skipped.contains(&Step::DiscardDownloads) {
        state.steps.push_back(Step::DiscardDownloads);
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

    fn target(volume: &str) -> RestoreTarget {
        RestoreTarget {
            volume: volume.to_owned(),
            node_id: String::new(),
            hostname: String::new(),
            placement: Placement::InPlace,
        }
    }

    /// Returns the steps that follow the failure of one, in the restore of a running service.
    fn steps_after(volumes: &[&str], failing: &Step, error: Error) -> VecDeque<Step> {
        let targets = volumes.iter().copied().map(target).collect();
        let plan = Plan { targets, found: ServiceState::Running, ..Plan::default() };
        let mut state = first_state(&plan);
        while state.next_step().unwrap() != failing {
            advance(&plan, &mut state, Ok(()));
        }
        advance(&plan, &mut state, Err(error));
        state.steps
    }

    fn is_started(volumes: &[&str], failing: &str, status: u16) -> bool {
        steps_after(volumes, &Step::RestoreVolume(target(failing)), Error::of_response(status, ""))
            .contains(&Step::Start)
    }

    #[test]
    fn a_failed_download_leaves_the_service_alone() {
        assert_eq!(steps_after(&["a", "b"], &Step::Download(target("b")), Error::new("")), [Step::DiscardDownloads]);
    }

    #[test]
    fn a_service_that_its_user_stops_during_the_download_is_restored_and_stays_stopped() {
        let steps = steps_after(&["a"], &Step::RequireRunning, Error::new(STOPPED_BY_USER));
        assert!(steps.contains(&Step::RestoreVolume(target("a"))) && !steps.contains(&Step::Start), "{steps:?}");
    }

    #[test]
    fn a_service_starts_only_on_volumes_of_one_time() {
        assert!(is_started(&["a"], "a", 500));
        assert!(is_started(&["a", "b"], "a", 400));
        assert!(!is_started(&["a", "b"], "a", 500));
        assert!(!is_started(&["a", "b"], "b", 400));
    }
}
