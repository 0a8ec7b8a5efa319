//! Compresses responses for clients that accept gzip or zstd.

use crate::encoded_body::{EncodedBody, Encoder, Encoding};
use crate::entity_tags;
use crate::error_response::ProxyResponse;
use crate::response_body::ResponseBody;
use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode, header};
use hyper::body::Body;

/// A smaller body fits into one packet anyway.
const BYTES_MIN: u64 = 1024;
/// The media types outside `text/` that are text, by the end of their name.
const TEXT_SUFFIXES: [&str; 7] = ["json", "xml", "javascript", "yaml", "/wasm", "/ttf", "/otf"];

/// Returns the encoding that the client prefers, or `None` if it prefers none or the response will have no body.
pub(crate) fn choose_encoding(head: &Parts) -> Option<Encoding> {
    let weight_of = |encoding: Encoding| find_weight(head, encoding.name()).unwrap_or(0.0);
    let best = if weight_of(Encoding::Gzip) > weight_of(Encoding::Zstd) { Encoding::Gzip } else { Encoding::Zstd };
    let weight = weight_of(best);
    let is_preferred = weight > 0.0 && weight >= find_weight(head, "identity").unwrap_or(0.0);
    (is_preferred && head.method != Method::HEAD).then_some(best)
}

/// Returns the weight that `Accept-Encoding` gives to the coding `wanted` (RFC 9110, 12.5.3).
fn find_weight(head: &Parts, wanted: &str) -> Option<f32> {
    let values = head.headers.get_all(header::ACCEPT_ENCODING).iter().filter_map(|value| value.to_str().ok());
    for entry in values.flat_map(|value| value.split(',')) {
        let (name, weight) = entry.split_once(';').unwrap_or((entry, "q=1"));
        if name.trim().eq_ignore_ascii_case(wanted) {
            return weight.split_once('=')?.1.trim().parse().ok();
        }
    }
    None
}

/// Compresses `response` if it is suitable and `take_slot` grants an encoder.
pub(crate) fn compress<S: Send + Unpin + 'static>(
    encoding: Option<Encoding>,
    mut response: ProxyResponse,
    take_slot: impl FnOnce() -> Option<S>,
) -> ProxyResponse {
    if !is_compressible(&response) {
        return response;
    }
    let headers = response.headers_mut();
    if !headers.get_all(header::VARY).iter().any(|value| lowered(value).contains("accept-encoding")) {
        headers.append(header::VARY, header::ACCEPT_ENCODING.into());
    }
    let Some(encoding) = encoding else { return response };
    let Some(slot) = take_slot() else { return response };
    // Only a lack of memory makes this fail.
    let Ok(encoder) = Encoder::new(encoding) else { return response };
    headers.remove(header::CONTENT_LENGTH);
    headers.remove(header::ACCEPT_RANGES);
    headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static(encoding.name()));
    entity_tags::mark(headers, encoding);
    response.map(|body| ResponseBody::from_encoder(EncodedBody::new(body, encoder, slot)))
}

fn lowered(value: &HeaderValue) -> String {
    String::from_utf8_lossy(value.as_bytes()).to_ascii_lowercase()
}

fn is_compressible(response: &Response<impl Body>) -> bool {
    let headers = response.headers();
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
        && !headers.contains_key(header::CONTENT_RANGE)
        && !headers.contains_key(header::CONTENT_ENCODING)
        && !headers.get_all(header::CACHE_CONTROL).iter().any(|value| lowered(value).contains("no-transform"))
        && response.body().size_hint().exact().is_none_or(|bytes| bytes >= BYTES_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;

    fn encoded(status: u16, given: &[(&str, &str)], bytes: usize) -> ProxyResponse {
        let response = given.iter().fold(Response::builder(), |response, (name, value)| response.header(*name, *value));
        let response = response.status(status).body(ResponseBody::from(bytes::Bytes::from(vec![b'a'; bytes])));
        compress(Some(Encoding::Gzip), response.unwrap(), || Some(()))
    }

    #[tokio::test]
    async fn only_whole_text_of_some_size_is_compressed() {
        let html = ("content-type", "Text/HTML; charset=utf-8");
        let response = encoded(200, &[html, ("etag", "\"1\"")], 5000);
        let header = |name| response.headers()[name].to_str().unwrap();
        assert_eq!(["content-encoding", "etag", "vary"].map(header), ["gzip", "\"1-skep-gzip\"", "accept-encoding"]);
        assert!(response.into_body().collect().await.unwrap().to_bytes().len() < 100);
        for (status, given, bytes) in [
            (200, &[html][..], 500),
            (206, &[html], 5000),
            (200, &[html, ("cache-control", "public, no-transform")], 5000),
            (200, &[("content-type", "image/png")], 5000),
            (200, &[("content-type", "text/event-stream")], 5000),
            (200, &[("content-type", "application/grpc+json")], 5000),
        ] {
            assert!(!encoded(status, given, bytes).headers().contains_key("content-encoding"), "{given:?}");
        }
    }

    #[test]
    fn the_clients_weights_choose_the_encoding() {
        for (accepted, expected) in [
            ("gzip, br, zstd", Some(Encoding::Zstd)),
            ("zstd; q=0.5, GZIP", Some(Encoding::Gzip)),
            ("gzip;q=0, br", None),
            ("gzip;q=0.1, identity", None),
        ] {
            let (head, ()) = http::Request::get("/").header("accept-encoding", accepted).body(()).unwrap().into_parts();
            assert_eq!(choose_encoding(&head), expected, "{accepted}");
        }
    }
}
