//! The successful responses that the proxy generates itself: health checks, ACME challenges and redirects.

use crate::error_response::{MALFORMED, ProxyError, ProxyResponse, text_response};
use crate::headers::encode_non_ascii;
use http::request::Parts;
use http::{HeaderValue, StatusCode, Uri, header};
use skep_model::https_routing::{CHALLENGE_PATH, HEALTH_PATH};

const TOKEN_LENGTH_MAX: usize = 256;

/// Tells a load balancer that this node's proxy serves clients.
pub(crate) fn answer_health_check(head: &Parts) -> Option<ProxyResponse> {
    (head.uri.path() == HEALTH_PATH).then(|| text_response(StatusCode::OK, "ok\n".into()))
}

/// Returns the response to an HTTP-01 challenge, if `path` is one. It only authorises the swarm's ACME account for the
/// host, so any node can send it for any token.
pub(crate) fn answer_acme_challenge(thumbprint: &str, path: &str) -> Option<ProxyResponse> {
    let token = path.strip_prefix(CHALLENGE_PATH)?;
    let is_token = (1..=TOKEN_LENGTH_MAX).contains(&token.len())
        && token.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    (is_token && !thumbprint.is_empty()).then(|| text_response(StatusCode::OK, format!("{token}.{thumbprint}")))
}

pub(crate) fn redirect_to_https(host: &str, uri: &Uri) -> Result<ProxyResponse, ProxyError> {
    let path = uri.path_and_query().map(|path| path.as_str()).filter(|path| path.starts_with('/')).unwrap_or("/");
    redirect(StatusCode::PERMANENT_REDIRECT, &format!("https://{host}{path}"))
}

pub(crate) fn redirect(status: StatusCode, location: &str) -> Result<ProxyResponse, ProxyError> {
    let location = HeaderValue::try_from(encode_non_ascii(location)).map_err(|_| MALFORMED)?;
    let mut response = text_response(status, String::new());
    response.headers_mut().insert(header::LOCATION, location);
    Ok(response)
}
