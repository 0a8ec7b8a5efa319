//! Streaming container endpoints: attach, logs and wait.

use crate::backend::ApiBackend;
use crate::detach_keys::DetachKeyDetector;
use crate::error::{ApiError, HandlerResult};
use crate::extractors::{NameParam, QueryParams};
use crate::log_details::container_log_details;
use crate::log_query::parse_log_options;
use crate::streaming_responses::{
    AttachStreamOptions, LogFormat, log_body_stream, serve_attach_stream, stream_content_type, streaming_response,
};
use crate::version::ApiVersion;
use axum::Extension;
use axum::extract::{Request, State};
use axum::response::Response;
use bytes::Bytes;
use futures_util::stream;
use serde_json::json;
use skep_engine::container::{AttachOptions, WaitCondition, WaitResult};
use skep_model::{Error, Result};
use std::time::Duration;

/// How long stored output is held back after the response headers of `attach`. Docker's SDK for Python discards what it
/// receives in one read with the headers, and the protocol has no signal that a client has read them.
const STORED_OUTPUT_DELAY: Duration = Duration::from_millis(20);

pub(crate) async fn attach_to_container(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
    Extension(version): Extension<ApiVersion>,
    request: Request,
) -> Result<Response, ApiError> {
    let keys = DetachKeyDetector::parse(query.get("detachKeys"))?;
    let options = AttachOptions {
        stdin: query.get_bool("stdin"),
        stdout: query.get_bool("stdout"),
        stderr: query.get_bool("stderr"),
        logs: query.get_bool("logs"),
        stream: query.get_bool("stream"),
    };
    let has_logs = options.logs;
    let attached = backend.engine.attach_to_container(&name, options).await?;
    let conversation = AttachStreamOptions { tty: attached.tty, keys, version };
    let streams = async move {
        if has_logs {
            tokio::time::sleep(STORED_OUTPUT_DELAY).await;
        }
        attached
    };
    Ok(serve_attach_stream(request, conversation, streams).await)
}

pub(crate) async fn stream_container_logs(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
    Extension(version): Extension<ApiVersion>,
) -> HandlerResult {
    let options = parse_log_options(&query)?;
    let info = backend.engine.inspect_container(&name)?;
    let tty = info.config.tty;
    let format = LogFormat { tty, timestamps: query.get_bool("timestamps"), details: query.get_bool("details") };
    let lines = backend.engine.container_logs(&name, options).await?;
    Ok(streaming_response(
        stream_content_type(tty, version),
        log_body_stream(lines, container_log_details(&info), format),
    ))
}

/// Waits for a container. The headers are sent immediately, so that the client knows the wait is registered before it
/// starts the container. The body follows when the condition is met.
pub(crate) async fn wait_for_container(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let condition = match query.get("condition") {
        "" | "not-running" => WaitCondition::NotRunning,
        "next-exit" => WaitCondition::NextExit,
        "removed" => WaitCondition::Removed,
        other => return Err(Error::invalid(format!("invalid condition: {other:?}")).into()),
    };
    let result = backend.engine.wait_for_container(&name, condition)?;
    let body = stream::once(async move { encode_wait_result(&result.await) });
    Ok(streaming_response("application/json", body))
}

fn encode_wait_result(result: &WaitResult) -> Bytes {
    let mut line = json!({ "StatusCode": result.exit_code });
    if !result.error.is_empty() {
        line["Error"] = json!({ "Message": result.error });
    }
    format!("{line}\n").into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::Timestamp;

    #[test]
    fn log_options_are_read() {
        let options =
            parse_log_options(&QueryParams::parse("stdout=1&follow=1&tail=10&since=1500000000&until=0")).unwrap();
        assert_eq!((options.follow, options.tail, options.until), (true, Some(10), None));
        assert_eq!(options.since, Some(Timestamp(1_500_000_000_000_000_000)));
        assert_eq!(parse_log_options(&QueryParams::parse("stderr=1&tail=all")).unwrap().tail, None);
        let text = parse_log_options(&QueryParams::parse("follow=1")).unwrap_err().message;
        assert_eq!(text, "Bad parameters: you must choose at least one stream");
        assert!(parse_log_options(&QueryParams::parse("stdout=1&since=yesterday")).is_err());
    }

    #[test]
    fn a_wait_ends_with_code_and_error() {
        let line = |error: &str| encode_wait_result(&WaitResult { exit_code: 4, error: error.into() });
        assert_eq!(line(""), "{\"StatusCode\":4}\n");
        assert!(line("oom").ends_with(b"\n") && line("oom").windows(3).any(|w| w == b"oom"));
    }
}
