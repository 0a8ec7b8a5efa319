//! The responses that the proxy generates itself when it cannot forward a request.

use crate::path_routing::RouteError;
use crate::response_body::ResponseBody;
use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};

/// A backend's response, or one of the proxy's own.
pub(crate) type ProxyResponse = Response<ResponseBody>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ProxyError {
    pub(crate) status: StatusCode,
    /// The explanation for the client.
    pub(crate) text: &'static str,
    /// The details for the log. They name internal addresses, so the client does not get them.
    pub(crate) cause: String,
}

pub(crate) const MALFORMED: ProxyError = error(StatusCode::BAD_REQUEST, "the request names no single host, or no path");
pub(crate) const BROKEN_BODY: ProxyError =
    error(StatusCode::BAD_REQUEST, "the request body is malformed or incomplete");
pub(crate) const AMBIGUOUS: ProxyError =
    error(StatusCode::BAD_REQUEST, "the path has an encoded dot segment or separator that could leave its route");
pub(crate) const UNAUTHORIZED: ProxyError = error(StatusCode::UNAUTHORIZED, "a user name and password are required");
pub(crate) const FORBIDDEN: ProxyError = error(StatusCode::FORBIDDEN, "the client's address is not allowed");
pub(crate) const TOO_MANY_LOGINS: ProxyError =
    error(StatusCode::TOO_MANY_REQUESTS, "too many passwords are waiting to be checked");
pub(crate) const OVER_SHARE: ProxyError =
    error(StatusCode::TOO_MANY_REQUESTS, "the server is full, and this address has the most requests open");
pub(crate) const MAINTENANCE: ProxyError =
    error(StatusCode::SERVICE_UNAVAILABLE, "the service is down for maintenance");
pub(crate) const NO_AUTH_SERVICE: ProxyError =
    error(StatusCode::SERVICE_UNAVAILABLE, "the authentication service cannot be reached");
pub(crate) const NO_ROUTE: ProxyError = error(StatusCode::NOT_FOUND, "no service has this host name and path");
pub(crate) const TOO_LARGE: ProxyError =
    error(StatusCode::PAYLOAD_TOO_LARGE, "the request body is larger than this service accepts");
pub(crate) const TOO_MANY_HEADERS: ProxyError =
    error(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, "the request has too many headers");
pub(crate) const UNKNOWN_CODING: ProxyError =
    error(StatusCode::NOT_IMPLEMENTED, "chunked is the only supported transfer coding");
pub(crate) const NO_RESPONSE: ProxyError = error(StatusCode::BAD_GATEWAY, "the service sent no response");
pub(crate) const BAD_RESPONSE: ProxyError =
    error(StatusCode::BAD_GATEWAY, "the service sent a response that cannot be forwarded");
pub(crate) const NO_TASK: ProxyError = error(StatusCode::SERVICE_UNAVAILABLE, "no task of this service is running");
pub(crate) const TOO_SLOW: ProxyError = error(StatusCode::GATEWAY_TIMEOUT, "the service did not respond in time");

const fn error(status: StatusCode, text: &'static str) -> ProxyError {
    ProxyError { status, text, cause: String::new() }
}

impl ProxyError {
    pub(crate) fn because(self, cause: impl Into<String>) -> Self {
        Self { cause: cause.into(), ..self }
    }

    /// Whether the service is at fault, and not the client.
    pub(crate) fn is_gateway_error(&self) -> bool {
        matches!(self.status.as_u16(), 502..=504)
    }

    /// Describes the error for the operator.
    pub(crate) fn explanation(&self) -> String {
        if self.cause.is_empty() { self.text.to_owned() } else { format!("{}: {}", self.text, self.cause) }
    }

    pub(crate) fn into_response(self) -> ProxyResponse {
        let mut response = text_response(self.status, format!("{}: {}\n", self.status, self.text));
        if self.status == StatusCode::UNAUTHORIZED {
            let challenge = HeaderValue::from_static(r#"Basic realm="restricted", charset="UTF-8""#);
            response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
        }
        response
    }

    /// Returns the user's error page, unchanged, with the error's status.
    pub(crate) fn into_page(self, html: Bytes) -> ProxyResponse {
        let mut response = Response::new(html.into());
        *response.status_mut() = self.status;
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
        response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        response
    }
}

impl From<RouteError> for ProxyError {
    fn from(error: RouteError) -> Self {
        match error {
            RouteError::NoRoute => NO_ROUTE,
            RouteError::Ambiguous => AMBIGUOUS,
        }
    }
}

pub(crate) fn text_response(status: StatusCode, text: String) -> ProxyResponse {
    let mut response = Response::new(Bytes::from(text).into());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response
}
