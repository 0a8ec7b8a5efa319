//! `/containers/ID/exec` and `/exec/ID/...`.

use crate::backend::ApiBackend;
use crate::detach_keys::DetachKeyDetector;
use crate::error::{ApiError, HandlerResult, json_reply, ok_json};
use crate::extractors::{JsonBody, NameParam, QueryParams, decode_json_body};
use crate::json::exec::{ExecCreate, ExecInspect, ExecStart};
use crate::streaming_responses::{AttachStreamOptions, is_hijack_request, serve_attach_stream};
use crate::version::ApiVersion;
use axum::Extension;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::StatusCode;
use http_body_util::{BodyExt, Limited};
use serde_json::json;
use skep_engine::container::{AttachedStreams, OutputChunk, OutputStreamKind};
use skep_model::Error;
use tokio::sync::mpsc;

/// Maximum size in bytes of the exec start body, which has three small fields.
const START_BODY_MAX: usize = 4096;

pub(crate) async fn create(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    JsonBody(body): JsonBody<ExecCreate>,
) -> HandlerResult {
    let id = backend.engine.exec_create(&name, body.into_model()?).await?;
    Ok(json_reply(StatusCode::CREATED, &json!({ "Id": id })))
}

/// Starts an exec. The request body is read before the connection is hijacked, because only the bytes after it are the
/// process's input.
pub(crate) async fn start(
    State(backend): State<ApiBackend>,
    NameParam(id): NameParam,
    Extension(version): Extension<ApiVersion>,
    request: Request,
) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let upgrading = is_hijack_request(&parts.headers);
    let body = match Limited::new(body, START_BODY_MAX).collect().await {
        Ok(collected) => collected.to_bytes(),
        Err(error) => return Err(Error::invalid(format!("cannot read the request body: {error}")).into()),
    };
    let exec_config: ExecStart = if body.is_empty() { ExecStart::default() } else { decode_json_body(&body)? };
    let config = backend.engine.exec_inspect(&id)?.config;
    let keys = DetachKeyDetector::parse(&config.detach_keys)?;
    let size = exec_config.console_size.unwrap_or_default();
    if exec_config.detach {
        backend.engine.exec_start(&id, true, size).await?;
        return Ok(StatusCode::OK.into_response());
    }
    // The `Tty` flag of this request decides the stream format, whether or not the process has a TTY.
    let conversation = AttachStreamOptions { tty: exec_config.tty, keys, version };
    // Without a stream to carry, the response ends as soon as the command has started.
    let is_detached = !(config.attach_stdin || config.attach_stdout || config.attach_stderr);
    let process = async move {
        let mut attached = match backend.engine.exec_start(&id, is_detached, size).await {
            Ok(Some(attached)) => attached,
            Ok(None) => AttachedStreams { tty: exec_config.tty, output: mpsc::channel(1).1, input: None },
            Err(error) => start_error_to_output_stream(exec_config.tty, &format!("{error}\r\n")),
        };
        attached.tty = exec_config.tty;
        if !upgrading {
            // The body held only the start options, so no input follows.
            attached.input = None;
        }
        attached
    };
    Ok(serve_attach_stream(Request::from_parts(parts, Body::empty()), conversation, process).await)
}

/// Returns an output stream that contains only `text`, the message that an exec failed to start. The failure is
/// reported this way because clients expect a stream even then: they print it and read the exit code from `inspect`.
fn start_error_to_output_stream(tty: bool, text: &str) -> AttachedStreams {
    let (sender, output) = mpsc::channel(1);
    // The channel has capacity for this single chunk.
    let _ = sender
        .try_send(OutputChunk { stream: OutputStreamKind::Stdout, data: Bytes::copy_from_slice(text.as_bytes()) });
    AttachedStreams { tty, output, input: None }
}

pub(crate) async fn inspect(State(backend): State<ApiBackend>, NameParam(id): NameParam) -> HandlerResult {
    ok_json(&ExecInspect::from_model(&backend.engine.exec_inspect(&id)?))
}

pub(crate) async fn resize_tty(
    State(backend): State<ApiBackend>,
    NameParam(id): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let (height, width) = query.terminal_size()?;
    backend.engine.exec_resize(&id, height, width).await?;
    Ok(StatusCode::OK.into_response())
}
