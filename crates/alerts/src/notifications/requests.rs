//! HTTP requests to URLs that contain tokens. No error quotes more of a URL than its origin, or a response's body.

use super::messages::Payload;
use crate::settings::origin;
use http::header::RETRY_AFTER;
use reqwest::{Client, RequestBuilder};
use skep_identity::root_cause_message;
use skep_jobs::build_http_client;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(10);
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
    let client = build_http_client(None).map_err(|error| failure(format!("cannot be called: {error}")))?;
    let response = build(client).timeout(TIMEOUT).send().await;
    let response = response
        .map_err(|error| failure(format!("cannot be reached: {}", root_cause_message(&error.without_url()))))?;
    let status = response.status();
    if status.is_success() {
        return Ok(());
    }
    let advice = match status.as_u16() {
        300..400 => ": give the URL to which it redirects",
        400 | 415 | 422 => ": check --format",
        401 | 403 | 404 | 410 => ": check the URL and its token",
        _ => "",
    };
    let seconds = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
    let retry_after = Duration::from_secs(seconds.unwrap_or(0)).min(RETRY_AFTER_MAX);
    Err(RequestFailure { retry_after, ..failure(format!("responds with {status}{advice}")) })
}
