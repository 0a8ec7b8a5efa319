//! The leader's job that removes expired forks and starts drills.

use crate::creation::create_fork;
use crate::removal::{remove_fork, request_removal};
use skep_api_types::fork::{DRILL, ForkRequest};
use skep_manager::ControlApi;
use skep_model::fork::{ForkOutcome, ForkPhase, ForkPurpose};
use skep_model::{ErrorKind, Result};
use skep_releases::LeaderApi;
use skep_rollout::fork::private_fork_name;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Works whenever this node is the leader. Runs until the future is dropped.
pub async fn run_upkeep(api: Arc<dyn LeaderApi>) -> Infallible {
    let mut removals = BTreeMap::<String, AbortOnDropHandle<()>>::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        // The store of a manager whose disk was restored must not decide on removals.
        let Some(control) = api.control_as_leader().filter(ControlApi::has_heard_all_nodes) else {
            removals.clear();
            continue;
        };
        removals.retain(|_, job| !job.is_finished());
        for (name, fork) in control.forks() {
            if fork.phase == ForkPhase::Removing {
                let removal = remove_fork(control.clone(), name.clone());
                removals.entry(name).or_insert_with(|| AbortOnDropHandle::new(tokio::spawn(removal)));
            } else if fork.expires_at <= skep_os::now()
                && let Err(error) =
                    request_removal(&control, &name, control.fork_awaits_deploy_of_variables(&name)).await
            {
                tracing::debug!(fork = name, %error, "cannot begin to remove an expired fork yet");
            }
        }
        if let Some(stack) = control.find_due_drill()
            && let Err(error) = start_drill(&*api, &control, &stack).await
        {
            tracing::debug!(stack, %error, "cannot start a drill yet");
        }
    }
}

/// A drill that is refused has failed.
async fn start_drill(api: &dyn LeaderApi, control: &ControlApi, stack: &str) -> Result<()> {
    let name = private_fork_name(stack, DRILL, rand::random());
    let request = ForkRequest { source: stack.into(), purpose: DRILL.into(), ..ForkRequest::default() };
    match create_fork(api, control, &name, &request, "the schedule", false).await {
        Err(error) if error.kind != ErrorKind::Unavailable => {
            let outcome = ForkOutcome { at: skep_os::now(), failure: error.message, ..ForkOutcome::default() };
            control.record_fork_outcome(stack, ForkPurpose::Drill, &outcome).await
        }
        created => created.map(drop),
    }
}
