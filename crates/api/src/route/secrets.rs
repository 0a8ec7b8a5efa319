//! `/secrets` and `/configs`, which have the same endpoints.

use crate::backend::Backend;
use crate::error::{Reply, json_reply, no_content, ok};
use crate::json::secret::{Body, FILTERS, Id, SecretOrConfig, matches_filters};
use crate::request::{Json, Name, Query};
use axum::extract::State;
use axum::response::IntoResponse;
use axum::routing::{get, post};
use axum::{Extension, Router};
use http::StatusCode;

/// Whether a request is about secrets or configs.
#[derive(Debug, Clone, Copy)]
enum Kind {
    Secret,
    Config,
}

pub(crate) fn paths() -> Router<Backend> {
    paths_of("/secrets", Kind::Secret).merge(paths_of("/configs", Kind::Config))
}

fn paths_of(prefix: &str, kind: Kind) -> Router<Backend> {
    Router::new()
        .route(prefix, get(list))
        .route(&format!("{prefix}/create"), post(create))
        .route(&format!("{prefix}/{{name}}"), get(inspect).delete(remove))
        .route(&format!("{prefix}/{{name}}/update"), post(update))
        .route_layer(Extension(kind))
}

async fn list(State(backend): State<Backend>, Extension(kind): Extension<Kind>, query: Query) -> Reply {
    let filters = query.filters(&FILTERS)?;
    let control = backend.swarm.control()?;
    let matching: Vec<SecretOrConfig> = match kind {
        Kind::Secret => control
            .secrets()
            .iter()
            .filter(|secret| matches_filters(secret.id.as_str(), &secret.spec.name, &secret.spec.labels, &filters))
            .map(|secret| SecretOrConfig::of_secret(secret))
            .collect(),
        Kind::Config => control
            .configs()
            .iter()
            .filter(|config| matches_filters(config.id.as_str(), &config.spec.name, &config.spec.labels, &filters))
            .map(|config| SecretOrConfig::of_config(config))
            .collect(),
    };
    ok(&matching)
}

async fn create(State(backend): State<Backend>, Extension(kind): Extension<Kind>, Json(body): Json<Body>) -> Reply {
    let control = backend.swarm.control()?;
    let id = match kind {
        Kind::Secret => control.create_secret(body.into_secret()?).await?.to_string(),
        Kind::Config => control.create_config(body.into_config()?).await?.to_string(),
    };
    Ok(json_reply(StatusCode::CREATED, &Id { id }))
}

async fn inspect(State(backend): State<Backend>, Extension(kind): Extension<Kind>, Name(name): Name) -> Reply {
    let control = backend.swarm.control()?;
    match kind {
        Kind::Secret => ok(&SecretOrConfig::of_secret(&*control.secret(&name)?)),
        Kind::Config => ok(&SecretOrConfig::of_config(&*control.config(&name)?)),
    }
}

async fn remove(State(backend): State<Backend>, Extension(kind): Extension<Kind>, Name(name): Name) -> Reply {
    let control = backend.swarm.control()?;
    match kind {
        Kind::Secret => control.remove_secret(&name).await?,
        Kind::Config => control.remove_config(&name).await?,
    }
    no_content()
}

/// Updates the labels of a secret or config, and also its data if the request has any. Changing the data restarts the
/// services that use it.
async fn update(
    State(backend): State<Backend>,
    Extension(kind): Extension<Kind>,
    Name(name): Name,
    query: Query,
    Json(body): Json<Body>,
) -> Reply {
    let control = backend.swarm.control()?;
    let version = query.object_version()?;
    match kind {
        Kind::Secret => control.update_secret(&name, version, body.into_secret()?).await?,
        Kind::Config => control.update_config(&name, version, body.into_config()?).await?,
    }
    Ok(StatusCode::OK.into_response())
}
