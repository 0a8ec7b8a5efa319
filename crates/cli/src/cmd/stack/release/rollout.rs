//! Submits a release to the leader, and follows its rollout.

use super::records::running_release;
use super::report::{Report, Status};
use super::{Candidate, older_managers, plan, records, summary, watch};
use crate::cmd::operation::{self, is_unsupported, unless_interrupted};
use crate::cmd::stack::{deploy, volume_conflicts};
use crate::{Client, CommandError, CommandResult};
use anyhow::anyhow;
use serde_json::Value;
use skep_api_types::paths::releases_path;
use skep_api_types::release::{FAILED, ROLLED_BACK, Release, SUCCEEDED};
use skep_rollout::release::Submission;
use skep_rollout::specs::files::FileKind;

/// Deploys `candidate`, and notes in `report` how far that has come.
pub(super) async fn roll_out(client: &Client, candidate: &Candidate<'_>, report: &mut Report) -> CommandResult {
    let Candidate { name, stack, flags, .. } = candidate;
    let client = &client.quiet(flags.quiet);
    deploy::check_external_networks(client, stack).await?;
    volume_conflicts::check_compose_volume_conflict(client, name, stack).await?;
    if candidate.to_remove.is_empty() {
        volume_conflicts::reject_renamed_service_sharing_volume(client, name, stack).await?;
    }
    let plan = plan::make_and_print_plan(client, candidate, report).await?;
    if report.changes.is_empty() {
        println!("No service changes");
    }
    if flags.diff {
        report.status = if report.changes.is_empty() { Status::Unchanged } else { Status::Planned };
        return Ok(());
    }
    let number = match running_release(&candidate.history) {
        Some(running) if report.changes.is_empty() && is_recorded_as(candidate, running)? => {
            report.status = Status::Unchanged;
            report.release = Some(running.number);
            resolve_failed_release(client, candidate).await?;
            running.number
        }
        _ => {
            let submission = Submission {
                release: records::new_release(candidate),
                plan,
                new_secrets: names_of_new(candidate, FileKind::Secret),
                new_configs: names_of_new(candidate, FileKind::Config),
            };
            Box::pin(submit_and_follow(client, candidate, &submission, report)).await?;
            submission.plan.number
        }
    };
    if flags.detach {
        return Ok(());
    }
    let message = format!("interrupted: release {number} of stack {name} is deployed");
    let conclusion =
        async { conclude(client, candidate, number).await.inspect_err(|_| report.status = Status::Degraded) };
    report.urls = unless_interrupted(Box::pin(conclusion), message).await?;
    Ok(())
}

/// Whether `candidate` needs no record besides `running`. A rollback needs one even if it changes no service, so that the
/// next rollback goes further back.
fn is_recorded_as(candidate: &Candidate<'_>, running: &Release) -> CommandResult<bool> {
    match candidate.rollback_to {
        Some(target) => Ok(target == records::original_number(running)),
        None if candidate.has_other_variable_sources(running) => Ok(false),
        None => records::has_services_of(running, &candidate.stack),
    }
}

fn names_of_new(candidate: &Candidate<'_>, kind: FileKind) -> Vec<String> {
    candidate.new_files.iter().filter(|file| file.kind == kind).map(|file| file.spec.name.clone()).collect()
}

/// Deploying the running release again takes back the mistake of a later one, so its alert ends.
async fn resolve_failed_release(client: &Client, candidate: &Candidate<'_>) -> CommandResult {
    let Some(failed) = candidate.history.last().filter(|last| last.status == ROLLED_BACK) else { return Ok(()) };
    let path = format!("{}/resolve?number={}", releases_path(candidate.name), failed.number);
    match client.post(&path, Value::Null).await {
        Err(error) if !is_unsupported(&error) => Err(error),
        _ => Ok(()),
    }
}

async fn submit_and_follow(
    client: &Client,
    candidate: &Candidate<'_>,
    submission: &Submission,
    report: &mut Report,
) -> CommandResult {
    let name = candidate.name;
    let number = submission.plan.number;
    create_new_files(client, candidate, submission).await?;
    let command = format!("skep stack history {name}");
    let submitted = operation::submit(client, &watch::rollout_path(name), submission, &command).await;
    if matches!(submitted, Err(CommandError::Other(_))) {
        report.status = Status::Unfinished;
    }
    let is_with_leader = submitted?.is_some();
    if !is_with_leader {
        older_managers::store_release(client, submission).await?;
    }
    report.status = Status::Unfinished;
    report.release = Some(number);
    println!("Deploying release {number} of stack {name}");
    let outcome = if !is_with_leader {
        older_managers::roll_out(client, &submission.plan).await?
    } else if candidate.flags.detach {
        println!("{}", watch::describe_detachment(name, number));
        return Ok(());
    } else {
        match watch::follow_rollout(client, name, number).await {
            Err(error) if is_unsupported(&error) => {
                return Err(anyhow!(
                    "the manager has gone back to an older skep, which leaves release {number} unfinished: upgrade it, \
                     or deploy again"
                )
                .into());
            }
            followed => followed?,
        }
    };
    match outcome {
        Ok(()) => report.status = Status::Succeeded,
        Err(_) => note_failure(client, name, number, report).await,
    }
    Ok(outcome.map_err(skep_rollout::Error::new)?)
}

/// Creates the new versions of secrets and configs. Nothing uses them before the release does, and together they could
/// exceed the size of a request.
async fn create_new_files(client: &Client, candidate: &Candidate<'_>, submission: &Submission) -> CommandResult {
    if candidate.new_files.is_empty() {
        return Ok(());
    }
    // A refused release should leave nothing behind.
    match client.post(&format!("{}?dryRun=1", watch::rollout_path(candidate.name)), submission).await {
        Err(error) if !is_unsupported(&error) => return Err(error),
        _ => {}
    }
    for file in &candidate.new_files {
        let word = file.kind.word();
        let created = client.post(&format!("/{word}s/create"), &file.spec.body).await;
        deploy::with_error_context(created, || format!("failed to create {word} {}", file.spec.name))?;
    }
    Ok(())
}

async fn note_failure(client: &Client, stack: &str, number: u64, report: &mut Report) {
    // If the manager cannot be reached, the status stays unknown, and the rollout's error says more.
    let history = records::fetch_releases(client, stack).await.unwrap_or_default();
    let Some(release) = history.into_iter().find(|release| release.number == number) else { return };
    report.status = match release.status.as_str() {
        SUCCEEDED => Status::Succeeded,
        ROLLED_BACK => Status::RolledBack,
        FAILED => Status::Failed,
        _ => Status::Unfinished,
    };
    report.cause = release.cause;
}

/// Prints the last lines of a successful deploy, and returns the URLs in them.
async fn conclude(client: &Client, candidate: &Candidate<'_>, number: u64) -> CommandResult<Vec<String>> {
    let name = candidate.name;
    let services = plan::services_to_deploy(candidate);
    watch::require_all_running(client, name, number, &services, candidate.flags.timeout.progress_timeout).await?;
    if candidate.rollback_to.is_some() {
        summary::warn_of_running_jobs(client, name, &candidate.history).await?;
    }
    super::kept_files::warn_of_kept_files(client, &services).await;
    summary::warn_of_down_nodes(client, name).await?;
    summary::print_summary(client, name, number, &services).await
}
