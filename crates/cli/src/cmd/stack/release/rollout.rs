//! Rolls out a release: records it, changes the services in dependency order, and waits for them. If that fails, the
//! services get their previous specs back.

use super::plan::{self, Plan, Step};
use super::revert::{self, Changes};
use super::{Candidate, cleanup, defaults, records, renames, summary};
use crate::cmd::service::failure_report::without_next_step;
use crate::cmd::service::route_ports;
use crate::cmd::stack::resolve_ids_and_digests::resolve_references;
use crate::cmd::stack::route_check::require_routes_served;
use crate::cmd::stack::{dependencies, deploy, remove, run_once, volume_conflicts, wait_for_tasks};
use crate::{Client, CommandError, CommandResult};
use anyhow::anyhow;
use skep_api_types::release::{FAILED, ROLLED_BACK, Release, SUCCEEDED};
use skep_api_types::service::Service;
use skep_compose::StackService;
use std::collections::BTreeSet;
use tokio::signal::unix::{SignalKind, signal};

#[derive(Debug, thiserror::Error)]
#[error(
    "release {number} of stack {stack} stays unfinished, because {author} has begun release {latest} meanwhile; see \
     skep stack history {stack}"
)]
struct Superseded {
    stack: String,
    number: u64,
    latest: u64,
    author: String,
}

pub(super) async fn roll_out(client: &Client, candidate: &Candidate<'_>) -> CommandResult {
    let Candidate { name, stack, flags, .. } = candidate;
    deploy::check_external_networks(client, stack).await?;
    volume_conflicts::check_compose_volume_conflict(client, name, stack).await?;
    if candidate.to_remove.is_empty() {
        volume_conflicts::reject_renamed_service_sharing_volume(client, name, stack).await?;
    }
    let plan = plan::make_and_print_plan(client, candidate).await?;
    let has_changes = !(plan.steps.is_empty() && candidate.new_files.is_empty() && candidate.to_remove.is_empty());
    if !has_changes {
        println!("No service changes");
    }
    if flags.diff {
        return Ok(());
    }
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        outcome = Box::pin(execute_plan(client, candidate, &plan, has_changes)) => return outcome,
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    Err(anyhow!(
        "interrupted: stack {name} may run parts of two releases. Deploy again to finish, or go back with skep stack \
         rollback {name}"
    )
    .into())
}

async fn execute_plan(client: &Client, candidate: &Candidate<'_>, plan: &Plan<'_>, has_changes: bool) -> CommandResult {
    let name = candidate.name;
    let number = match running_release(&candidate.history) {
        Some(running) if !has_changes && is_recorded_as(candidate, running)? => running.number,
        _ => {
            let number = records::create_release(client, candidate).await?;
            println!("Deploying release {number} of stack {name}");
            Box::pin(apply_or_revert(client, candidate, plan, number)).await?;
            number
        }
    };
    // A broken service that the release did not touch is no reason to withdraw the release, but must not be hidden.
    let unsettled = summary::find_unsettled_services(client, name, &plan.services).await?;
    let settled = wait_for_services(client, candidate, &unsettled).await;
    settled
        .map_err(|cause| anyhow!("release {number} of stack {name} is deployed, but not all of it runs: {cause}"))?;
    summary::warn_of_running_jobs(client, candidate).await?;
    summary::warn_of_down_nodes(client, name).await?;
    summary::print_summary(client, name, number, &plan.services).await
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

/// Returns the release that the stack runs, unless a later one failed or was interrupted and may be deployed in part.
pub(super) fn running_release(history: &[Release]) -> Option<&Release> {
    history.iter().rfind(|release| release.status != ROLLED_BACK).filter(|release| release.status == SUCCEEDED)
}

async fn apply_or_revert(client: &Client, candidate: &Candidate<'_>, plan: &Plan<'_>, number: u64) -> CommandResult {
    let name = candidate.name;
    let mut changes = Changes::default();
    let applied = apply(client, candidate, plan, number, &mut changes).await;
    // What runs now is the later release's, so this one has not succeeded, and must not be undone either.
    let applied = match check_is_latest(client, name, number).await {
        Err(CommandError::Other(error)) if error.is::<Superseded>() => return Err(error.into()),
        // Recording the release's end reports a manager that cannot be reached.
        Ok(()) | Err(_) => applied,
    };
    let Err(cause) = applied else {
        let finished = records::finish_release(client, name, number, SUCCEEDED).await;
        finished.map_err(|error| {
            anyhow!("release {number} of stack {name} runs, but is recorded as unfinished: {error}")
        })?;
        cleanup::remove_what_only_expired_releases_used(client, name, &candidate.history).await;
        // Only now, so that a failed release does not have to bring them back.
        return remove_services(client, candidate, &candidate.to_remove, &mut changes).await;
    };
    let (status, state) = if !has_state_to_return_to(candidate) {
        eprintln!("{cause}");
        (FAILED, format!("There is no working release to return to. Its services stay for skep stack logs {name}"))
    } else {
        eprintln!("{}", without_next_step(&cause));
        let previous = running_release(&candidate.history).map(|release| format!("release {}", release.number));
        let previous = previous.unwrap_or_else(|| "what it ran before".to_owned());
        let reverted = match revert::revert_services(client, candidate, &changes).await {
            Ok(restored) => wait_for_services(client, candidate, &restored).await,
            Err(error) => Err(error),
        };
        match reverted {
            Ok(()) => (ROLLED_BACK, format!("The stack runs {previous}")),
            Err(error) => (
                FAILED,
                format!(
                    "Going back to {previous} failed too: {error}\nThe stack may run parts of both: see skep stack ps \
                     {name}, then deploy again or use skep stack rollback {name}"
                ),
            ),
        }
    };
    match records::finish_release(client, name, number, status).await {
        Ok(()) => cleanup::remove_what_only_expired_releases_used(client, name, &candidate.history).await,
        Err(error) => eprintln!("WARNING: release {number} stays recorded as unfinished: {error}"),
    }
    Err(anyhow!("release {number} of stack {name} failed. {state}{}", changes.describe_migrations(candidate)).into())
}

/// Whether the stack had services that are worth restoring. Those of a failed first release are not.
fn has_state_to_return_to(Candidate { deployed, history, .. }: &Candidate<'_>) -> bool {
    let has_succeeded = history.iter().any(|release| release.status == SUCCEEDED);
    !deployed.is_empty() && (has_succeeded || history.last().is_none_or(|release| release.status != FAILED))
}

/// Makes the changes of `plan`, noting each in `changes`, and waits until they have taken effect.
async fn apply(
    client: &Client,
    candidate: &Candidate<'_>,
    plan: &Plan<'_>,
    number: u64,
    changes: &mut Changes,
) -> CommandResult {
    deploy::create_networks(client, candidate.name, &candidate.stack).await?;
    for file in &candidate.new_files {
        let word = file.kind.word();
        let created = client.post(&format!("/{word}s/create"), &file.spec.body).await;
        deploy::with_error_context(created, || format!("failed to create {word} {}", file.spec.name))?;
    }
    for step in &plan.steps {
        dependencies::wait_for_dependencies(
            client,
            step.service,
            &plan.services,
            candidate.flags.quiet,
            candidate.flags.timeout,
        )
        .await?;
        check_is_latest(client, candidate.name, number).await?;
        Box::pin(apply_step(client, candidate, step, changes)).await?;
    }
    // After an unfinished release, a service that needs no change may still be on its way.
    let is_resumed = !candidate.history.is_empty() && running_release(&candidate.history).is_none();
    let services = plan.services.iter().cloned();
    let (awaited, mut bystanders): (Vec<_>, Vec<_>) =
        services.partition(|service| is_resumed || changes.sent.contains(&service.name));
    // The release is at fault if a service that ran before it stops running, for example because its database changed.
    bystanders.retain(|service| candidate.deployed.get(&service.name).is_some_and(|old| summary::runs_steadily(old)));
    let flags = candidate.flags;
    dependencies::wait_for_completions(client, &awaited, &plan.services, flags.quiet, flags.timeout).await?;
    wait_for_tasks::wait_for_stack(client, candidate.name, &awaited, &bystanders, flags.quiet, flags.timeout).await?;
    require_routes_served(client, &plan.services).await
}

/// Fails if another client has begun a later release than `number`.
async fn check_is_latest(client: &Client, stack: &str, number: u64) -> CommandResult {
    match records::fetch_releases(client, stack).await?.last().filter(|latest| latest.number > number) {
        Some(latest) => Err(anyhow!(Superseded {
            stack: stack.to_owned(),
            number,
            latest: latest.number,
            author: latest.author.clone()
        })
        .into()),
        None => Ok(()),
    }
}

/// Creates or updates one service, after removing the dropped services that have its routes, ports or volumes.
async fn apply_step(
    client: &Client,
    candidate: &Candidate<'_>,
    step: &Step<'_>,
    changes: &mut Changes,
) -> CommandResult {
    let Step { service, auth, .. } = step;
    let mut spec = resolve_references(client, service, step.old, &[]).await?;
    if let Some(old) = step.old.filter(|_| step.is_rerun) {
        run_once::force_new_run(&mut spec, old);
    }
    let mut predecessors = &candidate.to_remove - &changes.removed;
    predecessors.retain(|name| {
        candidate.deployed.get(name).is_some_and(|old| renames::is_predecessor(&old.spec, &spec, step.old.is_none()))
    });
    // Noted first, because a request whose response is lost may have taken effect.
    changes.sent.push(service.name.clone());
    let mut started = None;
    if !predecessors.is_empty() && step.old.is_none() && defaults::can_run_beside_old_task(&spec) {
        // If the renamed service does not come up, its predecessor has never stopped serving.
        deploy::deploy_service(client, service, None, renames::without_addresses(&spec), auth.clone()).await?;
        wait_for_services(client, candidate, std::slice::from_ref(service)).await?;
        started = Some(client.get_lossless::<Service>(&format!("/services/{}", service.name)).await?);
    }
    remove_services(client, candidate, &predecessors, changes).await?;
    let old = started.as_ref().or(step.old);
    if let Some(old) = old {
        route_ports::force_update_for_new_port(&old.spec, &mut spec);
    }
    deploy::deploy_service(client, service, old, spec, auth.clone()).await
}

/// Removes those of the services `names` that have not been removed yet.
async fn remove_services(
    client: &Client,
    candidate: &Candidate<'_>,
    names: &BTreeSet<String>,
    changes: &mut Changes,
) -> CommandResult {
    let pending =
        candidate.deployed.iter().filter(|(name, _)| names.contains(*name) && !changes.removed.contains(*name));
    let ids = pending.map(|(name, service)| (name.clone(), service.id.clone())).collect();
    changes.removed.extend(names.iter().cloned());
    if remove::remove_objects_of_kind(client, "service", &ids).await {
        return Err(anyhow!("failed to remove the services that stack {} no longer has", candidate.name).into());
    }
    Ok(())
}

async fn wait_for_services(client: &Client, candidate: &Candidate<'_>, services: &[StackService]) -> CommandResult {
    if services.is_empty() {
        return Ok(());
    }
    let flags = candidate.flags;
    wait_for_tasks::wait_for_stack(client, candidate.name, services, &[], flags.quiet, flags.timeout).await
}
