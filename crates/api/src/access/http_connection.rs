//! Serves HTTP on one client's connection.

use super::connection::{ClientConnection, Connection, RevocableStream};
use crate::http_settings::http1_connection_builder;
use crate::request_rewriting::{RemovedQueryStringSlot, RequestHeadRewriter};
use http::Request;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tower::ServiceExt;

/// Timeout for the TLS handshake.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves requests until the client closes the connection, or until `stopped` is set and the response is complete.
pub(crate) async fn serve_connection(
    stream: Box<dyn ClientConnection>,
    connection: Arc<Connection>,
    app: axum::Router,
    mut stopped: watch::Receiver<bool>,
) {
    let taken = RemovedQueryStringSlot::default();
    let stream = RequestHeadRewriter::new(RevocableStream::new(stream, &connection), taken.clone());
    let app = app.map_request(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(connection.clone());
        taken.attach_query_to_request(request)
    });
    let served = http1_connection_builder().serve_connection(TokioIo::new(stream), TowerToHyperService::new(app));
    let mut served = pin!(served.with_upgrades());
    let ended = tokio::select! {
        result = served.as_mut() => Some(result),
        _ = stopped.wait_for(|stop| *stop) => None,
    };
    let result = match ended {
        Some(result) => result,
        None => {
            // Idle connections close immediately, others after their current response.
            served.as_mut().graceful_shutdown();
            served.await
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, "connection ended early");
    }
}
