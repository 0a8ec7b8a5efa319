//! The console's static files, embedded in the binary.

use crate::response::{HttpResponse, bytes_to_body, response_with_content_type};
use crate::sessions::random_token;
use http::{HeaderValue, header};

/// The embedded files by path. They are compressed with gzip, which every browser accepts.
const FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/files.rs"));
const INDEX: &str = include_str!("../web/index.html");

pub(crate) fn static_file_response(path: &str) -> Option<HttpResponse> {
    if path == "/" {
        return index_page();
    }
    let (_, bytes) = FILES.iter().find(|(name, _)| *name == path)?;
    let kind = match path.rsplit('.').next()? {
        "js" => "text/javascript",
        "css" => "text/css",
        "svg" => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    };
    let mut reply = response_with_content_type(kind, bytes_to_body(*bytes));
    reply.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    Some(reply)
}

/// Returns the index page with a `Content-Security-Policy` header. The policy has a fresh nonce, so that the terminal
/// emulator can add its style sheets, and requires Trusted Types, so that scripts cannot insert strings as HTML.
fn index_page() -> Option<HttpResponse> {
    let nonce = random_token();
    let policy = format!(
        "default-src 'none'; script-src 'self'; style-src 'self' 'nonce-{nonce}'; img-src 'self'; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
    );
    let mut reply =
        response_with_content_type("text/html; charset=utf-8", bytes_to_body(INDEX.replace("NONCE", &nonce)));
    reply.headers_mut().insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_str(&policy).ok()?);
    Some(reply)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_files_have_less_than_400_kb() {
        let bytes = INDEX.len() + FILES.iter().map(|(_, bytes)| bytes.len()).sum::<usize>();
        assert!((100_000..400_000).contains(&bytes), "{bytes}");
    }
}
