//! Forwards a single HTTP request to another node through a tunnel, with support for hijacked connections.

use crate::error::ApiError;
use crate::stream::{LINGER, wants_upgrade};
use crate::version::{API_VERSION, ApiVersion};
use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use http::{HeaderValue, Method, StatusCode, header};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use skep_manager::Control;
use skep_model::id::NodeId;
use skep_model::{Error, ErrorKind, Result};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

const ERROR_BYTES_MAX: usize = 64 << 10;

/// Forwards a request to `node`. The request's path must have no version prefix.
pub(crate) async fn forward(control: &Control, node: &NodeId, mut request: Request) -> Result<Response, ApiError> {
    let version = request.extensions().get::<ApiVersion>().copied().unwrap_or(API_VERSION);
    let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
    *request.uri_mut() = format!("/v{version}{path}").parse().map_err(|_| Error::invalid("malformed request path"))?;
    let upgrade = request.extensions_mut().remove::<OnUpgrade>().filter(|_| wants_upgrade(request.headers()));
    request.headers_mut().insert(header::HOST, HeaderValue::from_static("node"));
    let mut response = send(control, node, request).await?;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let there = hyper::upgrade::on(&mut response);
        let here = upgrade.ok_or_else(|| Error::internal("the node took over a connection that is none"))?;
        tokio::spawn(async move {
            match tokio::try_join!(here, there) {
                Ok((here, there)) => splice(TokioIo::new(here), TokioIo::new(there)).await,
                Err(error) => tracing::debug!(%error, "a side left before the upgrade"),
            }
        });
    }
    Ok(response)
}

/// Sends a GET request to `node`. `path` must include the version prefix.
pub(crate) async fn get(control: &Control, node: &NodeId, path: &str) -> Result<Response> {
    let request = Request::get(path).header(header::HOST, "node").body(Body::empty());
    send(control, node, request.map_err(|_| Error::invalid("malformed request path"))?).await
}

/// Sends an API request to `node` and returns the response body. `path` must have no version prefix.
///
/// # Errors
/// The node is unreachable, or it responds with an error, which is passed on.
pub async fn ask_node(control: &Control, node: &NodeId, method: Method, path: &str, body: Body) -> Result<Body> {
    let request = Request::builder().method(method).uri(format!("/v{API_VERSION}{path}")).header(header::HOST, "node");
    let answer = send(control, node, request.body(body).map_err(|_| Error::invalid("malformed request path"))?).await?;
    let kind = match answer.status() {
        status if status.is_success() => return Ok(answer.into_body()),
        StatusCode::NOT_FOUND => ErrorKind::NotFound,
        StatusCode::CONFLICT => ErrorKind::Conflict,
        StatusCode::SERVICE_UNAVAILABLE => ErrorKind::Unavailable,
        _ => ErrorKind::Internal,
    };
    let said = axum::body::to_bytes(answer.into_body(), ERROR_BYTES_MAX).await.unwrap_or_default();
    let said: serde_json::Value = serde_json::from_slice(&said).unwrap_or_default();
    Err(Error::new(kind, said["message"].as_str().unwrap_or("the node's answer is malformed")))
}

async fn send(control: &Control, node: &NodeId, request: Request) -> Result<Response> {
    let broken = |error: hyper::Error| Error::unavailable(format!("the stream to node {node} broke off: {error}"));
    let tunnel = control.reach(node).await?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(tunnel)).await.map_err(broken)?;
    tokio::spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "a request to another node ended early");
        }
    });
    Ok(sender.send_request(request).await.map_err(broken)?.map(Body::new))
}

/// Copies bytes in both directions until the node's output ends. EOF from the client only closes the node's input.
async fn splice(here: impl AsyncRead + AsyncWrite, there: impl AsyncRead + AsyncWrite) {
    let (mut from_client, mut to_client) = tokio::io::split(here);
    let (mut from_node, mut to_node) = tokio::io::split(there);
    let outward = async {
        if tokio::io::copy(&mut from_node, &mut to_client).await.is_err() {
            return;
        }
        let _ = to_client.shutdown().await;
        // Closing with unread input would make the kernel reset the client's connection.
        tokio::time::sleep(LINGER).await;
    };
    let inward = async {
        if tokio::io::copy(&mut from_client, &mut to_node).await.is_ok() {
            let _ = to_node.shutdown().await;
        }
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = outward => {}
        () = inward => {}
    }
}
