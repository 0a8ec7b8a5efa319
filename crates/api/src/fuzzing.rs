//! Fuzzing entry points for the request parsers.

use crate::detach_keys::DetachKeyDetector;
use crate::extractors::{QueryParams, parse_time};
use crate::filters::Filters;
use crate::json::body_fuzzing::parse_as_every_request_type;

/// Feeds `bytes` to the parsers for request bodies, queries, filters, timestamps and detach keys.
pub fn fuzz_request_parsers(bytes: &[u8]) {
    if let Ok(value) = serde_json::from_slice(bytes) {
        parse_as_every_request_type(&value);
    }
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let _ = QueryParams::parse(text).get("filters");
    let _ = Filters::parse(text);
    let _ = parse_time(text);
    let _ = DetachKeyDetector::parse(text);
}
