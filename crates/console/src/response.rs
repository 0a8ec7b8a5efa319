//! Helpers for HTTP responses, and errors in the Docker API's JSON format.

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use serde_json::{Value, json};
use std::io;
use std::time::Duration;

/// Timeout for reading a whole body.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) type Body = UnsyncBoxBody<Bytes, io::Error>;
pub(crate) type HttpResponse = Response<Body>;
pub(crate) type HttpResult<T = HttpResponse> = Result<T, HttpError>;

#[derive(Debug)]
pub(crate) struct HttpError(pub(crate) StatusCode, pub(crate) String);

pub(crate) fn http_error<T>(status: StatusCode, message: &str) -> HttpResult<T> {
    Err(HttpError(status, message.to_owned()))
}

impl HttpError {
    /// Creates a 502 error for a failure to reach the daemon or to run a command.
    pub(crate) fn bad_gateway(error: impl std::fmt::Display) -> Self {
        Self(StatusCode::BAD_GATEWAY, format!("{error:#}"))
    }

    pub(crate) fn into_response(self) -> HttpResponse {
        let mut answer = json_response(&json!({"message": self.1}));
        *answer.status_mut() = self.0;
        answer
    }
}

pub(crate) fn bytes_to_body(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

pub(crate) fn streaming_body(chunks: impl Stream<Item = io::Result<Bytes>> + Send + 'static) -> Body {
    StreamBody::new(chunks.map(|piece| piece.map(Frame::data))).boxed_unsync()
}

pub(crate) fn body_to_chunk_stream(body: Incoming) -> impl Stream<Item = io::Result<Bytes>> {
    body.map_err(io::Error::other).into_data_stream()
}

pub(crate) fn response_with_content_type(kind: &'static str, body: Body) -> HttpResponse {
    let mut answer = Response::new(body);
    answer.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    answer
}

pub(crate) fn json_response(value: &Value) -> HttpResponse {
    response_with_content_type("application/json", bytes_to_body(value.to_string()))
}

pub(crate) async fn read_body_with_limit(body: Incoming, bytes_max: usize) -> HttpResult<Bytes> {
    match tokio::time::timeout(BODY_TIMEOUT, Limited::new(body, bytes_max).collect()).await {
        Ok(Ok(whole)) => Ok(whole.to_bytes()),
        _ => http_error(
            StatusCode::PAYLOAD_TOO_LARGE,
            &format!("the request body is incomplete, or has more than {bytes_max} bytes"),
        ),
    }
}
