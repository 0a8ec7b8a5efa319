//! Endpoints for the two nodes of a mirror: its rounds, its promotion, and a standby's lease. Only the leader calls them.

use super::volume_backup_and_move::require_no_standalone_user;
use crate::backend::ApiBackend;
use crate::error::{HandlerResult, no_content_response, ok_json};
use crate::extractors::{NameParam, QueryParams};
use async_trait::async_trait;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::IntoResponse;
use axum::routing::{get, post, put};
use axum::{Extension, Router};
use http::{StatusCode, header};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use skep_image::PeerConnection;
use skep_model::lease::{LeaseTerms, WitnessStatus, WitnessTerms};
use skep_model::task::Task;
use skep_model::volume_mirror::{RoundRequest, SnapshotRequest, TaskCheck};
use skep_model::{Error, Result};
use skep_replication::mirror_relay::{Outcome, serve_relay};
use std::sync::Arc;
use tokio::io::DuplexStream;

pub(crate) const PREFIX: &str = "/skep/mirrors/";
const REQUEST_BYTES_MAX: usize = 1 << 20;

/// What a node's part in a mirror needs beyond the engine.
#[async_trait]
pub trait MirrorHost: Send + Sync + 'static {
    /// Connects to the node that receives a round: directly if possible, and otherwise through `relay`.
    async fn connect_to_target(&self, round: &RoundRequest, relay: DuplexStream) -> Result<Box<dyn PeerConnection>>;
    async fn connect_to_source(&self, round: &RoundRequest, relay: DuplexStream) -> Result<Box<dyn PeerConnection>>;
    async fn hold_lease(&self, id: &str, terms: LeaseTerms) -> Result<()>;
    async fn witness_lease(&self, id: &str, terms: WitnessTerms) -> Result<WitnessStatus>;
    /// Removes a lease unless its epoch is later than `epoch`. If it is enforced, its tasks are killed.
    async fn remove_lease(&self, id: &str, epoch: u64) -> Result<()>;
    /// Checks whether a task could start on this node.
    async fn check_task(&self, task: &Task) -> TaskCheck;
    /// Brings the images of a task to this node.
    async fn fetch_images(&self, task: &Task) -> Result<()>;
}

type Host = Extension<Arc<dyn MirrorHost>>;

pub(crate) fn routes(host: Arc<dyn MirrorHost>) -> Router<ApiBackend> {
    Router::new()
        .route("/skep/mirrors/{name}/copy", get(get_status).delete(remove_copy))
        .route("/skep/mirrors/{name}/snapshot", post(make_snapshot))
        .route("/skep/mirrors/{name}/send", post(send_round))
        .route("/skep/mirrors/{name}/receive", post(receive_round))
        .route("/skep/mirrors/{name}/promote", post(promote))
        .route("/skep/mirrors/{name}/lease", put(hold_lease).delete(remove_lease))
        .route("/skep/mirrors/{name}/witness", put(witness_lease))
        .route("/skep/mirrors/{name}/images", post(fetch_images))
        .route("/skep/mirrors/{name}/check", post(check_task))
        .route("/skep/mirrors/{name}/confirm", post(confirm_copy))
        .layer(Extension(host))
}

async fn get_status(State(backend): State<ApiBackend>, NameParam(id): NameParam, query: QueryParams) -> HandlerResult {
    match query.get_bool("content") {
        true => ok_json(&backend.engine.describe_mirror(&id).await?),
        false => ok_json(&backend.engine.mirror_status(&id)?),
    }
}

async fn remove_copy(State(backend): State<ApiBackend>, NameParam(id): NameParam, body: Body) -> HandlerResult {
    let reason: Option<String> = read_request(body).await?;
    backend.engine.remove_mirror(&id, reason.as_deref().unwrap_or("a leader of version 0.4 asks for it")).await?;
    no_content_response()
}

async fn confirm_copy(State(backend): State<ApiBackend>, NameParam(id): NameParam, body: Body) -> HandlerResult {
    ok_json(&backend.engine.confirm_copy(&id, read_request(body).await?).await?)
}

async fn check_task(Extension(host): Host, body: Body) -> HandlerResult {
    ok_json(&host.check_task(&read_request(body).await?).await)
}

async fn make_snapshot(State(backend): State<ApiBackend>, NameParam(id): NameParam, body: Body) -> HandlerResult {
    let request: SnapshotRequest = read_request(body).await?;
    if request.is_for_move {
        request.volumes.keys().try_for_each(|volume| require_no_standalone_user(&backend.engine, volume))?;
    }
    ok_json(&backend.engine.snapshot_for_mirror(&id, request).await?)
}

async fn send_round(
    State(backend): State<ApiBackend>,
    Extension(host): Host,
    NameParam(id): NameParam,
    query: QueryParams,
    request: Request,
) -> HandlerResult {
    let round: RoundRequest = parse_request(query.get("round").as_bytes())?;
    upgrade_to_relay(request, async move |relay| {
        backend.engine.send_mirror_round(&id, &round, host.connect_to_target(&round, relay).await?).await
    })
}

async fn receive_round(
    State(backend): State<ApiBackend>,
    Extension(host): Host,
    NameParam(id): NameParam,
    query: QueryParams,
    request: Request,
) -> HandlerResult {
    let round: RoundRequest = parse_request(query.get("round").as_bytes())?;
    upgrade_to_relay(request, async move |relay| {
        backend.engine.receive_mirror_round(&id, &round, host.connect_to_source(&round, relay).await?).await?;
        Ok(0)
    })
}

fn upgrade_to_relay<F: Future<Output = Outcome> + Send>(
    mut request: Request,
    work: impl FnOnce(DuplexStream) -> F + Send + 'static,
) -> HandlerResult {
    let upgrade = request.extensions_mut().remove::<OnUpgrade>();
    let upgrade = upgrade.ok_or_else(|| Error::invalid("this endpoint requires an upgrade of the connection"))?;
    tokio::spawn(async move {
        let served = async { serve_relay(TokioIo::new(upgrade.await.map_err(std::io::Error::other)?), work).await };
        if let Err(error) = Box::pin(served).await {
            tracing::debug!(%error, "the leader left a round of a mirror");
        }
    });
    Ok((StatusCode::SWITCHING_PROTOCOLS, [(header::CONNECTION, "Upgrade"), (header::UPGRADE, "tcp")]).into_response())
}

async fn promote(State(backend): State<ApiBackend>, NameParam(id): NameParam, body: Body) -> HandlerResult {
    ok_json(&backend.engine.promote_mirror(&id, read_request(body).await?).await?)
}

async fn hold_lease(Extension(host): Host, NameParam(id): NameParam, body: Body) -> HandlerResult {
    host.hold_lease(&id, read_request(body).await?).await?;
    no_content_response()
}

async fn remove_lease(Extension(host): Host, NameParam(id): NameParam, body: Body) -> HandlerResult {
    host.remove_lease(&id, read_request(body).await?).await?;
    no_content_response()
}

async fn witness_lease(Extension(host): Host, NameParam(id): NameParam, body: Body) -> HandlerResult {
    ok_json(&host.witness_lease(&id, read_request(body).await?).await?)
}

async fn fetch_images(Extension(host): Host, body: Body) -> HandlerResult {
    host.fetch_images(&read_request(body).await?).await?;
    no_content_response()
}

async fn read_request<T: DeserializeOwned>(body: Body) -> Result<T> {
    let bytes = axum::body::to_bytes(body, REQUEST_BYTES_MAX).await;
    parse_request(&bytes.map_err(|error| Error::invalid(format!("cannot read the request: {error}")))?)
}

fn parse_request<T: DeserializeOwned>(json: &[u8]) -> Result<T> {
    // The parser's error could quote a registry's password.
    serde_json::from_slice(json).map_err(|_| Error::invalid("malformed request about a mirror"))
}
