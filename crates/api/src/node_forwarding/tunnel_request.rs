//! Forwards a single HTTP request to another node through a tunnel, with support for hijacked connections.

use crate::error::ApiError;
use crate::streaming_responses::{LINGER, is_hijack_request};
use crate::version::{API_VERSION, ApiVersion};
use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use http::{HeaderValue, StatusCode, header};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use skep_manager::ControlApi;
use skep_model::id::NodeId;
use skep_model::{Error, Result};
use skep_node_client::NodeClient;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

/// Forwards a request to `node`. The request's path must have no version prefix.
pub(crate) async fn forward_request_to_node(
    control: &ControlApi,
    node: &NodeId,
    mut request: Request,
) -> Result<Response, ApiError> {
    let version = request.extensions().get::<ApiVersion>().copied().unwrap_or(API_VERSION);
    let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
    *request.uri_mut() = format!("/v{version}{path}").parse().map_err(|_| Error::invalid("malformed request path"))?;
    let upgrade = request.extensions_mut().remove::<OnUpgrade>().filter(|_| is_hijack_request(request.headers()));
    request.headers_mut().insert(header::HOST, HeaderValue::from_static("node"));
    let mut response = NodeClient::new(control, node).forward(request).await?;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let there = hyper::upgrade::on(&mut response);
        let here = upgrade.ok_or_else(|| {
            Error::internal("the node upgraded the connection although the client did not request it")
        })?;
        tokio::spawn(async move {
            match tokio::try_join!(here, there) {
                Ok((here, there)) => copy_bidirectional(TokioIo::new(here), TokioIo::new(there)).await,
                Err(error) => tracing::debug!(%error, "the client or the node disconnected before the upgrade"),
            }
        });
    }
    Ok(response)
}

/// Sends a GET request to `node`. `path` must include the version prefix.
pub(crate) async fn http_get_from_node(control: &ControlApi, node: &NodeId, path: &str) -> Result<Response> {
    let request = Request::get(path).header(header::HOST, "node").body(Body::empty());
    NodeClient::new(control, node).forward(request.map_err(|_| Error::invalid("malformed request path"))?).await
}

/// Relays bytes in both directions between the client (`here`) and another node (`there`) until the node stops sending.
/// EOF from the client only half-closes the connection to the node.
async fn copy_bidirectional(here: impl AsyncRead + AsyncWrite, there: impl AsyncRead + AsyncWrite) {
    let (mut from_client, mut to_client) = tokio::io::split(here);
    let (mut from_node, mut to_node) = tokio::io::split(there);
    let outward = async {
        if skep_framing::relay(&mut from_node, &mut to_client).await.is_err() {
            return;
        }
        // Fails only if the client has disconnected.
        let _ = to_client.shutdown().await;
        // Closing with unread input would make the kernel reset the client's connection.
        tokio::time::sleep(LINGER).await;
    };
    let inward = async {
        if skep_framing::relay(&mut from_client, &mut to_node).await.is_ok() {
            // Fails only if the tunnel is closed, which also ends the other direction.
            let _ = to_node.shutdown().await;
        }
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = outward => {}
        () = inward => {}
    }
}
