//! The HTTP client for the CA. The ACME library drops the `Retry-After` of an error, so the client notes it.

use crate::acme_settings::AcmeSettings;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderMap, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use instant_acme::{BodyWrapper, BytesResponse, HttpClient, Problem};
use skep_http_client::failure_reason;
use skep_jobs::build_http_client;
use skep_model::certificate_orders::schedule::RetryAfter;
use skep_model::{Error, Result, Timestamp};
use skep_os::lock_ignoring_poison;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

const RESPONSE_BYTES_MAX: usize = 1 << 20;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Longer than any period of Let's Encrypt's limits. A wrong header must not stop renewals for ever.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(8 * 24 * 3600);
/// Some CAs ask to poll after a day, although they decide within minutes.
const POLL_DELAY_MAX: Duration = Duration::from_secs(60);

/// A client for one attempt. After an error with `Retry-After` it sends nothing more.
#[derive(Clone)]
pub(super) struct Transport {
    client: reqwest::Client,
    throttle: Arc<OnceLock<Throttle>>,
    poll_delay: Arc<Mutex<Duration>>,
}

/// An error response with `Retry-After`.
pub(super) struct Throttle {
    pub(super) until: Timestamp,
    status: StatusCode,
    detail: String,
}

impl Transport {
    pub(super) fn new(settings: &AcmeSettings) -> Result<Self> {
        Ok(Self {
            client: build_http_client(&settings.directory, settings.ca.as_deref())?,
            throttle: Arc::default(),
            poll_delay: Arc::default(),
        })
    }

    pub(super) fn throttle(&self) -> Option<&Throttle> {
        self.throttle.get()
    }

    /// Returns the `Retry-After` of the last successful response, or zero.
    pub(super) fn poll_delay(&self) -> Duration {
        *lock_ignoring_poison(&self.poll_delay)
    }

    /// Sends a request. A response that asks to wait, and a server error, become errors.
    pub(super) async fn send(&self, request: http::Request<Bytes>) -> Result<http::Response<Bytes>> {
        if let Some(throttle) = self.throttle() {
            return Err(Error::unavailable(&throttle.detail));
        }
        let host = request.uri().host().unwrap_or_default().to_owned();
        let exchange = async {
            let mut request = reqwest::Request::try_from(request)?;
            *request.timeout_mut() = Some(REQUEST_TIMEOUT);
            let (head, body) = http::Response::from(self.client.execute(request).await?).into_parts();
            let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await?.to_bytes();
            Ok::<_, Box<dyn std::error::Error + Send + Sync>>(http::Response::from_parts(head, body))
        };
        let response =
            exchange.await.map_err(|error| Error::unavailable(format!("{host}: {}", failure_reason(&*error))))?;
        let status = response.status();
        if !status.is_client_error() && !status.is_server_error() {
            let delay = skep_http_client::retry_after(response.headers(), POLL_DELAY_MAX);
            *lock_ignoring_poison(&self.poll_delay) = delay.unwrap_or_default();
            return Ok(response);
        }
        let detail = serde_json::from_slice::<Problem>(response.body()).ok().and_then(|problem| problem.detail);
        match (parse_retry_after(response.headers(), skep_os::now()), detail) {
            (Some(until), detail) => {
                let detail = detail.unwrap_or_else(|| format!("the CA at {host} responds with {status}"));
                Err(Error::unavailable(&self.throttle.get_or_init(|| Throttle { until, status, detail }).detail))
            }
            (None, None) => Err(Error::unavailable(format!("the CA at {host} responds with {status}"))),
            (None, Some(detail)) if status.is_server_error() => Err(Error::unavailable(detail)),
            (None, Some(_)) => Ok(response),
        }
    }
}

impl HttpClient for Transport {
    fn request(
        &self,
        request: http::Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, instant_acme::Error>> {
        let transport = self.clone();
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let Ok(body) = body.collect().await;
            let sent = transport.send(http::Request::from_parts(head, body.to_bytes())).await;
            sent.map(|response| response.map(Full::new).into())
                .map_err(|error| instant_acme::Error::Other(error.message.into()))
        })
    }
}

impl Throttle {
    /// Decides whom the wait applies to. ACME has no field for that. A limit whose text names the host or one of its
    /// domains, or its "set of identifiers", must not stop other hosts' orders.
    pub(super) fn scope(&self, host: &str) -> RetryAfter {
        let detail = self.detail.to_ascii_lowercase();
        let words = detail.split(|letter: char| !letter.is_ascii_alphanumeric() && !"-.".contains(letter));
        let is_own = |word: &str| {
            word == host || (word.contains('.') && host.strip_suffix(word).is_some_and(|rest| rest.ends_with('.')))
        };
        let names_host = detail.contains("exact set") || words.map(|word| word.trim_matches('.')).any(is_own);
        match names_host && self.status.is_client_error() {
            true => RetryAfter::Host(self.until),
            false => RetryAfter::Account(self.until),
        }
    }
}

/// Returns the end of a response's `Retry-After`.
pub(super) fn parse_retry_after(headers: &HeaderMap, now: Timestamp) -> Option<Timestamp> {
    skep_http_client::retry_after(headers, RETRY_AFTER_MAX).map(|delay| now.saturating_add(delay))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_on_one_name_stops_no_other() {
        let is_for_host = |detail: &str| {
            let throttle =
                Throttle { until: Timestamp(1), status: StatusCode::TOO_MANY_REQUESTS, detail: detail.into() };
            matches!(throttle.scope("app.example.org"), RetryAfter::Host(_))
        };
        assert!(is_for_host("too many certificates (50) already issued for \"example.org\" in the last 168h0m0s"));
        assert!(is_for_host("too many certificates (5) already issued for this exact set of identifiers"));
        assert!(is_for_host("too many failed authorizations for app.example.org."));
        assert!(!is_for_host("too many new orders (300) from this account: see https://letsencrypt.org/docs/"));
    }
}
