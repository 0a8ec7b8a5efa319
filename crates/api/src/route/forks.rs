//! `/skep/forks` and `/skep/stacks/NAME/fork`.

use super::operations::{accepted, follow};
use crate::backend::ApiBackend;
use crate::error::{HandlerResult, no_content_response, ok_json};
use crate::extractors::{JsonBody, NameParam, QueryParams};
use axum::extract::{Request, State};
use axum::response::IntoResponse;
use axum::routing::{get, post};
use axum::{Extension, Router};
use http::{StatusCode, header};
use hyper_util::rt::TokioIo;
use skep_api_types::fork::{DRILL, ForkOutcome, ForkRequest, REHEARSAL};
use skep_fs::dedicated_thread;
use skep_manager::ControlApi;
use skep_model::fork::Fork;
use skep_model::operation::{Subject, Submitter};
use skep_model::{Error, Result};
use skep_rollout::fork::Copies;
use tokio::runtime::Handle;

pub(crate) fn routes() -> Router<ApiBackend> {
    Router::new()
        .route("/skep/forks", get(list))
        .route("/skep/stacks/{name}/fork", get(follow_preparation).post(create).delete(remove))
        .route("/skep/stacks/{name}/fork/copy", post(copy_data))
        .route("/skep/stacks/{name}/fork/update", post(set_times))
        .route("/skep/stacks/{name}/fork/wake", post(wake))
        .route("/skep/stacks/{name}/outcomes", get(list_outcomes))
}

async fn list(State(backend): State<ApiBackend>) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    ok_json(&Vec::from_iter(control.forks().iter().map(|(name, fork)| skep_forks::describe_fork(&control, name, fork))))
}

async fn create(
    State(backend): State<ApiBackend>,
    Extension(caller): Extension<Submitter>,
    NameParam(name): NameParam,
    JsonBody(request): JsonBody<ForkRequest>,
) -> HandlerResult {
    if let Some(grant) = &backend.limits {
        let source = &request.source;
        if !grant.forks.contains(source) {
            let refusal = format!("{} may not fork stack {source} (access create --fork {source})", grant.id);
            return Err(Error::forbidden(refusal).into());
        }
        // A drill is not scrubbed, and its outcome raises or ends an alert of the source.
        if request.purpose == DRILL {
            return Err(Error::forbidden("only an administrator may start a drill").into());
        }
    }
    let is_limited = backend.limits.is_some();
    let swarm = backend.swarm.without_limits().unwrap_or(backend.swarm);
    let root = ApiBackend { swarm, limits: None, ..backend };
    let control = root.swarm.manager_handle()?;
    control.catch_up_for_read().await;
    accepted(Box::pin(skep_forks::create_fork(&root, &control, &name, &request, &caller.name, is_limited)).await?)
}

async fn follow_preparation(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let missing = Error::not_found(format!("fork {name} is not being prepared"));
    follow(&backend.swarm.manager_handle()?, Subject::Fork(&name), &query, None, missing).await
}

/// With `?keepVariables=1`, the fork's own variables stay.
async fn remove(State(backend): State<ApiBackend>, NameParam(name): NameParam, query: QueryParams) -> HandlerResult {
    skep_forks::request_removal(&backend.swarm.manager_handle()?, &name, query.get_bool("keepVariables")).await?;
    no_content_response()
}

async fn copy_data(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    JsonBody(copies): JsonBody<Copies>,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let backups = backend.swarm.backup_plans()?;
    Box::pin(skep_forks::copy_data(&control, &*backups, &name, &copies)).await?;
    no_content_response()
}

async fn set_times(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    JsonBody(request): JsonBody<ForkRequest>,
) -> HandlerResult {
    control_of_fork(&backend, &name)?.update_fork(&name, &|fork| skep_forks::set_times(fork, &request)).await?;
    no_content_response()
}

/// Begins to wake a fork, or keeps it awake.
async fn wake(State(backend): State<ApiBackend>, NameParam(name): NameParam) -> HandlerResult {
    let control = control_of_fork(&backend, &name)?;
    let mark_as_used = |fork: &mut Fork| {
        fork.is_waking |= control.is_fork_asleep(&name);
        fork.used_at = skep_os::now();
    };
    control.update_fork(&name, &mark_as_used).await?;
    no_content_response()
}

fn control_of_fork(backend: &ApiBackend, name: &str) -> Result<ControlApi> {
    let control = backend.swarm.manager_handle()?;
    control.fork(name).map(|_| control).ok_or_else(|| Error::not_found(format!("fork {name} not found")))
}

async fn list_outcomes(State(backend): State<ApiBackend>, NameParam(name): NameParam) -> HandlerResult {
    let stack = backend.swarm.manager_handle()?.unredacted_stack(&name).unwrap_or_default();
    let mut outcomes = Vec::new();
    for (purpose, last) in [(DRILL, &stack.last_drill), (REHEARSAL, &stack.last_rehearsal)] {
        outcomes.extend(last.iter().map(|last| ForkOutcome {
            purpose: purpose.into(),
            at: last.at.to_rfc3339(),
            seconds: last.duration.as_secs(),
            failure: last.failure.clone(),
            has_unread_data: !last.drill_gaps.unread.is_empty(),
            warnings: last.drill_gaps.warnings().map(|(_, warning)| warning).collect(),
        }));
    }
    ok_json(&outcomes)
}

/// Serves the leader one job on this node's volumes.
pub(crate) async fn serve_job(State(backend): State<ApiBackend>, request: Request) -> HandlerResult {
    let upgrade = hyper::upgrade::on(request);
    let job = async move {
        let connection = upgrade.await.map_err(|error| Error::unavailable(error.to_string()))?;
        skep_forks::serve_job(&backend.engine, TokioIo::new(connection)).await
    };
    let job = Box::pin(job);
    tokio::spawn(async move {
        if let Err(error) = dedicated_thread::spawn_and_wait("fork", move || Handle::current().block_on(job)).await {
            tracing::debug!(%error, "the leader has left a job for a fork");
        }
    });
    Ok((StatusCode::SWITCHING_PROTOCOLS, [(header::CONNECTION, "Upgrade"), (header::UPGRADE, "tcp")]).into_response())
}
