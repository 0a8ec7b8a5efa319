//! `/secrets` and `/configs`, which have the same endpoints.

use crate::access_authority::AUTHORITY_SECRET;
use crate::backend::ApiBackend;
use crate::error::{HandlerResult, json_reply, no_content_response, ok_json};
use crate::extractors::{JsonBody, NameParam, QueryParams};
use crate::json::secret::{FILTERS, Id, SecretOrConfig, SecretOrConfigBody, matches_filters};
use axum::extract::State;
use axum::response::IntoResponse;
use axum::routing::{get, post};
use axum::{Extension, Router};
use http::StatusCode;
use skep_certificates::validation;
use skep_manager::control::is_record_secret;

/// Whether a request is about secrets or configs.
#[derive(Debug, Clone, Copy)]
enum SecretOrConfigKind {
    Secret,
    Config,
}

pub(crate) fn routes() -> Router<ApiBackend> {
    secret_or_config_routes("/secrets", SecretOrConfigKind::Secret)
        .merge(secret_or_config_routes("/configs", SecretOrConfigKind::Config))
}

fn secret_or_config_routes(prefix: &str, kind: SecretOrConfigKind) -> Router<ApiBackend> {
    Router::new()
        .route(prefix, get(list))
        .route(&format!("{prefix}/create"), post(create))
        .route(&format!("{prefix}/{{name}}"), get(inspect).delete(remove))
        .route(&format!("{prefix}/{{name}}/update"), post(update))
        .route_layer(Extension(kind))
}

async fn list(
    State(backend): State<ApiBackend>,
    Extension(kind): Extension<SecretOrConfigKind>,
    query: QueryParams,
) -> HandlerResult {
    let filters = query.parse_filters(&FILTERS)?;
    let control = backend.swarm.manager_handle()?;
    let matching: Vec<SecretOrConfig> = match kind {
        SecretOrConfigKind::Secret => control
            .secrets()
            .iter()
            .chain(&control.releases_shown_as_secrets())
            // Releases would crowd the list. `stack rm` finds them, because it filters by the stack's label.
            .filter(|secret| filters.contains_key("label") || !skep_manager::control::is_release(&secret.spec))
            .filter(|secret| !is_record_secret(&secret.spec.name))
            .filter(|secret| secret.spec.name != AUTHORITY_SECRET)
            .filter(|secret| matches_filters(secret.id.as_str(), &secret.spec.name, &secret.spec.labels, &filters))
            .map(|secret| SecretOrConfig::from_secret(secret))
            .collect(),
        SecretOrConfigKind::Config => control
            .configs()
            .iter()
            .filter(|config| matches_filters(config.id.as_str(), &config.spec.name, &config.spec.labels, &filters))
            .map(|config| SecretOrConfig::from_config(config))
            .collect(),
    };
    ok_json(&matching)
}

async fn create(
    State(backend): State<ApiBackend>,
    Extension(kind): Extension<SecretOrConfigKind>,
    JsonBody(body): JsonBody<SecretOrConfigBody>,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let id = match kind {
        SecretOrConfigKind::Secret => control.create_secret(body.into_secret()?).await?.to_string(),
        SecretOrConfigKind::Config => control.create_config(body.into_config()?).await?.to_string(),
    };
    Ok(json_reply(StatusCode::CREATED, &Id { id }))
}

async fn inspect(
    State(backend): State<ApiBackend>,
    Extension(kind): Extension<SecretOrConfigKind>,
    NameParam(name): NameParam,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    match kind {
        SecretOrConfigKind::Secret => {
            let release = || control.releases_shown_as_secrets().into_iter().find(|release| release.spec.name == name);
            let secret = control.secret(&name).or_else(|error| release().ok_or(error))?;
            ok_json(&SecretOrConfig::from_secret(&secret))
        }
        SecretOrConfigKind::Config => ok_json(&SecretOrConfig::from_config(&*control.config(&name)?)),
    }
}

async fn remove(
    State(backend): State<ApiBackend>,
    Extension(kind): Extension<SecretOrConfigKind>,
    NameParam(name): NameParam,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    match kind {
        SecretOrConfigKind::Secret if control.remove_release_shown_as_secret(&name).await? => {}
        SecretOrConfigKind::Secret => control.remove_secret(&name).await?,
        SecretOrConfigKind::Config => control.remove_config(&name).await?,
    }
    no_content_response()
}

/// Updates the labels of a secret or config, and also its data if the request has any. Changing the data restarts the
/// services that use it.
async fn update(
    State(backend): State<ApiBackend>,
    Extension(kind): Extension<SecretOrConfigKind>,
    NameParam(name): NameParam,
    query: QueryParams,
    JsonBody(body): JsonBody<SecretOrConfigBody>,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let version = query.swarm_object_version()?;
    match kind {
        SecretOrConfigKind::Secret => {
            let spec = body.into_secret()?;
            Box::pin(validation::check_secret_update(&control, &name, &spec)).await?;
            control.update_secret(&name, version, spec).await?;
        }
        SecretOrConfigKind::Config => control.update_config(&name, version, body.into_config()?).await?,
    }
    Ok(StatusCode::OK.into_response())
}
