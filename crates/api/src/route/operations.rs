//! Submitting, following and cancelling what the leader carries out: rollouts and restores.

use super::stack_releases::{new_release, to_json};
use crate::backend::ApiBackend;
use crate::error::{HandlerResult, json_reply, no_content_response, ok_json};
use crate::extractors::{JsonBody, NameParam, QueryParams, decode_json_body};
use crate::json::service::ServiceSpec;
use axum::extract::State;
use axum::routing::{get, post};
use axum::{Extension, Router};
use http::StatusCode;
use skep_api_types::operation::OperationPage;
use skep_manager::ControlApi;
use skep_manager::control::operations::NewOperation;
use skep_model::operation::{Journal, Subject, Submitter};
use skep_model::{Error, Result};
use skep_rollout::release::Submission;
use skep_rollout::restore;
use std::time::Duration;

/// How long a request waits for more output. A shutdown of the daemon waits for it too.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) fn routes() -> Router<ApiBackend> {
    Router::new()
        .route("/skep/stacks/{name}/rollout", get(follow_rollout).post(submit_rollout))
        .route("/skep/stacks/{name}/check", post(super::stack_check::check_stack))
        .route("/skep/stacks/{name}/room", post(super::stack_check::check_room))
        .route("/skep/stacks/{name}/cancel", post(cancel_rollout))
        .route("/services/{name}/restore", get(follow_restore).post(submit_restore))
        .route("/services/{name}/restore/room", get(check_room_after_restore))
}

/// Fails unless the service could start again after the restore of `?replica=` on the node with the ID `?node=`.
async fn check_room_after_restore(
    State(backend): State<ApiBackend>,
    NameParam(service): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    control.catch_up_for_read().await;
    let node = query.get("node").into();
    control.require_room_after_restore(&service, query.get("replica"), &node)?;
    Box::pin(skep_replication::check_target_of_restore(&control, &service, &node)).await?;
    no_content_response()
}

/// Stores a release for the leader to roll out. With `?dryRun=1`, only checks it.
async fn submit_rollout(
    State(backend): State<ApiBackend>,
    Extension(submitter): Extension<Submitter>,
    NameParam(stack): NameParam,
    query: QueryParams,
    JsonBody(submission): JsonBody<Submission>,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    control.catch_up_for_read().await;
    check_names(&control, &stack, &submission)?;
    let Submission { mut release, mut plan, .. } = submission;
    plan.stack.clone_from(&stack);
    if submitter.actor.is_some() {
        release.author.clone_from(&submitter.name);
    }
    let mut new = new_release(&backend, stack, release)?;
    new.rollout = Some((plan.number, NewOperation { submitter, plan: to_json(&plan)? }));
    accepted(control.create_release(new, query.get_bool("dryRun")).await?)
}

/// Refuses the names that are another stack's.
fn check_names(control: &ControlApi, stack: &str, submission: &Submission) -> Result<()> {
    let Submission { release, plan, new_secrets, new_configs } = submission;
    let mut specs = Vec::new();
    for change in &plan.changes {
        let spec = decode_json_body(change.spec.to_json().to_string().as_bytes()).and_then(ServiceSpec::into_model);
        specs.push(spec.map_err(|error| error.context(format!("service {}", change.spec.name)))?);
    }
    // In an administrator's rollback, an identity's names must not find what it could not.
    if !release.author_stacks.is_empty() {
        specs.iter().try_for_each(|spec| control.require_own_references(&release.author_stacks, spec))?;
    }
    let networks: Vec<String> = plan.networks.iter().map(|(name, _)| name.clone()).collect();
    control.require_no_name_collision(stack, &specs, &networks, new_secrets, new_configs)
}

async fn cancel_rollout(
    State(backend): State<ApiBackend>,
    Extension(caller): Extension<Submitter>,
    NameParam(stack): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let next = control.operation(Subject::Rollout(&stack)).and_then(|rollout| {
        control.journal(Subject::Rollout(&stack), rollout.number).map(|journal| line_count(&journal))
    });
    let number = control.cancel_rollout(&stack, &caller.name, query.get_bool("force")).await?;
    ok_json(&OperationPage { number, next: next.unwrap_or(0), ..OperationPage::default() })
}

async fn submit_restore(
    State(backend): State<ApiBackend>,
    Extension(submitter): Extension<Submitter>,
    NameParam(name): NameParam,
    JsonBody(plan): JsonBody<restore::Plan>,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let service = control.service(&name)?;
    if (service.id.as_str(), &service.spec.name) != (&plan.service_id, &plan.service_name) {
        return Err(Error::invalid(format!("the restore was not planned for service {name}")).into());
    }
    accepted(control.begin_restore(&plan.service_id, NewOperation { submitter, plan: to_json(&plan)? }).await?)
}

pub(super) fn accepted(number: u64) -> HandlerResult {
    Ok(json_reply(StatusCode::ACCEPTED, &OperationPage { number, ..OperationPage::default() }))
}

async fn follow_rollout(
    State(backend): State<ApiBackend>,
    NameParam(stack): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let missing = Error::not_found(format!("stack {stack} has no such rollout, or has been removed"));
    follow(&backend.swarm.manager_handle()?, Subject::Rollout(&stack), &query, None, missing).await
}

async fn follow_restore(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let missing = Error::not_found(format!("service {name} has no such restore"));
    let service = control.service(&name)?;
    let failed = control.failed_restore(&service).map(|(number, _)| number);
    follow(&control, Subject::Restore(service.id.as_str()), &query, failed, missing).await
}

/// Responds with the output after `?from=` lines of the operation `?number=`, or else of the one in progress, or else of
/// the one numbered `fallback`.
pub(super) async fn follow(
    control: &ControlApi,
    subject: Subject<'_>,
    query: &QueryParams,
    fallback: Option<u64>,
    missing: Error,
) -> HandlerResult {
    let from = query.get_integer("from")?.unwrap_or(0).unsigned_abs();
    let given = query.get_integer("number")?.map(i64::unsigned_abs);
    let number = given.or_else(|| Some(control.operation(subject)?.number)).or(fallback).unwrap_or(0);
    let has_news =
        |_: &u64| control.journal(subject, number).is_none_or(|one| one.has_ended || line_count(&one) > from);
    // After the timeout, the page has no lines.
    let _ = tokio::time::timeout(OUTPUT_TIMEOUT, control.watch_store_version().wait_for(has_news)).await;
    let Some(journal) = control.journal(subject, number) else {
        // A manager that has just started may not have applied it yet.
        control.require_swarm_has_leader()?;
        return Err(missing.into());
    };
    let seen = usize::try_from(from.saturating_sub(journal.dropped_lines)).unwrap_or(usize::MAX);
    ok_json(&OperationPage {
        number,
        lines: journal.lines.iter().skip(seen).filter_map(|line| serde_json::from_str(&line.0).ok()).collect(),
        dropped: journal.dropped_lines.saturating_sub(from),
        next: line_count(&journal).max(from),
        has_ended: journal.has_ended,
        error: journal.error.clone(),
    })
}

fn line_count(journal: &Journal) -> u64 {
    journal.dropped_lines + journal.lines.len() as u64
}
