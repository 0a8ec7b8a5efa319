//! Streaming response bodies: multiplexed output, hijacked connections and progress lines.

use crate::detach_keys::DetachKeyDetector;
use crate::error::ApiError;
use crate::version::ApiVersion;
use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use bytes::{BufMut, Bytes, BytesMut};
use futures_util::{Stream, StreamExt};
use http::{HeaderMap, StatusCode, header};
use http_body_util::BodyExt;
use hyper::ext::ReasonPhrase;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use skep_engine::container::{AttachedStreams, LogLine, OutputChunk, OutputStreamKind as OutputStream};
use skep_image::progress::Progress;
use skep_model::{Error, Timestamp};
use skep_units::size;
use std::convert::Infallible;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tracing::Instrument;

pub(crate) const RAW_STREAM: &str = "application/vnd.docker.raw-stream";
pub(crate) const MULTIPLEXED_STREAM: &str = "application/vnd.docker.multiplexed-stream";
/// Bytes read from a client at a time.
const INPUT_CHUNK: usize = 32 << 10;
/// Number of progress reports queued for a slow client before the operation blocks.
pub(crate) const PROGRESS_QUEUE: usize = 64;

/// Returns the content type of an output stream. Multiplexed streams have their own type since API 1.42.
pub(crate) fn stream_content_type(tty: bool, version: ApiVersion) -> &'static str {
    if !tty && version.is_at_least(42) { MULTIPLEXED_STREAM } else { RAW_STREAM }
}

/// Encodes a frame of Docker's multiplexed stream: stream number, three zero bytes, big-endian length and payload.
pub(crate) fn encode_multiplexed_frame(stream: OutputStream, data: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(8 + data.len());
    out.put_u8(match stream {
        OutputStream::Stdout => 1,
        OutputStream::Stderr => 2,
    });
    out.put_bytes(0, 3);
    // A chunk comes out of one read or one log line, both far below 4 GiB.
    out.put_u32(u32::try_from(data.len()).unwrap_or(u32::MAX));
    out.put_slice(data);
    out.freeze()
}

/// Encodes an error message as a frame on stream 3 of Docker's multiplexed format. Clients treat that stream as a
/// daemon error and abort.
pub(crate) fn encode_error_frame(message: &str) -> Bytes {
    let mut out = BytesMut::with_capacity(8 + message.len());
    out.put_slice(&[3, 0, 0, 0]);
    out.put_u32(u32::try_from(message.len()).unwrap_or(u32::MAX));
    out.put_slice(message.as_bytes());
    out.freeze()
}

fn encode_output_chunk(chunk: OutputChunk, tty: bool) -> Bytes {
    if tty { chunk.data } else { encode_multiplexed_frame(chunk.stream, &chunk.data) }
}

/// Builds a 200 response with a streaming body.
pub(crate) fn streaming_response(
    content_type: &'static str,
    pieces: impl Stream<Item = Bytes> + Send + 'static,
) -> Response {
    let body = Body::from_stream(pieces.map(Ok::<_, Infallible>));
    (StatusCode::OK, [(header::CONTENT_TYPE, content_type)], body).into_response()
}

/// How log lines are printed.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LogFormat {
    pub(crate) tty: bool,
    pub(crate) timestamps: bool,
    pub(crate) details: bool,
}

/// Encodes a log line for the client.
pub(crate) fn encode_log_line(line: &LogLine, details: &str, format: LogFormat) -> Bytes {
    let mut text = Vec::with_capacity(line.data.len() + 64);
    if format.timestamps {
        text.extend_from_slice(format_log_time(line.at).as_bytes());
        text.push(b' ');
    }
    if format.details {
        text.extend_from_slice(details.as_bytes());
        text.push(b' ');
    }
    text.extend_from_slice(&line.data);
    if format.tty { text.into() } else { encode_multiplexed_frame(line.stream, &text) }
}

/// Formats a log timestamp with nine fractional digits, so that columns align.
fn format_log_time(at: Timestamp) -> String {
    at.to_chrono().to_rfc3339_opts(chrono::SecondsFormat::Nanos, true)
}

/// Encodes a container's log lines as a streaming response body. `details` is the attribute text for `logs --details`,
/// which is added to every line.
pub(crate) fn log_body_stream(
    lines: mpsc::Receiver<LogLine>,
    details: String,
    format: LogFormat,
) -> impl Stream<Item = Bytes> + Send {
    ReceiverStream::new(lines).map(move |line| encode_log_line(&line, &details, format))
}

/// Options for the bidirectional stream of an attach or exec.
pub(crate) struct AttachStreamOptions {
    pub(crate) tty: bool,
    pub(crate) keys: DetachKeyDetector,
    pub(crate) version: ApiVersion,
}

/// Connects the client to a process's standard streams. Hijacks the connection if the client asked for an upgrade, and
/// otherwise uses the request and response bodies for input and output.
///
/// `process` is a future that yields the streams. On an upgrade, it is awaited only after the response has been sent.
/// If it were awaited earlier, output could arrive together with the response headers, and Docker's SDKs would lose
/// that output.
pub(crate) async fn serve_attach_stream(
    mut request: Request,
    conversation: AttachStreamOptions,
    process: impl Future<Output = AttachedStreams> + Send + 'static,
) -> Response {
    let content_type = stream_content_type(conversation.tty, conversation.version);
    let upgrade = request.extensions_mut().remove::<OnUpgrade>();
    match upgrade {
        Some(upgrade) if is_hijack_request(request.headers()) => {
            tokio::spawn(async move {
                match upgrade.await {
                    Ok(upgraded) => copy_attach_streams(TokioIo::new(upgraded), process.await, conversation.keys).await,
                    Err(error) => tracing::debug!(%error, "client left before the upgrade"),
                }
            });
            let headers =
                [(header::CONTENT_TYPE, content_type), (header::CONNECTION, "Upgrade"), (header::UPGRADE, "tcp")];
            let mut response = (StatusCode::SWITCHING_PROTOCOLS, headers).into_response();
            response.extensions_mut().insert(ReasonPhrase::from_static(b"UPGRADED"));
            response
        }
        _ => attach_without_upgrade(request, process.await, content_type),
    }
}

/// Whether the request asks to hijack the connection (`Upgrade: tcp`).
pub(crate) fn is_hijack_request(headers: &HeaderMap) -> bool {
    // Go's own HTTP client sends no `Connection: Upgrade`.
    headers.get(header::UPGRADE).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"tcp"))
}

fn attach_without_upgrade(request: Request, attached: AttachedStreams, content_type: &'static str) -> Response {
    if let Some(input) = attached.input {
        tokio::spawn(async move {
            let mut body = request.into_body();
            while let Some(Ok(piece)) = body.frame().await {
                if let Ok(data) = piece.into_data()
                    && input.send(data).await.is_err()
                {
                    break;
                }
            }
        });
    }
    let tty = attached.tty;
    streaming_response(
        content_type,
        ReceiverStream::new(attached.output).map(move |chunk| encode_output_chunk(chunk, tty)),
    )
}

/// How long to keep reading client input after the output has ended.
pub(crate) const LINGER: std::time::Duration = std::time::Duration::from_millis(250);

/// Copies bytes in both directions until the output ends, the client detaches or a write fails. EOF from the client
/// only closes the process's stdin.
async fn copy_attach_streams(stream: impl AsyncRead + AsyncWrite, attached: AttachedStreams, keys: DetachKeyDetector) {
    let AttachedStreams { tty, mut output, input } = attached;
    let (mut reader, mut writer) = tokio::io::split(stream);
    let keys = tty.then_some(keys);
    let outward = async {
        while let Some(chunk) = output.recv().await {
            if writer.write_all(&encode_output_chunk(chunk, tty)).await.is_err() || writer.flush().await.is_err() {
                return;
            }
        }
        // Fails only if the client has disconnected.
        let _ = writer.shutdown().await;
        // Closing with unread input would make the kernel reset the client's connection.
        tokio::time::sleep(LINGER).await;
    };
    let inward = async {
        if forward_client_stdin(&mut reader, input, keys).await == StdinEndReason::Detached {
            return;
        }
        // A read error ends the input just as EOF does.
        let _ = tokio::io::copy(&mut reader, &mut tokio::io::sink()).await;
        // The client half-closed the connection. Output continues.
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = outward => {}
        () = inward => {}
    }
    // Both halves drop here, which closes the connection.
}

#[derive(Debug, PartialEq, Eq)]
enum StdinEndReason {
    Closed,
    Detached,
}

async fn forward_client_stdin(
    mut reader: impl AsyncRead + Unpin,
    input: Option<mpsc::Sender<Bytes>>,
    mut keys: Option<DetachKeyDetector>,
) -> StdinEndReason {
    let Some(input) = input else {
        // Discard the input, so that a client that sends some does not block forever.
        // A read error ends the input just as EOF does.
        let _ = tokio::io::copy(&mut reader, &mut tokio::io::sink()).await;
        return StdinEndReason::Closed;
    };
    let mut buffer = vec![0; INPUT_CHUNK];
    loop {
        let count = match reader.read(&mut buffer).await {
            Ok(0) | Err(_) => return StdinEndReason::Closed,
            Ok(count) => count,
        };
        let (data, detached) = match &mut keys {
            Some(keys) => keys.scan_input(&buffer[..count]),
            None => (buffer[..count].to_vec(), false),
        };
        let delivered = data.is_empty() || input.send(data.into()).await.is_ok();
        if detached {
            return StdinEndReason::Detached;
        }
        if !delivered {
            return StdinEndReason::Closed;
        }
    }
}

/// Encodes a progress report as a JSON line.
pub(crate) fn encode_progress_line(progress: &Progress) -> Bytes {
    let value = match progress {
        Progress::Stream(text) => serde_json::json!({ "stream": text }),
        Progress::Status { id, status, current, total } => {
            progress_status_json(id.as_deref(), status, *current, *total)
        }
        Progress::ImageId(id) => serde_json::json!({ "aux": { "ID": id } }),
        Progress::Images(ids) => serde_json::json!({ "aux": { "Images": ids } }),
        Progress::Pushed { tag, digest, size } => {
            serde_json::json!({ "progressDetail": {}, "aux": { "Tag": tag, "Digest": digest, "Size": size } })
        }
        Progress::Build(event) => crate::json::build_event::to_json_line(event),
    };
    encode_json_line(&value)
}

fn progress_status_json(id: Option<&str>, status: &str, current: u64, total: u64) -> serde_json::Value {
    let mut line = serde_json::Map::new();
    line.insert("status".into(), status.into());
    if let Some(id) = id {
        let mut detail = serde_json::Map::new();
        if current > 0 || total > 0 {
            detail.insert("current".into(), current.into());
            detail.insert("total".into(), total.into());
            line.insert("progress".into(), render_progress_bar(current, total).into());
        }
        line.insert("progressDetail".into(), detail.into());
        line.insert("id".into(), id.into());
    }
    line.into()
}

/// Renders the progress bar that old clients print verbatim: `[==>    ]  12.3MB/45MB`.
fn render_progress_bar(current: u64, total: u64) -> String {
    if total == 0 {
        return format!("{:>8}", size::format_decimal_four_digits(current as f64));
    }
    let shown = current.min(total);
    let filled = usize::try_from(u128::from(shown) * 50 / u128::from(total)).unwrap_or(50);
    let bar = "=".repeat(filled);
    let gap = " ".repeat(50 - filled);
    format!(
        "[{bar}>{gap}] {:>8}/{}",
        size::format_decimal_four_digits(shown as f64),
        size::format_decimal_four_digits(total as f64)
    )
}

/// Encodes an error as a stream line with `errorDetail` and `error`, for failures after the 200 status was sent.
/// Also logs the error, since the logged status does not show it.
pub(crate) fn encode_error_line(error: &Error) -> Bytes {
    if let Some(exit_code) = error.exit_code {
        // The message quotes the command, which may hold credentials.
        tracing::debug!(exit_code, "a build command failed");
    } else {
        tracing::debug!(error = %crate::error::redact_for_log(&error.message), "the response stream ends with an error");
    }
    let mut detail = serde_json::json!({ "message": error.message });
    if let Some(code) = error.exit_code {
        // The client exits with this code.
        detail["code"] = code.into();
    }
    encode_json_line(&serde_json::json!({ "errorDetail": detail, "error": error.message }))
}

/// Encodes a JSON value followed by CRLF, the separator in progress streams.
pub(crate) fn encode_json_line(value: &serde_json::Value) -> Bytes {
    let mut line = value.to_string();
    line.push_str("\r\n");
    line.into()
}

/// Runs `work` and streams its progress. An error before the first report becomes an HTTP error response, and a later
/// error becomes a line in the stream. `quiet` omits progress bars, and `finish` produces the final lines.
pub(crate) async fn run_and_stream_progress<T, F>(
    work: impl FnOnce(mpsc::Sender<Progress>) -> F,
    quiet: bool,
    finish: impl FnOnce(T) -> Vec<Bytes> + Send + 'static,
) -> Result<Response, ApiError>
where
    T: Send + 'static,
    F: Future<Output = skep_model::Result<T>> + Send + 'static,
{
    let (sender, mut reports) = mpsc::channel(PROGRESS_QUEUE);
    let task = tokio::spawn(work(sender).in_current_span());
    let is_shown = move |progress: &Progress| !(quiet && matches!(progress, Progress::Status { .. }));
    let mut first = reports.recv().await;
    // Some clients treat the response head as completion, so delay it until there is something to send.
    while first.as_ref().is_some_and(|report| !is_shown(report)) {
        first = reports.recv().await;
    }
    if first.is_none() {
        // The work dropped its sender, so it has finished or is about to.
        let lines = finish(flatten_join_result(task.await)?);
        return Ok(streaming_response("application/json", futures_util::stream::iter(lines)));
    }
    let (lines, body) = mpsc::channel(PROGRESS_QUEUE);
    tokio::spawn(async move {
        let mut report = first;
        while let Some(progress) = report {
            // A client disconnect cancels the work, which fails at its next report.
            if is_shown(&progress) && lines.send(encode_progress_line(&progress)).await.is_err() {
                return;
            }
            report = tokio::select! {
                report = reports.recv() => report,
                () = lines.closed() => return,
            };
        }
        let last = match flatten_join_result(task.await) {
            Ok(value) => finish(value),
            Err(error) => vec![encode_error_line(&error)],
        };
        for line in last {
            // Fails only if the client has disconnected.
            let _ = lines.send(line).await;
        }
    });
    Ok(streaming_response("application/json", ReceiverStream::new(body)))
}

fn flatten_join_result<T>(outcome: Result<skep_model::Result<T>, tokio::task::JoinError>) -> skep_model::Result<T> {
    outcome.unwrap_or_else(|error| Err(Error::internal(format!("the operation ended unexpectedly: {error}"))))
}

#[cfg(test)]
#[path = "streaming_responses_tests.rs"]
mod tests;
