//! Removes a fork. Its record goes last, so that any leader can finish the work.

use crate::messages::{Job, NodeJob};
use futures_util::future::join_all;
use skep_api_types::operation::{LineKind, OutputLine};
use skep_manager::ControlApi;
use skep_model::fork::{Fork, ForkOutcome, ForkPhase, ForkPurpose, fork_in_name};
use skep_model::node::{Node, NodeState};
use skep_model::operation::Subject;
use skep_model::release::ReleaseStatus;
use skep_model::{Error, Result};
use skep_settings::STACK_LABEL;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);

/// Has the leader remove a fork. The outcome of a rehearsal stays with its source.
///
/// # Errors
/// There is no such fork.
pub async fn request_removal(control: &ControlApi, name: &str, keeps_variables: bool) -> Result<()> {
    let rehearsal =
        control.fork(name).filter(|it| it.purpose == ForkPurpose::Rehearsal && it.phase == ForkPhase::Ready);
    if let Some((fork, outcome)) = rehearsal.zip(outcome_of_last_release(control, name)) {
        control.record_fork_outcome(&fork.source, fork.purpose, &outcome).await?;
    }
    control.begin_fork_removal(name, keeps_variables).await
}

fn outcome_of_last_release(control: &ControlApi, name: &str) -> Option<ForkOutcome> {
    let release = control.releases_of(name).pop().filter(|release| release.status != ReleaseStatus::Unfinished)?;
    let journal = control.journal(Subject::Rollout(name), release.number)?;
    let at = journal.meta.updated_at;
    let mut outcome = ForkOutcome { at, duration: at.duration_since(release.created_at), ..ForkOutcome::default() };
    if release.status != ReleaseStatus::Succeeded {
        // The last notice is the report of the failure, with the tasks' last log lines.
        let mut lines = journal.lines.iter().filter_map(|line| serde_json::from_str::<OutputLine>(&line.0).ok());
        let report = lines.rfind(|line| line.kind == LineKind::Notice);
        outcome.failure =
            report.map_or_else(|| journal.error.clone(), |line| skep_rollout::fork::without_log_commands(&line.text));
    }
    Some(outcome)
}

/// Runs until the fork is gone.
#[tracing::instrument(skip(control))]
pub(crate) async fn remove_fork(control: ControlApi, name: String) {
    let mut delay = POLL_INTERVAL;
    let mut logged = None;
    while let Some(fork) = control.fork(&name).filter(|fork| fork.phase == ForkPhase::Removing) {
        if let Err(error) = take_next_step(&control, &name, &fork).await {
            delay = (delay * 2).min(RETRY_DELAY_MAX);
            // The first failures are usual: a node removes the containers of ended tasks a moment later.
            if delay == RETRY_DELAY_MAX && logged.as_ref() != Some(&error.message) {
                tracing::warn!(%error, "cannot remove a fork yet");
                logged = Some(error.message);
            }
        }
        tokio::time::sleep(delay).await;
    }
}

async fn take_next_step(control: &ControlApi, name: &str, fork: &Fork) -> Result<()> {
    if !control.remove_next_fork_objects(name).await? {
        return Ok(());
    }
    let job = removal_job(control, name, fork);
    let nodes = control.nodes();
    let mut removals = Vec::new();
    for node in nodes.iter().filter(|node| node.status.state != NodeState::Down) {
        removals.push(NodeJob::begin(control, &node.id, &job));
    }
    for removal in join_all(removals).await {
        removal?;
    }
    let unasked = nodes.iter().find(|node| node.status.state == NodeState::Down && may_have_volumes(node, name, fork));
    if let Some(node) = unasked {
        return Err(Error::unavailable(format!("node {} is down", node.description.hostname)));
    }
    control.finish_fork_removal(name, &fork.id).await?;
    tracing::info!("the fork is removed");
    Ok(())
}

pub(crate) fn removal_job(control: &ControlApi, name: &str, fork: &Fork) -> Job {
    let services = control.services();
    let stacks = services.iter().filter_map(|service| service.spec.labels.get(STACK_LABEL));
    let other_stacks = stacks.filter(|stack| fork_in_name(stack) == Some(name)).cloned().collect();
    Job::Remove { fork_id: fork.id.clone(), name: name.into(), other_stacks }
}

fn may_have_volumes(node: &Node, name: &str, fork: &Fork) -> bool {
    fork.nodes.contains(&node.id) || node.volumes.iter().any(|volume| fork_in_name(volume) == Some(name))
}

/// Names the nodes for which the fork's removal would wait.
pub(crate) fn down_nodes(control: &ControlApi, name: &str, fork: &Fork) -> Vec<String> {
    let has_task = |node: &Node| {
        control.tasks().iter().any(|task| task.node_id == node.id && fork_in_name(&task.service_name) == Some(name))
    };
    let mut nodes = control.nodes();
    nodes.retain(|node| node.status.state == NodeState::Down && (may_have_volumes(node, name, fork) || has_task(node)));
    nodes.iter().map(|node| node.description.hostname.clone()).collect()
}
