//! Forward authentication: asks another service whether a request may pass.

use crate::backend::BackendLease;
use crate::budget::RequestClaim;
use crate::error_response::{MALFORMED, NO_AUTH_SERVICE, NO_ROUTE, ProxyError};
use crate::headers::{self, Origin, RequestRoutingInfo};
use crate::proxy_state::ProxyState;
use crate::request_body::RequestBody;
use crate::retries::Forwarding;
use crate::route_policy::AuthService;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Request, Response, header};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use std::sync::Arc;

/// How much of an accepting response's body is read, so that its connection can be reused.
const BODY_BYTES_MAX: usize = 64 * 1024;
/// The client's headers that describe its own body or connection, or that would make the service respond with a part of
/// its page or none.
const OMITTED_HEADERS: [header::HeaderName; 9] = [
    header::CONNECTION,
    header::UPGRADE,
    header::TE,
    header::TRAILER,
    header::EXPECT,
    header::CONTENT_LENGTH,
    header::RANGE,
    header::IF_NONE_MATCH,
    header::IF_MODIFIED_SINCE,
];

pub(crate) enum Verdict {
    /// `set_cookies` is for the client, because the service may have renewed its session.
    Pass { set_cookies: Vec<HeaderValue> },
    /// The service's response is for the client, such as a redirect to the login page.
    Deny(Box<Response<Incoming>>, BackendLease),
}

/// Asks about the request `head`, which has its forwarding headers and none that name a user. If it passes, it gets
/// those.
pub(crate) async fn ask(
    state: &ProxyState,
    claim: &Arc<RequestClaim>,
    auth: &AuthService,
    head: &mut Parts,
    origin: Origin,
) -> Result<Verdict, ProxyError> {
    let mut request = Request::new(RequestBody::default());
    *request.headers_mut() = describe_request(head, origin, &auth.host).ok_or(MALFORMED)?;
    *request.uri_mut() = auth.target.clone();
    let path = auth.target.path();
    let policy = state.routing_table().ok_or(NO_ROUTE)?.find_route(&auth.host, path)?.0.policy.clone();
    let facts = RequestRoutingInfo { origin, hops: 0, is_grpc: false, is_http2: false, is_upgrade: false };
    let forwarding = Forwarding {
        state,
        claim,
        host: &auth.host,
        path,
        facts: &facts,
        policy: &policy,
        sticky_task: None,
        is_repeatable: true,
        last_backend: Default::default(),
    };
    let (response, lease) = Box::pin(forwarding.send(request)).await?;
    if !response.status().is_success() {
        return Ok(Verdict::Deny(Box::new(response), lease));
    }
    let (verdict, body) = response.into_parts();
    // The head has decided. A body that is broken or too long only costs the connection.
    let mut body = Limited::new(body, BODY_BYTES_MAX);
    while let Some(Ok(_)) = body.frame().await {}
    for name in &auth.headers {
        for value in verdict.headers.get_all(name) {
            head.headers.append(name, value.clone());
        }
    }
    Ok(Verdict::Pass { set_cookies: verdict.headers.get_all(header::SET_COOKIE).iter().cloned().collect() })
}

/// Returns the headers of the request to the service. Services differ in where they read the method and the URL, and a
/// client must not be able to fill in any of these places.
fn describe_request(head: &Parts, origin: Origin, auth_host: &str) -> Option<HeaderMap> {
    let mut described = head.headers.clone();
    for name in OMITTED_HEADERS {
        described.remove(name);
    }
    let target = head.uri.path_and_query()?.as_str();
    let host = head.headers.get(headers::FORWARDED_HOST)?.to_str().ok()?;
    let url = format!("{}://{host}{target}", origin.scheme());
    for (name, value) in [
        ("host", auth_host),
        ("x-forwarded-method", head.method.as_str()),
        ("x-forwarded-uri", target),
        ("x-original-method", head.method.as_str()),
        ("x-original-uri", target),
        ("x-original-url", &url),
    ] {
        headers::remove_every_spelling(&mut described, name);
        described.insert(name, HeaderValue::from_str(value).ok()?);
    }
    Some(described)
}

/// Turns a failure to reach the service into an error that names it, and not the route's own tasks.
pub(crate) fn blame(error: ProxyError) -> ProxyError {
    if error == MALFORMED { error } else { NO_AUTH_SERVICE.because(error.explanation()) }
}
