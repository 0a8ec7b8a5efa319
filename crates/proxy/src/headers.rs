//! Pure functions that rewrite request and response headers for the next hop.

use http::header::{self, HeaderName};
use http::request::Parts;
use http::uri::{Authority, Scheme};
use http::{HeaderMap, HeaderValue, Uri, Version};
use std::net::IpAddr;

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
/// The header that counts the proxies a request has passed through. Sent only between proxies.
const HOPS: HeaderName = HeaderName::from_static("skep-hops");
/// The response header with which a proxy tells another that it has no task for the request's route.
pub(crate) const NO_LOCAL_TASK: HeaderName = HeaderName::from_static("skep-no-local-task");

/// Maximum number of headers in a client's request or a task's response.
pub(crate) const HEADERS_MAX: usize = 512;
/// The same limit between two proxies, which add headers of their own.
pub(crate) const PEER_HEADERS_MAX: usize = HEADERS_MAX + 16;
/// Media types of responses that a server keeps open for as long as the client stays.
const STREAM_TYPES: [&str; 4] =
    ["text/event-stream", "multipart/x-mixed-replace", "application/stream+json", "application/json;stream=watch"];

/// The remote end of an incoming connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RemotePeer {
    pub(crate) address: IpAddr,
    /// Whether the client is another node's proxy, as proven by the certificate that the swarm's proxies share.
    pub(crate) is_peer: bool,
}

/// The properties of a request that determine its routing.
#[derive(Debug, PartialEq)]
pub(crate) struct RequestRoutingInfo {
    pub(crate) client: IpAddr,
    pub(crate) hops: u8,
    pub(crate) is_grpc: bool,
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
pub(crate) fn rewrite_request_head(
    head: &mut Parts,
    authority: Authority,
    caller: RemotePeer,
) -> Option<RequestRoutingInfo> {
    let headers = &mut head.headers;
    let text = |name| headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
    let kind = text(header::CONTENT_TYPE).unwrap_or_default();
    let is_grpc = head.version == Version::HTTP_2
        && kind.starts_with("application/grpc")
        && !kind.starts_with("application/grpc-web");
    let is_upgrade = head.version == Version::HTTP_11 && text(header::UPGRADE).is_some_and(is_allowed_upgrade);
    let (client, hops) = match caller.is_peer {
        true => (text(REAL_IP)?.parse().ok()?, text(HOPS)?.parse().ok()?),
        false => (caller.address, 0),
    };
    remove_hop_by_hop_headers(headers, is_upgrade);
    let host = HeaderValue::from_str(authority.as_str()).ok()?;
    let claims: Vec<HeaderName> = headers.keys().filter(|name| is_forwarding_header(name.as_str())).cloned().collect();
    for name in claims {
        headers.remove(name);
    }
    let address = HeaderValue::from_str(&client.to_string()).ok()?;
    headers.insert(FORWARDED_FOR, address.clone());
    headers.insert(REAL_IP, address);
    headers.insert(FORWARDED_HOST, host.clone());
    headers.insert(FORWARDED_PROTO, HeaderValue::from_static("https"));
    if !caller.is_peer {
        let via = if head.version == Version::HTTP_2 { "2.0 skep" } else { "1.1 skep" };
        headers.append(header::VIA, HeaderValue::from_static(via));
    }
    let path = head.uri.path_and_query()?.clone();
    if is_grpc {
        headers.remove(header::HOST);
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
        head.uri = Uri::builder().scheme(Scheme::HTTP).authority(authority).path_and_query(path).build().ok()?;
    } else {
        headers.insert(header::HOST, host);
        join_cookies(headers)?;
        head.uri = path.into();
        head.version = Version::HTTP_11;
    }
    Some(RequestRoutingInfo { client, hops, is_grpc, is_upgrade })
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
        if !facts.is_grpc {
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

/// Returns whether `name` is a header that only a proxy may set, such as `X-Forwarded-For`. Underscores are treated as
/// hyphens, because CGI-style servers do not distinguish them.
fn is_forwarding_header(name: &str) -> bool {
    let begins = |start: &str| {
        name.len() >= start.len()
            && name.bytes().zip(start.bytes()).all(|(own, wanted)| own == wanted || (own, wanted) == (b'_', b'-'))
    };
    name == "forwarded" || ["x-forwarded-", "x-real-ip", "skep-hops"].into_iter().any(begins)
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
        let facts =
            rewrite_request_head(&mut head, authority, RemotePeer { address: "192.0.2.7".parse().unwrap(), is_peer })?;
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
        assert_eq!(
            facts,
            RequestRoutingInfo { client: "192.0.2.7".parse().unwrap(), hops: 0, is_grpc: false, is_upgrade: false }
        );
        let expected = [
            "cookie: a=1; b=2",
            "host: app.example",
            "via: 1.1 skep",
            "x-forwarded-for: 192.0.2.7",
            "x-forwarded-host: app.example",
            "x-forwarded-proto: https",
            "x-real-ip: 192.0.2.7",
        ];
        assert_eq!(lines, expected);
        let (facts, _) = rewritten(Version::HTTP_11, &given, true).unwrap();
        assert_eq!((facts.client.to_string().as_str(), facts.hops), ("10.0.0.1", 1));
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
