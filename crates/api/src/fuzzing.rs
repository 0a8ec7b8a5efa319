//! Fuzzing entry points for the request parsers.

use crate::detach::DetachKeys;
use crate::filters::Filters;
use crate::json::feed::parse_as_all_bodies;
use crate::request::{Query, parse_time};

/// Feeds `bytes` to the parsers for request bodies, queries, filters, timestamps and detach keys.
pub fn request(bytes: &[u8]) {
    if let Ok(value) = serde_json::from_slice(bytes) {
        parse_as_all_bodies(&value);
    }
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let _ = Query::parse(text).get("filters");
    let _ = Filters::parse(text);
    let _ = parse_time(text);
    let _ = DetachKeys::parse(text);
}
