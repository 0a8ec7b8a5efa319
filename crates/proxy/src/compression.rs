//! Compresses responses for clients that accept gzip or zstd.

use crate::error_response::ProxyResponse;
use crate::response_body::ResponseBody;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use hyper::body::Body;
use std::convert::Infallible;
use tower::ServiceExt;
use tower_http::compression::predicate::SizeAbove;
use tower_http::compression::{Compression, CompressionLevel};

/// A smaller body fits into one packet anyway.
const BYTES_MIN: u64 = 1024;
/// Of both gzip and zstd. Higher levels cost much more time, on a thread that serves other requests too.
const LEVEL: i32 = 3;
/// The media types outside `text/` that are text, by the end of their name.
const TEXT_SUFFIXES: [&str; 7] = ["json", "xml", "javascript", "yaml", "/wasm", "/ttf", "/otf"];

/// Returns the request's `Accept-Encoding`, or nothing if its response will have no body.
pub(crate) fn accepted_encodings(head: &Parts) -> HeaderMap {
    let values = head.headers.get_all(header::ACCEPT_ENCODING).iter().filter(|_| head.method != Method::HEAD);
    values.map(|value| (header::ACCEPT_ENCODING, value.clone())).collect()
}

pub(crate) async fn compress(accepted: HeaderMap, response: ProxyResponse) -> ProxyResponse {
    if !is_compressible(&response) {
        return response;
    }
    let mut request = Request::new(());
    *request.headers_mut() = accepted;
    // The middleware wraps a service, and this one only hands over the response that is already there.
    let mut pending = Some(response);
    let source =
        tower::service_fn(move |_| std::future::ready(Ok::<_, Infallible>(pending.take().unwrap_or_default())));
    let middleware =
        Compression::new(source).quality(CompressionLevel::Precise(LEVEL)).compress_when(SizeAbove::new(0));
    let Ok(mut response) = middleware.oneshot(request).await;
    if !response.headers().contains_key(header::CONTENT_ENCODING) {
        return response.map(|body| body.into_inner());
    }
    weaken_entity_tag(response.headers_mut());
    response.map(ResponseBody::from_encoder)
}

fn is_compressible(response: &Response<impl Body>) -> bool {
    let headers = response.headers();
    let lowered = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).to_ascii_lowercase();
    let kind = headers.get(header::CONTENT_TYPE).map(lowered).unwrap_or_default();
    let kind = kind.split(';').next().unwrap_or_default().trim();
    let is_text = kind.starts_with("text/") || TEXT_SUFFIXES.iter().any(|suffix| kind.ends_with(suffix));
    let is_whole = !response.status().is_informational()
        && ![StatusCode::NO_CONTENT, StatusCode::PARTIAL_CONTENT, StatusCode::NOT_MODIFIED]
            .contains(&response.status());
    is_text
        && is_whole
        && !kind.starts_with("application/grpc")
        && !crate::headers::is_stream(headers)
        && !headers.contains_key(header::CONTENT_ENCODING)
        && !headers.get_all(header::CACHE_CONTROL).iter().any(|value| lowered(value).contains("no-transform"))
        && response.body().size_hint().exact().is_none_or(|bytes| bytes >= BYTES_MIN)
}

/// A strong tag promises the same bytes (RFC 9110, 8.8.1), so a client could join a range to a compressed beginning.
fn weaken_entity_tag(headers: &mut HeaderMap) {
    let strong = headers.get(header::ETAG).filter(|tag| !tag.as_bytes().starts_with(b"W/"));
    if let Some(Ok(weak)) = strong.map(|tag| HeaderValue::from_bytes(&[b"W/", tag.as_bytes()].concat())) {
        headers.insert(header::ETAG, weak);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;

    async fn encoded(status: u16, given: &[(&str, &str)], bytes: usize) -> ProxyResponse {
        let response = given.iter().fold(Response::builder(), |response, (name, value)| response.header(*name, *value));
        let response = response.status(status).body(ResponseBody::from(bytes::Bytes::from(vec![b'a'; bytes])));
        let accepted = HeaderMap::from_iter([(header::ACCEPT_ENCODING, HeaderValue::from_static("br, gzip"))]);
        compress(accepted, response.unwrap()).await
    }

    #[tokio::test]
    async fn only_whole_text_of_some_size_is_compressed() {
        let html = ("content-type", "Text/HTML; charset=utf-8");
        let response = encoded(200, &[html, ("etag", "\"1\"")], 5000).await;
        let header = |name| response.headers()[name].to_str().unwrap();
        assert_eq!(["content-encoding", "etag", "vary"].map(header), ["gzip", "W/\"1\"", "accept-encoding"]);
        assert!(response.into_body().collect().await.unwrap().to_bytes().len() < 100);
        for (status, given, bytes) in [
            (200, &[html][..], 500),
            (206, &[html], 5000),
            (200, &[html, ("cache-control", "public, no-transform")], 5000),
            (200, &[("content-type", "image/png")], 5000),
            (200, &[("content-type", "text/event-stream")], 5000),
            (200, &[("content-type", "application/grpc+json")], 5000),
        ] {
            assert!(!encoded(status, given, bytes).await.headers().contains_key("content-encoding"), "{given:?}");
        }
    }
}
