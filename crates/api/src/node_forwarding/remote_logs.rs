//! Streams a container's timestamped log lines from another node. Each line is sent as a separate frame, even if the
//! container has a TTY, so that the logs of many tasks can be merged into one stream.

use super::tunnel_request::http_get_from_node;
use crate::backend::ApiBackend;
use crate::error::HandlerResult;
use crate::extractors::{NameParam, QueryParams};
use crate::log_details::container_log_details;
use crate::log_query::parse_log_options;
use crate::streaming_responses::{LogFormat, MULTIPLEXED_STREAM, log_body_stream, streaming_response};
use crate::version::API_VERSION;
use axum::body::BodyDataStream;
use axum::extract::State;
use bytes::{Buf, Bytes, BytesMut};
use futures_util::StreamExt;
use http::{HeaderValue, StatusCode};
use http_body_util::{BodyExt, Limited};
use skep_engine::container::{LogLine, LogOptions, OutputStreamKind};
use skep_manager::ControlApi;
use skep_model::id::NodeId;
use skep_model::task::Task;
use skep_model::{Error, Result, Timestamp};

const HEADER_BYTES: usize = 8;
/// Maximum size of a log frame from another node, which holds a timestamp and one line. Valid frames are far smaller,
/// because long lines are split when they are logged.
const LINE_BYTES_MAX: usize = 1 << 20;
const ERROR_BYTES_MAX: usize = 64 << 10;
/// Name of the response header that carries a container's log attributes, as shown by `logs --details`. Nodes older
/// than version 0.4 omit it.
const DETAILS_HEADER: &str = "skep-log-details";
/// Maximum size of the log attributes sent in [`DETAILS_HEADER`]. Larger ones are omitted, because the manager would
/// reject a response with such a large header.
const DETAILS_BYTES_MAX: usize = 64 << 10;

/// Streams a local container's log lines to the manager that requested them.
pub(crate) async fn serve_log_lines(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let details = container_log_details(&*backend.engine.inspect_container(&name)?);
    let lines = backend.engine.container_logs(&name, parse_log_options(&query)?).await?;
    let format = LogFormat { tty: false, timestamps: true, details: false };
    let mut response = streaming_response(MULTIPLEXED_STREAM, log_body_stream(lines, String::new(), format));
    if details.len() <= DETAILS_BYTES_MAX {
        let details = HeaderValue::try_from(details).expect("log details are URL-encoded");
        response.headers_mut().insert(DETAILS_HEADER, details);
    }
    Ok(response)
}

/// Opens a stream of a task's log lines from the node that runs the task. Only a manager can call this.
///
/// # Errors
/// The node is unreachable or no longer has the container.
pub(crate) async fn open_remote_log(
    control: &ControlApi,
    task: &Task,
    options: &LogOptions,
) -> Result<RemoteLogStream> {
    let container = task.status.container.as_ref().map(|container| container.container_id.as_str());
    let container = container.ok_or_else(|| Error::invalid("the task has not been started yet"))?;
    let path = format!("/containers/{container}/log-lines?{}", log_query_string(options));
    open_log_stream(control, &task.node_id, &path).await
}

pub(super) async fn open_log_stream(control: &ControlApi, node: &NodeId, path: &str) -> Result<RemoteLogStream> {
    let response = http_get_from_node(control, node, &format!("/v{API_VERSION}{path}")).await?;
    if response.status() == StatusCode::OK {
        let details = response.headers().get(DETAILS_HEADER).map_or(&[][..], HeaderValue::as_bytes);
        // A space would end the details, and hide the task's id from the client.
        let details = details.iter().copied().filter(u8::is_ascii_graphic).map(char::from).collect();
        return Ok(RemoteLogStream { details, body: response.into_body().into_data_stream(), buffer: BytesMut::new() });
    }
    let status = response.status();
    let body = Limited::new(response.into_body(), ERROR_BYTES_MAX).collect().await;
    let body = body.map(|collected| collected.to_bytes()).unwrap_or_default();
    let error_body: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
    let message = error_body["message"].as_str().unwrap_or("the node's response is malformed").to_owned();
    Err(if status == StatusCode::NOT_FOUND { Error::not_found(message) } else { Error::internal(message) })
}

pub(super) fn log_query_string(options: &LogOptions) -> String {
    let mut query = url::form_urlencoded::Serializer::new(String::new());
    for (key, value) in [("stdout", options.stdout), ("stderr", options.stderr), ("follow", options.follow)] {
        query.append_pair(key, if value { "1" } else { "0" });
    }
    let time = |at: Timestamp| format!("{}.{:09}", at.0.div_euclid(1_000_000_000), at.0.rem_euclid(1_000_000_000));
    for (key, at) in [("since", options.since), ("until", options.until)] {
        if let Some(at) = at {
            query.append_pair(key, &time(at));
        }
    }
    if let Some(tail) = options.tail {
        query.append_pair("tail", &tail.to_string());
    }
    if let Some(pattern) = &options.pattern {
        query.append_pair("grep", pattern.as_str());
    }
    query.finish()
}

/// A stream of log lines from another node.
pub(crate) struct RemoteLogStream {
    /// The container's log attributes, as shown by `logs --details`; see [`container_log_details`].
    pub(crate) details: String,
    body: BodyDataStream,
    buffer: BytesMut,
}

impl RemoteLogStream {
    /// Returns the next log line, or `None` at the end of the log.
    ///
    /// # Errors
    /// The stream is interrupted or malformed.
    pub(crate) async fn next(&mut self) -> Result<Option<LogLine>> {
        loop {
            if let Some(line) = take_log_frame(&mut self.buffer)? {
                return Ok(Some(line));
            }
            match self.body.next().await {
                Some(Ok(data)) => self.buffer.extend_from_slice(&data),
                Some(Err(error)) => return Err(Error::unavailable(format!("the log stream was interrupted: {error}"))),
                None if self.buffer.is_empty() => return Ok(None),
                None => return Err(Error::unavailable("the log stream was interrupted")),
            }
        }
    }
}

/// Removes and parses the first frame in `buffer`. Returns `None` if the frame is incomplete, and the error that
/// a frame of stream 3 holds.
fn take_log_frame(buffer: &mut BytesMut) -> Result<Option<LogLine>> {
    let malformed = || Error::internal("the node's log stream is malformed");
    let Some((header, rest)) = buffer.split_at_checked(HEADER_BYTES) else { return Ok(None) };
    let stream = match header[0] {
        1 => Some(OutputStreamKind::Stdout),
        2 => Some(OutputStreamKind::Stderr),
        3 => None,
        _ => return Err(malformed()),
    };
    let length = u32::from_be_bytes([header[4], header[5], header[6], header[7]]) as usize;
    if length > LINE_BYTES_MAX {
        return Err(malformed());
    }
    if rest.len() < length {
        return Ok(None);
    }
    buffer.advance(HEADER_BYTES);
    let line: Bytes = buffer.split_to(length).freeze();
    let stream = stream.ok_or_else(|| Error::internal(String::from_utf8_lossy(&line)))?;
    let space = line.iter().position(|byte| *byte == b' ').ok_or_else(malformed)?;
    let time = std::str::from_utf8(&line[..space]).ok().and_then(Timestamp::parse_rfc3339);
    Ok(Some(LogLine { stream, at: time.ok_or_else(malformed)?, data: line.slice(space + 1..) }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::streaming_responses::encode_log_line;

    fn line(text: &str) -> LogLine {
        LogLine {
            stream: OutputStreamKind::Stderr,
            at: Timestamp(1_500_000_000_000_000_012),
            data: text.to_owned().into(),
        }
    }

    #[test]
    fn lines_survive_the_way_in_pieces() {
        let format = LogFormat { tty: false, timestamps: true, details: false };
        let sent = [line("one\n"), line("t w o"), line("")];
        let bytes: Vec<u8> = sent.iter().flat_map(|line| encode_log_line(line, "", format).to_vec()).collect();
        let mut buffer = BytesMut::new();
        let mut got = Vec::new();
        for byte in bytes {
            buffer.extend_from_slice(&[byte]);
            got.extend(take_log_frame(&mut buffer).unwrap());
        }
        assert_eq!(got, sent);
        assert!(buffer.is_empty());
    }

    #[test]
    fn foreign_bytes_are_refused() {
        for bad in
            [&[9, 0, 0, 0, 0, 0, 0, 1, 65][..], &[1, 0, 0, 0, 255, 0, 0, 0][..], &[1, 0, 0, 0, 0, 0, 0, 1, 65][..]]
        {
            assert!(take_log_frame(&mut BytesMut::from(bad)).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn options_become_a_query_that_reads_back() {
        let options = LogOptions {
            stdout: true,
            stderr: false,
            follow: true,
            since: Some(Timestamp(1_500_000_000_000_000_012)),
            until: None,
            tail: Some(3),
            pattern: skep_engine::container::LogPattern::new("a&b +%").ok(),
        };
        assert_eq!(parse_log_options(&QueryParams::parse(&log_query_string(&options))).unwrap(), options);
    }
}
