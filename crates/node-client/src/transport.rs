//! HTTP through a tunnel to a node.

use axum::body::Body;
use http::{Method, Request, Response, StatusCode, header};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use skep_manager::ControlApi;
use skep_model::id::NodeId;
use skep_model::{Error, ErrorKind, Result};

/// The API version prefix of requests to other nodes. Every skep version that can be in the same swarm must support
/// this API version.
const VERSION_PREFIX: &str = "/v1.50";
/// Maximum size of an error response.
const ERROR_BYTES_MAX: usize = 64 << 10;

/// Sends an API request to `node` and returns the response body. `path` must have no version prefix.
///
/// # Errors
/// The node is unreachable, or it responds with an error, which is passed on.
pub(crate) async fn call_node_api(
    control: &ControlApi,
    node: &NodeId,
    method: Method,
    path: &str,
    body: Body,
) -> Result<Body> {
    let request = Request::builder().method(method).uri(format!("{VERSION_PREFIX}{path}")).header(header::HOST, "node");
    let request = request.body(body).map_err(|_| Error::invalid("malformed request path"))?;
    let response = send_raw_request(control, node, request).await?;
    if response.status().is_success() { Ok(response.into_body()) } else { Err(response_to_error(response).await) }
}

/// Asks `node` to upgrade a request for `path`, and returns the connection.
///
/// # Errors
/// The node is unreachable, or it responds with an error, which is passed on.
pub(crate) async fn open_upgraded_connection(
    control: &ControlApi,
    node: &NodeId,
    path: &str,
) -> Result<TokioIo<Upgraded>> {
    let request = Request::post(format!("{VERSION_PREFIX}{path}")).header(header::HOST, "node");
    let request = request.header(header::CONNECTION, "Upgrade").header(header::UPGRADE, "tcp").body(Body::empty());
    let request = request.map_err(|_| Error::invalid("malformed request path"))?;
    let response = send_raw_request(control, node, request).await?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Err(response_to_error(response).await);
    }
    let upgraded = hyper::upgrade::on(response).await;
    upgraded.map(TokioIo::new).map_err(|error| broken_stream_error(control, node, &error))
}

/// Returns a node's host name, or its id if it has left the swarm.
pub fn node_hostname(control: &ControlApi, node: &NodeId) -> String {
    control.node(node.as_str()).map_or_else(|_| node.to_string(), |node| node.description.hostname.clone())
}

fn broken_stream_error(control: &ControlApi, node: &NodeId, error: &hyper::Error) -> Error {
    let host = node_hostname(control, node);
    Error::unavailable(format!("the stream to node {host} broke off: {error}"))
}

async fn response_to_error(response: Response<Body>) -> Error {
    let kind = match response.status() {
        StatusCode::NOT_FOUND => ErrorKind::NotFound,
        StatusCode::CONFLICT => ErrorKind::Conflict,
        StatusCode::SERVICE_UNAVAILABLE => ErrorKind::Unavailable,
        _ => ErrorKind::Internal,
    };
    let message = read_error_message(response.into_body()).await;
    Error::new(kind, message.as_deref().unwrap_or("the node's response is malformed"))
}

/// Reads the message of an error response. Returns `None` if the body is truncated or not in Docker's format.
async fn read_error_message(body: Body) -> Option<String> {
    let bytes = axum::body::to_bytes(body, ERROR_BYTES_MAX).await.ok()?;
    let error: serde_json::Value = serde_json::from_slice(&bytes).ok()?;
    error["message"].as_str().map(str::to_owned)
}

/// Sends a request to `node` unchanged, and returns its response whatever the status. The connection can be upgraded.
///
/// # Errors
/// The node is unreachable, or the connection breaks before the response begins.
pub(crate) async fn send_raw_request(
    control: &ControlApi,
    node: &NodeId,
    request: Request<Body>,
) -> Result<Response<Body>> {
    let broken = |error: hyper::Error| broken_stream_error(control, node, &error);
    tracing::debug!(%node, method = %request.method(), path = request.uri().path(), "sending a request to a node");
    let tunnel = control.open_tunnel_to_node(node).await?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(tunnel)).await.map_err(broken)?;
    tokio::spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "a request to another node ended early");
        }
    });
    let response = sender.send_request(request).await.map_err(broken)?;
    tracing::debug!(%node, status = response.status().as_u16(), "the node responded");
    Ok(response.map(Body::new))
}
