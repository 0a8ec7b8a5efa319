//! `/skep/stacks/NAME/releases`, and the comparison of secrets that lets releases share an unchanged one.

use super::stack_variables::{drop_unused_versions, keep_administrators_templates};
use crate::backend::ApiBackend;
use crate::error::{HandlerResult, json_reply, no_content_response, ok_json};
use crate::extractors::{JsonBody, NameParam, OptionalJsonBody, QueryParams};
use crate::json::secret::SecretOrConfigBody;
use axum::Router;
use axum::extract::State;
use axum::routing::{get, post};
use http::StatusCode;
use skep_api_types::release::{
    FAILED, NewestRelease, ROLLED_BACK, Release, ReleaseEnd, SUCCEEDED, SecretComparison, UNFINISHED,
};
use skep_manager::control::NewRelease;
use skep_model::operation::Subject;
use skep_model::release::{ConfidentialJson, ReleaseStatus};
use skep_model::{Error, Result};
use std::collections::BTreeMap;

pub(crate) fn routes() -> Router<ApiBackend> {
    Router::new()
        .route("/skep/releases", get(list_newest))
        .route("/skep/stacks/{name}/releases", get(list).post(create))
        .route("/skep/stacks/{name}/releases/finish", post(finish))
        .route("/skep/stacks/{name}/releases/resolve", post(resolve))
        .route("/skep/secrets/{name}/compare", post(compare_secret))
}

async fn list_newest(State(backend): State<ApiBackend>) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let mut releases = control.release_headers();
    releases.retain(|release| backend.limits.as_ref().is_none_or(|grant| grant.sees(&release.stack)));
    releases.sort_by_key(|release| release.number);
    let mut newest = BTreeMap::<&str, NewestRelease>::new();
    for release in &releases {
        let earlier = newest.get(release.stack.as_str()).map_or(0, |earlier| earlier.current);
        let rollout = control.operation(Subject::Rollout(&release.stack));
        let entry = NewestRelease {
            stack: release.stack.clone(),
            number: release.number,
            status: release.status.as_str().into(),
            is_in_progress: rollout.is_some_and(|rollout| rollout.number == release.number),
            created_at: release.created_at.to_rfc3339(),
            current: if release.status == ReleaseStatus::Succeeded { release.number } else { earlier },
        };
        newest.insert(&release.stack, entry);
    }
    ok_json(&Vec::from_iter(newest.into_values()))
}

async fn list(State(backend): State<ApiBackend>, NameParam(stack): NameParam) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let rollout = || control.operation(Subject::Rollout(&stack)).map(|rollout| rollout.number);
    // A rollout may end or begin in between, and its release must not look abandoned.
    let before = rollout();
    let all = control.releases_of(&stack);
    let in_progress = [before, rollout()];
    let mut releases = Vec::new();
    for stored in all {
        let number = stored.number;
        // The parser's message is left out, because it may quote the content.
        let unreadable = |_| Error::internal(format!("release {number} of stack {stack} cannot be read"));
        releases.push(Release {
            number,
            status: stored.status.as_str().into(),
            is_in_progress: in_progress.contains(&Some(number)),
            cause: stored.cause.clone(),
            created_at: stored.created_at.to_rfc3339(),
            ..serde_json::from_str(&stored.content.0).map_err(unreadable)?
        });
    }
    ok_json(&releases)
}

/// Stores the next release as unfinished, for a client that rolls it out itself. Responds with its number.
async fn create(
    State(backend): State<ApiBackend>,
    NameParam(stack): NameParam,
    JsonBody(release): JsonBody<Release>,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    control.catch_up_for_read().await;
    let number = control.create_release(new_release(&backend, stack, release)?, false).await?;
    Ok(json_reply(StatusCode::CREATED, &Release { number, status: UNFINISHED.into(), ..Release::default() }))
}

pub(super) fn new_release(backend: &ApiBackend, stack: String, mut release: Release) -> Result<NewRelease> {
    if let Some(grant) = &backend.limits {
        release.author.clone_from(&grant.id);
        release.author_stacks.clone_from(&grant.stacks);
        keep_administrators_templates(&backend.swarm.manager_handle()?, grant, &stack, &mut release)?;
    }
    let images = release.services.iter().map(|service| service.image().to_owned()).collect();
    Ok(NewRelease { stack, images, content: to_json(&release)?, rollout: None })
}

pub(super) fn to_json(value: &impl serde::Serialize) -> Result<ConfidentialJson> {
    serde_json::to_string(value).map(ConfidentialJson).map_err(|error| Error::internal(error.to_string()))
}

/// Gives the release `?number=` its final `?status=`.
async fn finish(
    State(backend): State<ApiBackend>,
    NameParam(stack): NameParam,
    query: QueryParams,
    OptionalJsonBody(end): OptionalJsonBody<ReleaseEnd>,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let number = release_number(&query)?;
    let given = query.get("status");
    let Some(status) = ReleaseStatus::parse(given).filter(|status| *status != ReleaseStatus::Unfinished) else {
        let known = format!("{SUCCEEDED}, {ROLLED_BACK} or {FAILED}");
        return Err(Error::invalid(format!("status {given:?} of a release is not {known}")).into());
    };
    control.catch_up_for_read().await;
    control.finish_release(&stack, number, status, &end.cause).await?;
    drop_unused_versions(&control, &stack).await;
    no_content_response()
}

/// Ends the alert about the release `?number=`, which was rolled back.
async fn resolve(State(backend): State<ApiBackend>, NameParam(stack): NameParam, query: QueryParams) -> HandlerResult {
    backend.swarm.manager_handle()?.resolve_release_failure(&stack, release_number(&query)?).await?;
    no_content_response()
}

fn release_number(query: &QueryParams) -> Result<u64> {
    query.get("number").parse().map_err(|_| Error::invalid("the number of a release is required"))
}

async fn compare_secret(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    JsonBody(body): JsonBody<SecretOrConfigBody>,
) -> HandlerResult {
    let is_equal = skep_releases::has_secret_content(&backend.swarm.manager_handle()?, &name, &body.into_secret()?)?;
    ok_json(&SecretComparison { is_equal })
}
