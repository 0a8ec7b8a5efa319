//! Client-side streaming: attached processes, logs and progress messages.

use crate::CommandResult;
use crate::client::{ApiError, Client, build_query_string};
use crate::detach_keys::DetachKeys;
use crate::output::write_stdout_or_stderr;
use crate::terminal;
use anyhow::Context;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::{Method, Response};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use std::io::{BufReader, Read};
use tokio::io::{AsyncBufRead, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio_util::io::SyncIoBridge;

/// Maximum number of queued stdin chunks.
const INPUT_QUEUE: usize = 16;
const CHUNK_BYTES: usize = 32 * 1024;
/// Size of the buffer between a connection and the thread that reads its body.
const PIPE_BYTES: usize = 512 * 1024;
/// Maximum size of a frame in Docker's multiplexed output. A header with a larger length indicates that the stream is
/// not in that format.
const FRAME_BYTES_MAX: usize = 64 * 1024 * 1024;
const LINE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The input for an attached process.
pub(crate) enum StdinMode {
    Nothing,
    /// Forward all of stdin.
    Piped,
    /// Forward terminal input until the detach keys are typed.
    Typed(DetachKeys),
}

/// How an attach session ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AttachEndReason {
    /// The process's output ended.
    Output,
    /// The user detached, and the process keeps running.
    Detached,
}

/// Connects the standard streams to an attached process until its output ends or the user detaches.
///
/// # Errors
/// The connection or the local output fails.
pub(crate) async fn attach_stdio<T>(
    stream: TokioIo<T>,
    multiplexed: bool,
    input: StdinMode,
) -> CommandResult<AttachEndReason>
where
    T: hyper::rt::Read + hyper::rt::Write + Send + Unpin + 'static,
{
    let (reader, writer) = tokio::io::split(stream);
    let output = copy_output(reader, multiplexed);
    let keys = match input {
        StdinMode::Nothing => return output.await.map(|()| AttachEndReason::Output),
        StdinMode::Piped => None,
        StdinMode::Typed(keys) => Some(keys),
    };
    tokio::pin!(output);
    tokio::select! {
        result = &mut output => result.map(|()| AttachEndReason::Output),
        () = forward_stdin(writer, keys) => Ok(AttachEndReason::Detached),
    }
}

/// Forwards stdin to the process. Returns only when the detach keys are typed.
async fn forward_stdin(mut writer: impl AsyncWrite + Unpin, mut keys: Option<DetachKeys>) {
    let mut pieces = spawn_stdin_reader();
    while let Some(piece) = pieces.recv().await {
        let (piece, is_complete) = match &mut keys {
            None => (piece, false),
            Some(keys) => {
                let filtered = keys.scan_for_detach_sequence(&piece);
                (filtered.passed, filtered.is_complete)
            }
        };
        let sent = writer.write_all(&piece).await;
        if is_complete {
            return;
        }
        if sent.is_err() {
            return std::future::pending().await;
        }
    }
    // Pass EOF on to the process. This fails only if the connection is closed, which the output side reports.
    let _ = writer.shutdown().await;
    std::future::pending().await
}

/// Reads stdin on a dedicated thread, because terminal reads block.
fn spawn_stdin_reader() -> mpsc::Receiver<Vec<u8>> {
    let (sender, receiver) = mpsc::channel(INPUT_QUEUE);
    std::thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        let mut input = std::io::stdin().lock();
        while let Ok(count) = input.read(&mut buffer) {
            if count == 0 || sender.blocking_send(buffer[..count].to_vec()).is_err() {
                return;
            }
        }
    });
    receiver
}

/// Copies a raw or multiplexed stream to stdout and stderr.
///
/// # Errors
/// The stream ends inside a frame, or writing the output fails.
pub(crate) async fn copy_output(mut reader: impl AsyncRead + Unpin, multiplexed: bool) -> CommandResult {
    let mut buffer = vec![0; CHUNK_BYTES];
    if !multiplexed {
        loop {
            match reader.read(&mut buffer).await {
                Ok(0) => return Ok(()),
                Err(error) => return fail_if_response_is_cut(error),
                Ok(count) => write_stdout_or_stderr(1, &buffer[..count])?,
            }
        }
    }
    while let Some((number, length)) = read_frame_header(&mut reader).await? {
        if length > FRAME_BYTES_MAX {
            return Err(anyhow::anyhow!("a frame of {length} bytes: not an output stream").into());
        }
        let mut left = length;
        while left > 0 {
            let take = left.min(buffer.len());
            let count = reader.read(&mut buffer[..take]).await?;
            if count == 0 {
                return Err(anyhow::anyhow!("the log stream ended unexpectedly").into());
            }
            write_stdout_or_stderr(number, &buffer[..count])?;
            left -= count;
        }
    }
    Ok(())
}

/// Returns the stream number and the length of the next frame, or `None` at the end of the stream.
async fn read_frame_header(reader: &mut (impl AsyncRead + Unpin)) -> CommandResult<Option<(u8, usize)>> {
    let mut header = [0; 8];
    if let Err(error) = reader.read_exact(&mut header).await {
        return fail_if_response_is_cut(error).map(|()| None);
    }
    Ok(Some((header[0], u32::from_be_bytes([header[4], header[5], header[6], header[7]]) as usize)))
}

/// A response body has a marked end. An attached connection has none, and may be reset when its process exits.
fn fail_if_response_is_cut(error: std::io::Error) -> CommandResult {
    let is_cut = error.get_ref().is_some_and(|inner| inner.is::<ResponseCut>());
    if is_cut { Err(error.into()) } else { Ok(()) }
}

#[derive(Debug, thiserror::Error)]
#[error("the connection to the daemon ended before the response was complete")]
struct ResponseCut(#[source] hyper::Error);

/// Reads Docker's multiplexed stream frame by frame.
pub(crate) struct FrameReader<R> {
    reader: R,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub(crate) fn new(reader: R) -> Self {
        Self { reader }
    }

    /// Returns the next frame's stream number and payload, or `None` at the end.
    ///
    /// # Errors
    /// The stream ends inside a frame, or is not multiplexed.
    pub(crate) async fn next_frame(&mut self) -> CommandResult<Option<(u8, Vec<u8>)>> {
        let Some((number, length)) = read_frame_header(&mut self.reader).await? else { return Ok(None) };
        if length > LINE_BYTES_MAX {
            return Err(anyhow::anyhow!("a line of {length} bytes: not a log").into());
        }
        let mut data = vec![0; length];
        self.reader.read_exact(&mut data).await.context("the log stream ended unexpectedly")?;
        Ok(Some((number, data)))
    }
}

/// Adapts a response body to an async reader.
pub(crate) fn body_reader(response: Response<Incoming>) -> impl AsyncBufRead + Send + Unpin + 'static {
    let data = http_body_util::BodyDataStream::new(response.into_body());
    let data =
        futures_util::StreamExt::map(data, |chunk| chunk.map_err(|error| std::io::Error::other(ResponseCut(error))));
    tokio_util::io::StreamReader::new(data)
}

/// Calls `each` for every JSON line of a response body.
///
/// # Errors
/// A line is not valid JSON, or `each` fails.
pub(crate) async fn for_each_json_line(
    response: Response<Incoming>,
    mut each: impl FnMut(Value) -> CommandResult,
) -> CommandResult {
    let mut body = response.into_body();
    let mut pending = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(anyhow::Error::from)?;
        pending.extend_from_slice(frame.data_ref().map_or(&[][..], |data| data));
        while let Some(end) = pending.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = pending.drain(..=end).collect();
            if !line.iter().all(u8::is_ascii_whitespace) {
                each(serde_json::from_slice(&line).context("a malformed progress line")?)?;
            }
        }
        if pending.len() > LINE_BYTES_MAX {
            return Err(anyhow::anyhow!("a progress line of more than {LINE_BYTES_MAX} bytes").into());
        }
    }
    if pending.iter().all(u8::is_ascii_whitespace) {
        return Ok(());
    }
    each(serde_json::from_slice(&pending).context("a malformed progress line")?)
}

/// Returns an error if a progress message has an `error` field.
pub(crate) fn fail_if_progress_reports_error(line: &Value) -> CommandResult {
    match line["errorDetail"]["message"].as_str().or_else(|| line["error"].as_str()) {
        Some(message) => Err(ProgressError(message.to_owned()).into()),
        None => Ok(()),
    }
}

/// An error reported inside a progress stream, after the HTTP status was sent.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct ProgressError(String);

impl From<ProgressError> for crate::CommandError {
    fn from(error: ProgressError) -> Self {
        Self::Other(error.into())
    }
}

/// Spawns a task that keeps the remote TTY the same size as the local terminal, until aborted.
pub(crate) fn sync_tty_size(client: Client, path: String) -> tokio::task::JoinHandle<()> {
    tokio::spawn(async move {
        let Ok(mut changed) = signal(SignalKind::window_change()) else { return };
        loop {
            if let Some((height, width)) = terminal::size() {
                let query = build_query_string(&[("h", &height.to_string()), ("w", &width.to_string())]);
                // This fails harmlessly if the process has exited.
                let _ = client.post(&format!("{path}/resize{query}"), Value::Null).await;
            }
            if changed.recv().await.is_none() {
                return;
            }
        }
    })
}

/// Spawns a task that forwards this process's signals to a container, until aborted.
pub(crate) fn forward_signals(client: Client, id: String) -> tokio::task::JoinHandle<()> {
    // The handlers must be in place before the container's first output invites a Control-C.
    let kinds = [("INT", SignalKind::interrupt()), ("TERM", SignalKind::terminate()), ("HUP", SignalKind::hangup())];
    let (sender, mut received) = mpsc::channel::<&str>(INPUT_QUEUE);
    for (name, kind) in kinds {
        let sender = sender.clone();
        let Ok(mut stream) = signal(kind) else { continue };
        tokio::spawn(async move { while stream.recv().await.is_some() && sender.send(name).await.is_ok() {} });
    }
    tokio::spawn(async move {
        while let Some(name) = received.recv().await {
            let sent = client.post(&format!("/containers/{id}/kill?signal={name}"), Value::Null).await;
            if matches!(sent, Err(crate::CommandError::Api(ApiError { status: 404 | 409, .. }))) {
                return;
            }
        }
    })
}

/// Sends a GET request and returns the streaming response.
///
/// # Errors
/// The daemon returns an error.
pub(crate) async fn get_streaming_response(client: &Client, path: &str) -> CommandResult<Response<Incoming>> {
    client.send(Method::GET, path, &[], crate::client::RequestPayload::Empty).await
}

/// Copies a response body to stdout.
///
/// # Errors
/// The body is cut off, or writing fails.
pub(crate) async fn print_body(response: Response<Incoming>) -> CommandResult {
    let mut body = response.into_body();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(anyhow::Error::from)?;
        frame.data_ref().map_or(Ok(()), |data| write_stdout_or_stderr(1, data))?;
    }
    Ok(())
}

/// Copies a response body to a writer and returns its size.
///
/// # Errors
/// Reading or writing fails.
pub(crate) async fn copy_body_to_writer(
    response: Response<Incoming>,
    mut to: impl AsyncWrite + Unpin,
) -> CommandResult<u64> {
    let mut reader = body_reader(response);
    let count = tokio::io::copy_buf(&mut reader, &mut to).await?;
    to.flush().await?;
    Ok(count)
}

/// Saves a response body to a file.
///
/// # Errors
/// The file cannot be written, or the body is cut off.
pub(crate) async fn save_body_to_file(response: Response<Incoming>, path: &str) -> CommandResult {
    let mut output = crate::output_file::AtomicOutputFile::create(path, 0o666).await?;
    copy_body_to_writer(response, &mut output.file).await?;
    Ok(output.finish(false).await?)
}

/// Runs the blocking function `read` on another thread, with the response body as its input. Returns the body's size in
/// bytes.
///
/// # Errors
/// `read` fails, or the body is truncated. Truncation is an error even if `read` stopped before reaching it.
pub(crate) async fn pipe_body_to_blocking_reader(
    response: Response<Incoming>,
    read: impl FnOnce(&mut dyn Read) -> anyhow::Result<()> + Send + 'static,
) -> CommandResult<u64> {
    // The pipe buffers data, so that the two sides do not wait for each other on every chunk.
    let (writer, reader) = tokio::io::duplex(PIPE_BYTES);
    let reader = SyncIoBridge::new(reader);
    let reading = tokio::task::spawn_blocking(move || {
        let mut reader = BufReader::with_capacity(PIPE_BYTES / 4, reader);
        read(&mut reader)?;
        std::io::copy(&mut reader, &mut std::io::sink()).map(drop).map_err(anyhow::Error::from)
    });
    let sent = copy_body_to_writer(response, writer).await;
    reading.await.map_err(anyhow::Error::from)??;
    sent
}
