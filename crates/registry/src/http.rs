//! Sends HTTP requests and reads response bodies, with timeouts and size limits.

use crate::error::{RegistryError, RegistryResult};
use bytes::Bytes;
use reqwest::{RequestBuilder, Response};
use std::error::Error as _;
use std::time::Duration;

/// How long a transfer may go without receiving a byte.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends a request with the idle timeout. `url` is used in error messages.
pub(crate) async fn send_with_timeout(request: RequestBuilder, url: &str) -> RegistryResult<Response> {
    let outcome = tokio::time::timeout(IDLE_TIMEOUT, request.send()).await;
    outcome.map_err(|_| idle_timeout_error(url))?.map_err(|e| unreachable_error(url, &e))
}

/// Reads a whole body of limited size.
pub(crate) async fn read_body(mut response: Response, limit: u64, url: &str) -> RegistryResult<Vec<u8>> {
    let mut bytes = Vec::new();
    while let Some(chunk) = read_chunk(&mut response, url).await? {
        if (bytes.len() + chunk.len()) as u64 > limit {
            return Err(RegistryError::invalid_content(format!(
                "the response from {url} is larger than {limit} bytes"
            )));
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

/// Reads the next chunk of a response body, with the idle timeout.
pub async fn read_chunk(response: &mut Response, url: &str) -> RegistryResult<Option<Bytes>> {
    let chunk = tokio::time::timeout(IDLE_TIMEOUT, response.chunk()).await;
    chunk.map_err(|_| idle_timeout_error(url))?.map_err(|e| unreachable_error(url, &e))
}

pub(crate) fn idle_timeout_error(url: &str) -> RegistryError {
    RegistryError::Unreachable(format!("{url}: no data received for {} seconds", IDLE_TIMEOUT.as_secs()))
}

pub(crate) fn unreachable_error(url: &str, error: &reqwest::Error) -> RegistryError {
    if error.is_redirect() {
        let why = format!("Get \"{url}\": too many redirects");
        return RegistryError::Other(skep_model::Error::internal(why));
    }
    let causes = format_root_causes(error);
    if causes.contains("InvalidContentType") {
        return RegistryError::Unreachable(format!("Get \"{url}\": http: server gave HTTP response to HTTPS client"));
    }
    RegistryError::Unreachable(format!("Get \"{url}\": {causes}"))
}

/// Formats the innermost causes of an HTTP error. The outer causes are left out, because they only say "error sending
/// request".
pub(crate) fn format_root_causes(error: &reqwest::Error) -> String {
    if let Some(reason) = skep_http_client::proxy_failure_reason(error) {
        return reason;
    }
    let mut texts: Vec<String> = Vec::new();
    let mut at = error.source();
    while let Some(cause) = at {
        texts.push(cause.to_string());
        at = cause.source();
    }
    match texts.as_slice() {
        [] => error.to_string(),
        [only] => only.clone(),
        [.., before, last] if before.contains(last.as_str()) => before.clone(),
        [.., before, last] => format!("{before}: {last}"),
    }
}
