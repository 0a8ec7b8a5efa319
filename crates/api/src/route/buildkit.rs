//! BuildKit endpoints: `POST /session`, `POST /grpc`, and `POST /build` for clients with a session.

use super::build_options::parse_build_options;
use crate::error::{ApiError, HandlerResult};
use crate::extractors::QueryParams;
use crate::streaming_responses::{PROGRESS_QUEUE, encode_error_line, encode_json_line, streaming_response};
use crate::upload_reader::body_reader;
use axum::Extension;
use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, StatusCode, header};
use hyper::upgrade::OnUpgrade;
use serde_json::json;
use skep_build::{BuiltImages, OutputStyle};
use skep_buildkit::session::ClientSessionInfo;
use skep_buildkit::status_encoder::StatusEncoder;
use skep_buildkit::{BuildKitRequest, BuildKitServer, CancellableBuildGuard};
use skep_image::progress::{Progress, ProgressSender};
use skep_model::{Error, Result};
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;

const HTTP2: &str = "h2c";
const UPLOAD_PREFIX: &str = "upload-request:";
/// The value of the `remote` query parameter which says that the build context is a directory on the client, to be read
/// through its BuildKit session.
const SESSION_REMOTE: &str = "client-session";
const UPLOAD_REMOTE: &str = "upload-request";

/// `POST /session`: upgrades to a connection on which the client acts as the gRPC server.
pub(crate) async fn serve_session(
    Extension(buildkit): Extension<BuildKitServer>,
    mut request: Request,
) -> std::result::Result<Response, ApiError> {
    let announced = ClientSessionInfo::from_headers(request.headers())?;
    upgrade_to_h2c(&mut request, |upgrade| async move {
        let served = match upgrade.await {
            Ok(connection) => buildkit.serve_session(announced, connection).await,
            Err(error) => Err(Error::internal(error.to_string())),
        };
        if let Err(error) = served {
            tracing::info!(%error, "a build session ended early");
        }
    })
}

/// `POST /grpc`: upgrades to a connection on which the daemon serves the client's gRPC calls.
pub(crate) async fn serve_grpc(
    Extension(buildkit): Extension<BuildKitServer>,
    mut request: Request,
) -> std::result::Result<Response, ApiError> {
    upgrade_to_h2c(&mut request, |upgrade| async move {
        match upgrade.await {
            Ok(connection) => buildkit.serve_grpc(connection).await,
            Err(error) => tracing::debug!(%error, "client left before the upgrade"),
        }
    })
}

fn upgrade_to_h2c<F: Future<Output = ()> + Send + 'static>(
    request: &mut Request,
    serve: impl FnOnce(OnUpgrade) -> F,
) -> std::result::Result<Response, ApiError> {
    let wants = is_h2c_upgrade_request(request.headers());
    let upgrade = request.extensions_mut().remove::<OnUpgrade>().filter(|_| wants);
    let upgrade =
        upgrade.ok_or_else(|| Error::invalid("this endpoint requires an upgrade of the connection to h2c"))?;
    tokio::spawn(serve(upgrade));
    let headers = [(header::CONNECTION, "Upgrade"), (header::UPGRADE, HTTP2)];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}

fn is_h2c_upgrade_request(headers: &HeaderMap) -> bool {
    headers.get(header::UPGRADE).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(HTTP2.as_bytes()))
}

/// Handles `POST /build?version=2`. Runs a build that reads the client's files through its BuildKit session, and
/// reports progress as BuildKit status messages. A client that uploads its context instead does so in a separate
/// request to this same endpoint.
pub(crate) async fn run_buildkit_build(buildkit: &BuildKitServer, query: &QueryParams, body: Body) -> HandlerResult {
    let name = query.get("buildid").to_owned();
    if let Some(name) = name.strip_prefix(UPLOAD_PREFIX) {
        let (noted, taken) = DropNotifyingReader::new(body_reader(body));
        buildkit.deliver_uploaded_context(name, Box::new(noted))?;
        // The client treats the response as the end of its upload.
        let _ = taken.await;
        return Ok(StatusCode::OK.into_response());
    }
    let (options, _) = parse_build_options(query)?;
    let quiet = options.style == OutputStyle::Quiet;
    let request = BuildKitRequest::new(query.get("session"), options);
    let running = buildkit.register_build(&name);
    let buildkit = buildkit.clone();
    let remote = query.get("remote").to_owned();
    let work = move |progress: ProgressSender| async move {
        match remote.as_str() {
            UPLOAD_REMOTE => buildkit.build_from_uploaded_context(&name, request, progress).await,
            "" => buildkit.build_from_tar(Box::new(body_reader(body)), request, progress).await,
            SESSION_REMOTE => buildkit.run_build(request, progress).await,
            address => buildkit.run_build(request.with_context_url(address), progress).await,
        }
    };
    Ok(stream_buildkit_progress(work, quiet, running))
}

/// Runs a build and streams its progress as BuildKit traces, followed by the image ID or the error.
fn stream_buildkit_progress<F>(
    work: impl FnOnce(ProgressSender) -> F,
    quiet: bool,
    running: CancellableBuildGuard,
) -> Response
where
    F: Future<Output = Result<BuiltImages>> + Send + 'static,
{
    let (sender, mut reports) = mpsc::channel(PROGRESS_QUEUE);
    let (lines, body) = mpsc::channel(PROGRESS_QUEUE);
    let task = tokio::spawn(work(sender));
    tokio::spawn(async move {
        // Sending a line fails only if the client has disconnected, so those errors are ignored.
        let mut tracer = StatusEncoder::new(&hex::encode(rand::random::<[u8; 16]>()));
        loop {
            let report = tokio::select! {
                report = reports.recv() => report,
                // Dropping the progress receiver cancels the build.
                () = lines.closed() => return,
                () = running.cancelled() => {
                    let _ = lines.send(encode_error_line(&Error::internal("context canceled"))).await;
                    return;
                }
            };
            match report {
                Some(Progress::Build(event)) => {
                    let trace = STANDARD.encode(tracer.event_to_protobuf(&event));
                    let _ = lines.send(encode_json_line(&json!({ "id": "moby.buildkit.trace", "aux": trace }))).await;
                }
                Some(_) => {}
                None => break,
            }
        }
        let last = match task.await {
            Ok(Ok(BuiltImages { image: id, .. })) => {
                let _ = lines.send(encode_json_line(&json!({ "id": "moby.image.id", "aux": { "ID": id } }))).await;
                quiet.then(|| encode_json_line(&json!({ "stream": format!("{id}\n") })))
            }
            Ok(Err(error)) => Some(encode_error_line(&error.context("failed to solve"))),
            Err(error) => Some(encode_error_line(&Error::internal(format!("the build ended unexpectedly: {error}")))),
        };
        if let Some(line) = last {
            let _ = lines.send(line).await;
        }
    });
    streaming_response("application/json", ReceiverStream::new(body))
}

/// A reader wrapper that signals a channel when it is dropped.
struct DropNotifyingReader<R> {
    inner: R,
    _done: oneshot::Sender<()>,
}

impl<R> DropNotifyingReader<R> {
    fn new(inner: R) -> (Self, oneshot::Receiver<()>) {
        let (done, dropped) = oneshot::channel();
        (Self { inner, _done: done }, dropped)
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for DropNotifyingReader<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(context, buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_upload_is_over_when_its_reader_is_gone() {
        let (noted, taken) = DropNotifyingReader::new(&b"x"[..]);
        drop(noted);
        assert!(taken.await.is_err(), "dropped, without a word");
    }
}
