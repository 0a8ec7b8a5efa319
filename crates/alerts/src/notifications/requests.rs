//! HTTP requests to URLs that contain tokens. No error quotes more of a URL than its origin, or more of a response's
//! body than an error code.

use super::messages::Payload;
use crate::settings::origin;
use reqwest::{Client, RequestBuilder, Response};
use skep_http_client::failure_reason;
use skep_jobs::build_http_client;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(10);
const BODY_BYTES_MAX: usize = 4096;
const ERROR_CODE_LENGTH_MAX: usize = 40;
const RETRY_AFTER_MAX: Duration = Duration::from_secs(900);

pub(super) struct RequestFailure {
    /// Begins with the receiver's origin.
    pub(super) reason: String,
    /// How long the receiver has asked to be left alone.
    pub(super) retry_after: Duration,
}

pub(super) async fn post(url: &str, payload: Payload) -> Result<(), RequestFailure> {
    let add_header = |request: RequestBuilder, (name, value): (&str, &str)| request.header(name, value);
    send(url, |client| payload.headers.into_iter().fold(client.post(url), add_header).body(payload.body)).await
}

pub(super) async fn get(url: &str) -> Result<(), RequestFailure> {
    send(url, |client| client.get(url)).await
}

async fn send(url: &str, build: impl FnOnce(Client) -> RequestBuilder) -> Result<(), RequestFailure> {
    let failure =
        |reason: String| RequestFailure { reason: format!("{} {reason}", origin(url)), retry_after: Duration::ZERO };
    let client = build_http_client(url, None).map_err(|error| failure(format!("cannot be called: {error}")))?;
    let response = build(client).timeout(TIMEOUT).send().await;
    let response =
        response.map_err(|error| failure(format!("cannot be reached: {}", failure_reason(&error.without_url()))))?;
    let status = response.status();
    if status.is_success() {
        let body = read_start(response).await;
        let refuse = |reason| Err(failure(format!("{reason}{}", quote_error_code(&body, url))));
        return refusal_in_body(&body).map_or(Ok(()), refuse);
    }
    let advice = match status.as_u16() {
        300..400 => ": give the URL to which it redirects",
        400 | 415 | 422 => ": check --format",
        401 | 403 | 404 | 410 => ": check the URL and its token",
        _ => "",
    };
    let retry_after = skep_http_client::retry_after(response.headers(), RETRY_AFTER_MAX).unwrap_or_default();
    let pause = if retry_after.is_zero() { String::new() } else { format!(", for {} s", retry_after.as_secs()) };
    let code = quote_error_code(&read_start(response).await, url);
    Err(RequestFailure { retry_after, ..failure(format!("responds with {status}{pause}{advice}{code}")) })
}

/// Finds a code such as Slack's `channel_not_found`. Any other text may repeat the URL's token.
fn quote_error_code(body: &[u8], url: &str) -> String {
    let document: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
    let code = document["error"].as_str().or_else(|| std::str::from_utf8(body).ok()).unwrap_or_default().trim();
    let is_code = code.len() <= ERROR_CODE_LENGTH_MAX && code.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'_'));
    if is_code && !url.contains(code) { format!(" ({code})") } else { String::new() }
}

/// A body that breaks off is no failure, because the status has already confirmed the delivery.
async fn read_start(mut response: Response) -> Vec<u8> {
    let mut body = Vec::new();
    while body.len() < BODY_BYTES_MAX
        && let Ok(Some(chunk)) = response.chunk().await
    {
        body.extend_from_slice(&chunk);
    }
    body
}

/// Recognises the failures that Healthchecks, Slack's API and others report with the status 200.
fn refusal_in_body(body: &[u8]) -> Option<&'static str> {
    match body.trim_ascii() {
        b"OK (not found)" => Some("does not know this check: correct the URL"),
        b"OK (rate limited)" => Some("has ignored the request, because it gets too many for this check"),
        other => {
            let document: serde_json::Value = serde_json::from_slice(other).ok()?;
            (document["ok"] == false).then_some("responds with \"ok\": false: check the URL, its token and --format")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_code_is_quoted_and_a_token_is_not() {
        let quote = |body: &str| quote_error_code(body.as_bytes(), "https://chat.test/hook/hush");
        assert_eq!(quote(r#"{"ok":false,"error":"channel_not_found"}"#), " (channel_not_found)");
        assert_eq!(quote("invalid_payload\n"), " (invalid_payload)");
        assert_eq!([quote(""), quote("hush"), quote("no hook /hook/hush")], ["", "", ""]);
    }

    #[tokio::test]
    async fn a_failure_with_the_status_200_is_no_delivery() {
        let refused = ["OK (not found)", "OK (rate limited)\n", r#"{"ok":false,"error":"not_authed"}"#];
        for body in ["", "OK", "1", r#"{"ok":true}"#].into_iter().chain(refused) {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let url = format!("http://{}/ping", listener.local_addr().unwrap());
            std::thread::spawn(move || {
                use std::io::{BufRead, BufReader, Write};
                let (mut stream, _) = listener.accept().unwrap();
                BufReader::new(&stream).lines().map(Result::unwrap).find(String::is_empty).unwrap();
                write!(stream, "HTTP/1.0 200 OK\r\n\r\n{body}").unwrap();
            });
            assert_eq!(get(&url).await.is_err(), refused.contains(&body), "{body}");
        }
    }
}
