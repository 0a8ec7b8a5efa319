//! `/swarm` and `/nodes`.

use crate::backend::{AddressChangeRequest, ApiBackend};
use crate::error::{HandlerResult, ok_json};
use crate::extractors::{JsonBody, NameParam, QueryParams};
use crate::json::node::{FILTERS, Node, NodeSpec, matches_filters};
use crate::json::swarm::{AddressBody, ClusterInfo, InitBody, JoinBody, SwarmSpec, UnlockBody};
use axum::extract::State;
use axum::response::IntoResponse;
use http::StatusCode;
use serde_json::json;
use skep_certificates::validation::check_default_certificate;
use skep_manager::control::CredentialsToRotate;

pub(crate) async fn init(State(backend): State<ApiBackend>, JsonBody(body): JsonBody<InitBody>) -> HandlerResult {
    ok_json(&backend.swarm.init(body.into_model()?).await?)
}

pub(crate) async fn join(State(backend): State<ApiBackend>, JsonBody(body): JsonBody<JoinBody>) -> HandlerResult {
    backend.swarm.join(body.into_model()?).await?;
    Ok(StatusCode::OK.into_response())
}

pub(crate) async fn leave(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    backend.swarm.leave(query.get_bool("force")).await?;
    Ok(StatusCode::OK.into_response())
}

pub(crate) async fn change_addresses(
    State(backend): State<ApiBackend>,
    JsonBody(body): JsonBody<AddressBody>,
) -> HandlerResult {
    let AddressBody { advertise_addr, data_path_addr, manager_addr } = body;
    let request = AddressChangeRequest { advertise_addr, data_path_addr, manager_addr };
    ok_json(&serde_json::json!({ "Warnings": backend.swarm.change_addresses(request).await? }))
}

pub(crate) async fn inspect(State(backend): State<ApiBackend>) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    ok_json(&ClusterInfo::from_model(&*control.redacted_cluster()?, &control.expected_node_tls_info()?, true))
}

pub(crate) async fn update(
    State(backend): State<ApiBackend>,
    query: QueryParams,
    JsonBody(body): JsonBody<SwarmSpec>,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let version = query.swarm_object_version()?;
    let spec = body.merge_into_cluster_spec(&control.redacted_cluster()?.spec)?;
    Box::pin(check_default_certificate(&control, &spec.labels)).await?;
    let rotate = CredentialsToRotate {
        worker_token: query.get_bool("rotateWorkerToken"),
        manager_token: query.get_bool("rotateManagerToken"),
        unlock_key: query.get_bool("rotateManagerUnlockKey"),
    };
    control.update_cluster(version, spec, rotate).await?;
    Ok(StatusCode::OK.into_response())
}

pub(crate) async fn unlock(State(backend): State<ApiBackend>, JsonBody(body): JsonBody<UnlockBody>) -> HandlerResult {
    backend.swarm.unlock(body.unlock_key.0).await?;
    Ok(StatusCode::OK.into_response())
}

pub(crate) async fn get_unlock_key(State(backend): State<ApiBackend>) -> HandlerResult {
    let key = backend.swarm.manager_handle()?.unlock_key()?;
    ok_json(&json!({ "UnlockKey": key.unwrap_or_default() }))
}

pub(crate) async fn list_nodes(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let filters = query.parse_filters(&FILTERS)?;
    let mut chosen = Vec::new();
    for node in backend.swarm.manager_handle()?.nodes() {
        if matches_filters(&node, &filters)? {
            chosen.push(Node::from_model(&node));
        }
    }
    ok_json(&chosen)
}

pub(crate) async fn inspect_node(State(backend): State<ApiBackend>, NameParam(name): NameParam) -> HandlerResult {
    ok_json(&Node::from_model(&*backend.swarm.manager_handle()?.node(&name)?))
}

pub(crate) async fn update_node(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
    JsonBody(body): JsonBody<NodeSpec>,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    control.update_node(&name, query.swarm_object_version()?, body.into_model()?).await?;
    Ok(StatusCode::OK.into_response())
}

pub(crate) async fn remove_node(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    backend.swarm.manager_handle()?.remove_node(&name, query.get_bool("force")).await?;
    Ok(StatusCode::OK.into_response())
}
