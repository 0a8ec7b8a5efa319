//! Pure functions that rewrite request and response headers for the next hop.

use http::header::{self, HeaderName};
use http::request::Parts;
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderMap, HeaderValue, Method, Uri, Version};
use std::net::IpAddr;

pub(crate) const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(crate) const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
pub(crate) const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
pub(crate) const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
pub(crate) const FORWARDED_USER: HeaderName = HeaderName::from_static("x-forwarded-user");
/// The header that counts the proxies a request has passed through. Sent only between proxies.
const HOPS: HeaderName = HeaderName::from_static("skep-hops");
/// The response header with which a proxy tells another that it has no task for the request's route.
pub(crate) const NO_LOCAL_TASK: HeaderName = HeaderName::from_static("skep-no-local-task");
/// The response headers with which the last proxy tells the first what to write into the access log.
const REPORTED_TASK: HeaderName = HeaderName::from_static("skep-task");
const REPORTED_ERROR: HeaderName = HeaderName::from_static("skep-error");

/// Maximum number of headers in a client's request or a task's response.
pub(crate) const HEADERS_MAX: usize = 512;
/// The same limit between two proxies, which add headers of their own.
pub(crate) const PEER_HEADERS_MAX: usize = HEADERS_MAX + 16;
/// Media types of responses that a server keeps open for as long as the client stays.
const STREAM_TYPES: [&str; 4] =
    ["text/event-stream", "multipart/x-mixed-replace", "application/stream+json", "application/json;stream=watch"];

/// Where a request began, before all fronts and proxies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Origin {
    pub(crate) client: IpAddr,
    pub(crate) is_https: bool,
}

impl Origin {
    pub(crate) fn scheme(self) -> &'static str {
        if self.is_https { "https" } else { "http" }
    }
}

/// What the rewriting of a request's head depends on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Hop {
    pub(crate) origin: Origin,
    pub(crate) is_from_peer: bool,
    /// Whether the route's tasks speak HTTP/2.
    pub(crate) wants_http2: bool,
}

/// What the last proxy knows about a request, for the access log.
#[derive(Debug, Default)]
pub(crate) struct Report {
    pub(crate) task: Option<HeaderValue>,
    pub(crate) error: Option<HeaderValue>,
}

/// The properties of a request that determine its routing.
#[derive(Debug, PartialEq)]
pub(crate) struct RequestRoutingInfo {
    pub(crate) origin: Origin,
    pub(crate) hops: u8,
    pub(crate) is_grpc: bool,
    /// Whether the request is sent on as HTTP/2.
    pub(crate) is_http2: bool,
    pub(crate) is_upgrade: bool,
}

/// Returns the host and port that a request is addressed to, or `None` if the request names no host or more than one.
pub(crate) fn request_authority(head: &Parts) -> Option<Authority> {
    let mut given = head.headers.get_all(header::HOST).iter();
    let of_header =
        || given.next().filter(|_| given.next().is_none()).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    head.uri.authority().cloned().or_else(of_header).filter(|authority| !authority.as_str().contains('@'))
}

/// Normalizes a host name for route lookup: lowercase, without a trailing dot.
pub(crate) fn normalize_host_name(host: &str) -> String {
    host.trim_end_matches('.').to_ascii_lowercase()
}

/// Rewrites a request head for the backend. Forwarding headers set by the client are replaced, so it cannot spoof its
/// address.
pub(crate) fn rewrite_request_head(head: &mut Parts, authority: Authority, hop: Hop) -> Option<RequestRoutingInfo> {
    let is_grpc = is_grpc(head);
    let headers = &mut head.headers;
    let text = |name| headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
    let is_upgrade = head.version == Version::HTTP_11 && text(header::UPGRADE).is_some_and(is_allowed_upgrade);
    let is_http2 = is_grpc || (hop.wants_http2 && !is_upgrade);
    let hops = if hop.is_from_peer { text(HOPS)?.parse().ok()? } else { 0 };
    remove_hop_by_hop_headers(headers, is_upgrade);
    let host = HeaderValue::from_str(authority.as_str()).ok()?;
    if !hop.is_from_peer {
        remove_headers_where(headers, is_forwarding_header);
        let address = HeaderValue::try_from(hop.origin.client.to_string()).ok()?;
        headers.insert(FORWARDED_FOR, address.clone());
        headers.insert(REAL_IP, address);
        headers.insert(FORWARDED_HOST, host.clone());
        headers.insert(FORWARDED_PROTO, HeaderValue::from_static(hop.origin.scheme()));
        let default_port = HeaderValue::from_static(if hop.origin.is_https { "443" } else { "80" });
        headers.insert(FORWARDED_PORT, authority.port_u16().map_or(default_port, HeaderValue::from));
        let via = if head.version == Version::HTTP_2 { "2.0 skep" } else { "1.1 skep" };
        headers.append(header::VIA, HeaderValue::from_static(via));
    }
    let path = encode_query(head.uri.path_and_query()?)?;
    join_cookies(headers)?;
    if is_http2 {
        headers.remove(header::HOST);
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
        head.uri = Uri::builder().scheme(Scheme::HTTP).authority(authority).path_and_query(path).build().ok()?;
        head.version = Version::HTTP_2;
    } else {
        headers.insert(header::HOST, host);
        head.uri = path.into();
        head.version = Version::HTTP_11;
    }
    Some(RequestRoutingInfo { origin: hop.origin, hops, is_grpc, is_http2, is_upgrade })
}

/// Percent-encodes a query's bytes outside ASCII, as a browser does. curl sends them raw, and many servers refuse that.
fn encode_query(target: &PathAndQuery) -> Option<PathAndQuery> {
    let Some(query) = target.query().filter(|query| !query.is_ascii()) else { return Some(target.clone()) };
    format!("{}?{}", target.path(), encode_non_ascii(query)).try_into().ok()
}

pub(crate) fn encode_non_ascii(text: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii() {
            encoded.push(byte.into());
        } else {
            encoded.push_str(&format!("%{byte:02X}"));
        }
    }
    encoded
}

/// Whether this is the head of a CORS preflight, which browsers send without credentials.
pub(crate) fn is_preflight(head: &Parts) -> bool {
    head.method == Method::OPTIONS
        && head.headers.contains_key(header::ORIGIN)
        && head.headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD)
        && !head.headers.contains_key(header::UPGRADE)
        // Some frameworks would take the request for one with the method that such a header names.
        && !head.headers.keys().any(|name| name.as_str().starts_with('x') && name.as_str().contains("method"))
}

pub(crate) fn is_grpc(head: &Parts) -> bool {
    let kind = head.headers.get(header::CONTENT_TYPE).map_or(&b""[..], HeaderValue::as_bytes);
    head.version == Version::HTTP_2
        && kind.starts_with(b"application/grpc")
        && !kind.starts_with(b"application/grpc-web")
}

/// Removes the header `name`, which is in lower case, also where it is spelt with underscores.
pub(crate) fn remove_every_spelling(headers: &mut HeaderMap, name: &str) {
    remove_headers_where(headers, |own| own.len() == name.len() && begins_in_any_spelling(own, name));
}

fn remove_headers_where(headers: &mut HeaderMap, is_unwanted: impl Fn(&str) -> bool) {
    let unwanted: Vec<HeaderName> = headers.keys().filter(|name| is_unwanted(name.as_str())).cloned().collect();
    for name in unwanted {
        headers.remove(name);
    }
}

/// Underscores are treated as hyphens, because CGI-style servers do not distinguish them.
fn begins_in_any_spelling(name: &str, start: &str) -> bool {
    let plain = |byte| if byte == b'_' { b'-' } else { byte };
    name.len() >= start.len() && name.bytes().zip(start.bytes()).all(|(own, wanted)| plain(own) == plain(wanted))
}

/// Replaces whatever report a task has put into its response with the task's id.
pub(crate) fn report_task(headers: &mut HeaderMap, task: &HeaderValue) {
    headers.remove(REPORTED_ERROR);
    headers.insert(REPORTED_TASK, task.clone());
}

pub(crate) fn report_error(headers: &mut HeaderMap, explanation: &str) {
    if let Ok(value) = HeaderValue::try_from(explanation.replace(char::is_control, " ")) {
        headers.insert(REPORTED_ERROR, value);
    }
}

/// Removes the report, which is not for the client.
pub(crate) fn take_report(headers: &mut HeaderMap) -> Report {
    Report { task: headers.remove(REPORTED_TASK), error: headers.remove(REPORTED_ERROR) }
}

/// Whether a client may switch to one of the `protocols`. After a switch to another version of HTTP, such as `h2c`, its
/// requests would bypass the routes.
fn is_allowed_upgrade(protocols: &str) -> bool {
    protocols.split(',').all(|protocol| {
        let protocol = protocol.trim().to_ascii_lowercase();
        let name = protocol.split('/').next().unwrap_or_default();
        !name.starts_with("h2") && !matches!(name, "" | "http" | "tls")
    })
}

/// Sets the headers that depend on whether the next hop is another node's proxy or a task.
pub(crate) fn address_to_backend(headers: &mut HeaderMap, facts: &RequestRoutingInfo, is_node: bool) {
    if is_node {
        headers.insert(HOPS, u16::from(facts.hops.saturating_add(1)).into());
        // Otherwise the other proxy would drop the response's trailers.
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
    } else {
        headers.remove(HOPS);
        if !facts.is_http2 {
            headers.remove(header::TE);
        }
    }
}

/// Whether the body has a transfer coding that the proxy cannot remove (RFC 9112, 6.1).
pub(crate) fn has_unknown_transfer_coding(headers: &HeaderMap) -> bool {
    let values = headers.get_all(header::TRANSFER_ENCODING).iter();
    let mut codings = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b',')).map(<[u8]>::trim_ascii);
    // `identity` is obsolete, and changes nothing.
    codings.any(|coding| ![&b"chunked"[..], b"identity", b""].iter().any(|known| coding.eq_ignore_ascii_case(known)))
}

/// Whether a response has no end of its own, like server-sent events.
pub(crate) fn is_stream(headers: &HeaderMap) -> bool {
    let Some(kind) = headers.get(header::CONTENT_TYPE).map(HeaderValue::as_bytes) else { return false };
    STREAM_TYPES
        .iter()
        .any(|stream| kind.get(..stream.len()).is_some_and(|start| start.eq_ignore_ascii_case(stream.as_bytes())))
}

/// Returns `uri` with a new path and the same query.
pub(crate) fn replace_uri_path(uri: &Uri, mut path: String) -> Option<Uri> {
    path.extend(uri.query().into_iter().flat_map(|query| ["?", query]));
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(path.try_into().ok()?);
    Uri::from_parts(parts).ok()
}

/// Returns whether `name` is a header that only a proxy may set, such as `X-Forwarded-For`.
fn is_forwarding_header(name: &str) -> bool {
    name == "forwarded"
        || ["x-forwarded-", "x-real-ip", "skep-hops"].into_iter().any(|start| begins_in_any_spelling(name, start))
}

/// Joins `Cookie` headers into one. HTTP/2 may send each cookie separately, but HTTP/1.1 allows only one header (RFC
/// 9113, 8.2.3).
fn join_cookies(headers: &mut HeaderMap) -> Option<()> {
    if headers.get_all(header::COOKIE).iter().nth(1).is_some() {
        let cookies: Vec<&[u8]> = headers.get_all(header::COOKIE).iter().map(HeaderValue::as_bytes).collect();
        let joined = HeaderValue::from_bytes(&cookies.join(&b"; "[..])).ok()?;
        headers.insert(header::COOKIE, joined);
    }
    Some(())
}

/// Removes hop-by-hop headers (RFC 9110, 7.6.1), except those needed for an upgrade.
pub(crate) fn remove_hop_by_hop_headers(headers: &mut HeaderMap, is_upgrade: bool) {
    let upgrade = headers.remove(header::UPGRADE).filter(|_| is_upgrade);
    let listed = headers.get_all(header::CONNECTION).iter().filter_map(|value| value.to_str().ok());
    let listed: Vec<HeaderName> =
        listed.flat_map(|value| value.split(',')).filter_map(|name| name.trim().parse().ok()).collect();
    // If both headers are present, the chunked encoding determined the length. hyper frames the body again.
    if headers.remove(header::TRANSFER_ENCODING).is_some() {
        headers.remove(header::CONTENT_LENGTH);
    }
    let others =
        ["keep-alive", "proxy-connection", "proxy-authorization", "proxy-authenticate"].map(HeaderName::from_static);
    for name in listed.into_iter().chain([header::CONNECTION, header::TE]).chain(others) {
        headers.remove(name);
    }
    if let Some(upgrade) = upgrade {
        headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(header::UPGRADE, upgrade);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rewritten(version: Version, given: &[(&str, &str)], is_peer: bool) -> Option<(RequestRoutingInfo, Vec<String>)> {
        let request = given
            .iter()
            .fold(http::Request::get("/a?b").version(version), |request, (name, value)| request.header(*name, *value));
        let (mut head, ()) = request.body(()).unwrap().into_parts();
        let authority = request_authority(&head)?;
        let origin = Origin { client: "192.0.2.7".parse().unwrap(), is_https: true };
        let facts =
            rewrite_request_head(&mut head, authority, Hop { origin, is_from_peer: is_peer, wants_http2: false })?;
        let mut lines: Vec<String> =
            head.headers.iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap())).collect();
        lines.sort();
        Some((facts, lines))
    }

    #[test]
    fn only_another_proxy_is_believed_who_the_client_is() {
        let given = [
            ("host", "app.example"),
            ("x-real-ip", "10.0.0.1"),
            ("x_forwarded_for", "10.0.0.1"),
            ("forwarded", "for=10.0.0.1"),
            ("skep-hops", "1"),
            ("connection", "x-forwarded-for, private, upgrade"),
            ("private", "1"),
            ("proxy-authorization", "Basic eDp5"),
            ("upgrade", "h2c"),
            ("cookie", "a=1"),
            ("cookie", "b=2"),
        ];
        let (facts, lines) = rewritten(Version::HTTP_11, &given, false).unwrap();
        assert_eq!((facts.hops, facts.is_http2, facts.is_upgrade), (0, false, false));
        let expected = [
            "cookie: a=1; b=2",
            "host: app.example",
            "via: 1.1 skep",
            "x-forwarded-for: 192.0.2.7",
            "x-forwarded-host: app.example",
            "x-forwarded-port: 443",
            "x-forwarded-proto: https",
            "x-real-ip: 192.0.2.7",
        ];
        assert_eq!(lines, expected);
        let (facts, lines) = rewritten(Version::HTTP_11, &given, true).unwrap();
        assert!(facts.hops == 1 && lines.contains(&"x-real-ip: 10.0.0.1".to_owned()));
    }

    #[test]
    fn any_upgrade_passes_except_to_http() {
        for protocols in ["websocket", "WebSocket", "tcp", "tailscale-control-protocol", "SPDY/3.1", "a, b"] {
            assert!(is_allowed_upgrade(protocols), "{protocols}");
        }
        for protocols in ["", "h2c", "H2C-14", "websocket, h2c", "HTTP/2.0", "TLS/1.2, HTTP/1.1"] {
            assert!(!is_allowed_upgrade(protocols), "{protocols}");
        }
    }

    #[test]
    fn a_request_needs_one_plain_host() {
        for hosts in [&[][..], &[("host", "a"), ("host", "b")], &[("host", "user@a")], &[("host", "a/b")]] {
            assert!(rewritten(Version::HTTP_11, hosts, false).is_none(), "{hosts:?}");
        }
    }
}
