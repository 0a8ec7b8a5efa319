//! `/skep/stacks/NAME/releases`, and the comparison of secrets that lets releases share an unchanged one.

use crate::backend::ApiBackend;
use crate::error::{HandlerResult, json_reply, no_content_response, ok_json};
use crate::extractors::{JsonBody, NameParam, QueryParams};
use crate::json::secret::SecretOrConfigBody;
use axum::Router;
use axum::extract::State;
use axum::routing::{get, post};
use http::StatusCode;
use skep_api_types::release::{FAILED, ROLLED_BACK, Release, ReleasedService, SUCCEEDED, SecretComparison, UNFINISHED};
use skep_model::Error;
use skep_releases::{self as releases, StoredRelease};

pub(crate) fn routes() -> Router<ApiBackend> {
    Router::new()
        .route("/skep/stacks/{name}/releases", get(list).post(create))
        .route("/skep/stacks/{name}/releases/finish", post(finish))
        .route("/skep/secrets/{name}/compare", post(compare_secret))
}

async fn list(State(backend): State<ApiBackend>, NameParam(stack): NameParam) -> HandlerResult {
    let decode = |StoredRelease { number, status, created_at, content }| {
        // The parser's message is left out, because it may quote the content.
        let unreadable = |_| Error::internal(format!("release {number} of stack {stack} cannot be read"));
        let release: Release = serde_json::from_slice(&content).map_err(unreadable)?;
        Ok(Release { number, status, created_at: created_at.to_rfc3339(), ..release })
    };
    let stored = releases::list_releases(&backend.swarm.manager_handle()?, &stack)?;
    ok_json(&stored.into_iter().map(decode).collect::<Result<Vec<_>, Error>>()?)
}

/// Stores the next release as unfinished, and responds with its number.
async fn create(
    State(backend): State<ApiBackend>,
    NameParam(stack): NameParam,
    JsonBody(mut release): JsonBody<Release>,
) -> HandlerResult {
    if let Some(grant) = &backend.limits {
        release.author.clone_from(&grant.id);
        super::stack_variables::keep_administrators_templates(
            &backend.swarm.manager_handle()?,
            grant,
            &stack,
            &mut release,
        )?;
    }
    let control = backend.swarm.manager_handle()?;
    let content = serde_json::to_vec(&release).map_err(|error| Error::internal(error.to_string()))?;
    let images = release.services.iter().map(ReleasedService::image).collect();
    control.catch_up_for_read().await;
    let number = releases::create_release(&control, &stack, UNFINISHED, &images, content).await?;
    Ok(json_reply(StatusCode::CREATED, &Release { number, status: UNFINISHED.into(), ..Release::default() }))
}

/// Gives the release `?number=` its final `?status=`.
async fn finish(State(backend): State<ApiBackend>, NameParam(stack): NameParam, query: QueryParams) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let number = query.get("number").parse().map_err(|_| Error::invalid("the number of a release is required"))?;
    let status = query.get("status");
    if ![SUCCEEDED, ROLLED_BACK, FAILED].contains(&status) {
        let known = format!("{SUCCEEDED}, {ROLLED_BACK} or {FAILED}");
        return Err(Error::invalid(format!("status {status:?} of a release is not {known}")).into());
    }
    control.catch_up_for_read().await;
    releases::finish_release(&control, &stack, number, status, SUCCEEDED).await?;
    super::stack_variables::drop_unused_versions(&control, &stack).await;
    no_content_response()
}

async fn compare_secret(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    JsonBody(body): JsonBody<SecretOrConfigBody>,
) -> HandlerResult {
    let is_equal = releases::has_secret_content(&backend.swarm.manager_handle()?, &name, &body.into_secret()?)?;
    ok_json(&SecretComparison { is_equal })
}
