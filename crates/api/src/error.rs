//! Errors as HTTP responses.

use axum::response::{IntoResponse, Response};
use http::{StatusCode, header};
use serde_json::json;
use skep_model::{Error, ErrorKind};

/// A handler error, sent as `{"message": ...}` with the HTTP status for its kind.
#[derive(Debug)]
pub(crate) struct ApiError(pub(crate) Error);

/// The result of a request handler.
pub(crate) type HandlerResult = Result<Response, ApiError>;

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        Self(error)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let status = error_kind_to_http_status(self.0.kind);
        if status == StatusCode::NOT_MODIFIED {
            return status.into_response();
        }
        if status == StatusCode::INTERNAL_SERVER_ERROR {
            tracing::warn!(error = %self.0, "request failed");
        } else {
            tracing::debug!(error = %redact_for_log(&self.0.message), "request refused");
        }
        json_reply(status, &json!({ "message": self.0.message }))
    }
}

/// The HTTP status clients expect for a kind of error.
pub(crate) fn error_kind_to_http_status(kind: ErrorKind) -> StatusCode {
    match kind {
        ErrorKind::NotFound => StatusCode::NOT_FOUND,
        ErrorKind::InvalidArgument => StatusCode::BAD_REQUEST,
        ErrorKind::Conflict => StatusCode::CONFLICT,
        ErrorKind::NotModified => StatusCode::NOT_MODIFIED,
        ErrorKind::Forbidden => StatusCode::FORBIDDEN,
        ErrorKind::Unauthenticated => StatusCode::UNAUTHORIZED,
        ErrorKind::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        ErrorKind::NotImplemented => StatusCode::NOT_IMPLEMENTED,
        ErrorKind::Internal => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// Builds a JSON response with a trailing newline, like Go's encoder.
pub(crate) fn json_reply(status: StatusCode, value: &impl serde::Serialize) -> Response {
    encoded_json_reply(status, serde_json::to_vec(value))
}

fn encoded_json_reply(status: StatusCode, encoded: serde_json::Result<Vec<u8>>) -> Response {
    match encoded {
        Ok(mut body) => {
            body.push(b'\n');
            (status, [(header::CONTENT_TYPE, "application/json")], body).into_response()
        }
        Err(error) => {
            tracing::error!(%error, "cannot encode a response");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}

/// Returns a 200 response with a JSON body.
pub(crate) fn ok_json(value: &impl serde::Serialize) -> HandlerResult {
    Ok(json_reply(StatusCode::OK, value))
}

/// Returns a 200 response with a JSON array. Each item is dropped once it is encoded, so a long list of large objects
/// is never in memory at once.
pub(crate) fn ok_json_list(items: impl Iterator<Item = impl serde::Serialize>) -> HandlerResult {
    let mut encoder = serde_json::Serializer::new(Vec::new());
    let encoded = serde::Serializer::collect_seq(&mut encoder, items);
    Ok(encoded_json_reply(StatusCode::OK, encoded.map(|()| encoder.into_inner())))
}

/// Returns a 204 No Content response.
pub(crate) fn no_content_response() -> HandlerResult {
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// Makes an error message safe to log by redacting anything that could be a credential from the request: join tokens,
/// unlock keys, URLs with a user name or a query string, and quoted text. Finally, everything after the first remaining
/// `=` is redacted too.
pub(crate) fn redact_for_log(message: &str) -> String {
    let rpc_description = message.strip_prefix("rpc error: code = ").and_then(|rest| rest.split_once(" desc = "));
    let mut message = rpc_description.map_or(message, |(_, description)| description).to_owned();
    // Parsers quote the value that they reject, and that value may itself contain quotes.
    if let Some((first, last)) = message.find(['"', '`']).zip(message.rfind(['"', '`'])) {
        let end = if first == last { message.len() } else { last + 1 };
        message.replace_range(first..end, "[redacted]");
    }
    let is_sensitive = |word: &str| {
        word.contains("SWMTKN") || word.contains("SWMKEY") || (word.contains("://") && word.contains(['@', '?']))
    };
    let words: Vec<&str> =
        message.split_whitespace().map(|word| if is_sensitive(word) { "[redacted]" } else { word }).collect();
    let text = words.join(" ");
    match text.split_once('=') {
        Some((before, _)) => format!("{before}=[redacted]"),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_have_the_statuses_clients_expect() {
        assert_eq!(error_kind_to_http_status(ErrorKind::NotFound), 404);
        assert_eq!(error_kind_to_http_status(ErrorKind::InvalidArgument), 400);
        assert_eq!(error_kind_to_http_status(ErrorKind::Conflict), 409);
        assert_eq!(error_kind_to_http_status(ErrorKind::Unavailable), 503);
        assert_eq!(error_kind_to_http_status(ErrorKind::NotImplemented), 501);
    }

    #[test]
    fn not_modified_has_no_body() {
        let reply = ApiError(Error::not_modified("x")).into_response();
        assert_eq!(reply.status(), 304);
        assert!(reply.headers().get(header::CONTENT_TYPE).is_none());
    }

    #[test]
    fn logged_messages_hold_no_credentials() {
        let check = |message: &str, expect: &str| assert_eq!(redact_for_log(message), expect);
        check("No such image: a@sha256:1", "No such image: a@sha256:1");
        check("invalid environment variable: =two words", "invalid environment variable: =[redacted]");
        check(r#"invalid type: string "hu"sh", expected a map"#, "invalid type: string [redacted], expected a map");
        check("rpc error: code = NotFound desc = no such service", "no such service");
        check("bad token SWMTKN-1-a", "bad token [redacted]");
        check("Get https://me:word@host/a failed", "Get [redacted] failed");
        check("Get https://host/a?key=b failed", "Get [redacted] failed");
    }
}
