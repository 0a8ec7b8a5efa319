//! Gives a compressed response an entity tag of its own, and shows the task only its original.
//!
//! With the original tag, a client could join a range to a compressed beginning (RFC 9110, 8.8.1). A weak tag would
//! prevent that too, but satisfies no `If-Match`.

use crate::encoded_body::Encoding;
use http::header::{self, Entry};
use http::{HeaderMap, HeaderName, HeaderValue};

/// Returns the end of a marked tag.
fn mark_of(encoding: Encoding) -> &'static str {
    match encoding {
        Encoding::Gzip => "-skep-gzip\"",
        Encoding::Zstd => "-skep-zstd\"",
    }
}

/// Marks a response's tag, unless it is weak. A malformed one is made weak.
pub(crate) fn mark(headers: &mut HeaderMap, encoding: Encoding) {
    let Some(tag) = headers.get(header::ETAG).filter(|tag| !tag.as_bytes().starts_with(b"W/")) else { return };
    let marked = match tag.to_str().ok().and_then(|tag| tag.strip_suffix('"')) {
        Some(open) => [open, mark_of(encoding)].concat().into_bytes(),
        None => [b"W/", tag.as_bytes()].concat(),
    };
    if let Ok(marked) = HeaderValue::from_bytes(&marked) {
        headers.insert(header::ETAG, marked);
    }
}

/// Removes the marks from a request's conditions, including WebDAV's `If`. `If-Range` keeps its mark, so that it fails.
/// Returns the encoding of the client's cached copy, whose mark a 304 must have.
pub(crate) fn unmark_conditions(headers: &mut HeaderMap) -> Option<Encoding> {
    unmark(headers, header::IF_MATCH);
    unmark(headers, const { HeaderName::from_static("if") });
    unmark(headers, header::IF_NONE_MATCH)
}

fn unmark(headers: &mut HeaderMap, name: HeaderName) -> Option<Encoding> {
    let Entry::Occupied(values) = headers.entry(name) else { return None };
    let mut found = None;
    for value in values {
        for encoding in Encoding::ALL {
            if let Ok(text) = value.to_str()
                && text.contains(mark_of(encoding))
                && let Ok(original) = text.replace(mark_of(encoding), "\"").parse()
            {
                *value = original;
                found = Some(encoding);
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_gets_its_own_tag_back_except_for_a_range() {
        let mut headers = HeaderMap::from_iter([(header::ETAG, HeaderValue::from_static("\"1\""))]);
        mark(&mut headers, Encoding::Zstd);
        let names = ["if-match", "if-none-match", "if", "if-range"];
        for name in names {
            headers.insert(name, headers["etag"].clone());
        }
        assert_eq!(unmark_conditions(&mut headers), Some(Encoding::Zstd));
        assert_eq!(names.map(|name| &headers[name]), ["\"1\"", "\"1\"", "\"1\"", "\"1-skep-zstd\""]);
    }
}
