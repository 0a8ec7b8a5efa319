//! Sends individual S3 requests with a checksum and a signature for the bucket's region, using skep's TLS
//! configuration.

use super::location::aws_host_in_region;
use super::postponements;
use async_trait::async_trait;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use md5::{Digest, Md5};
use object_store::ClientOptions;
use object_store::aws::{AwsAuthorizer, AwsCredential};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse, HttpResponseBody,
    HttpService,
};
use serde::Deserialize;
use skep_jobs::{build_http_client, failure_reason, retry_after};
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use url::Url;

/// Enough for a whole pack of a repository.
pub(super) const RESPONSE_BYTES_MAX: usize = 24 << 20;
/// Base timeout of an S3 request. Each request also gets the time needed to send its body at the slowest allowed rate.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
const BYTES_PER_SECOND_MIN: usize = 32 << 10;
/// Timeout for completing a multipart upload. It is long because the S3 server may take minutes to assemble the parts.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(600);
const MESSAGE_LENGTH_MAX: usize = 300;
/// The S3 error codes for throttling and timeouts, after which a request can be retried. They are matched by code
/// because servers send them with various HTTP statuses.
const TRANSIENT_CODES: [&str; 10] = [
    "BadDigest",
    "InternalError",
    "OperationAborted",
    "RequestLimitExceeded",
    "RequestThrottled",
    "RequestTimeout",
    "SlowDown",
    "Throttling",
    "ThrottlingException",
    "TooManyRequests",
];

/// The error of a failed S3 request. Its text contains no credentials.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{text}")]
pub(super) struct S3Error {
    /// The HTTP status, or `None` if the S3 server did not respond.
    pub(super) status: Option<StatusCode>,
    pub(super) code: String,
    text: String,
    /// The bucket's region, if the S3 server's response named it.
    region: Option<String>,
    /// Whether the S3 server asks for a longer pause than the operation can make.
    is_postponed: bool,
}

impl S3Error {
    pub(super) fn from_message(text: impl ToString) -> Self {
        Self { status: None, code: String::new(), text: text.to_string(), region: None, is_postponed: false }
    }

    /// Extracts the request failure from an `object_store` error.
    pub(super) fn from_object_store_error(error: &object_store::Error) -> Self {
        let first: &(dyn std::error::Error + 'static) = error;
        let mut causes = std::iter::successors(Some(first), |cause| cause.source());
        causes
            .find_map(|cause| cause.downcast_ref().cloned())
            .unwrap_or_else(|| Self::from_message(failure_reason(error)))
    }

    pub(super) fn is_transient(&self) -> bool {
        if self.is_postponed {
            return false;
        }
        let Some(status) = self.status else { return true };
        (status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED)
            || [StatusCode::TOO_MANY_REQUESTS, StatusCode::REQUEST_TIMEOUT].contains(&status)
            || TRANSIENT_CODES.contains(&self.code.as_str())
    }

    pub(super) fn is_access_denied(&self) -> bool {
        matches!(self.status, Some(StatusCode::FORBIDDEN | StatusCode::UNAUTHORIZED))
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct S3ErrorBody {
    code: String,
    message: String,
    region: Option<String>,
}

/// The HTTP transport for one bucket. Cheap to clone.
#[derive(Clone)]
pub(super) struct S3Transport(Arc<S3TransportInner>);

struct S3TransportInner {
    /// The URL that the user has given.
    destination: String,
    client: reqwest::Client,
    credential: AwsCredential,
    assumed_region: String,
    /// The bucket's region as reported by the S3 server. Once set, it is used instead of the initially assumed region.
    named_region: OnceLock<String>,
    has_seen_version: AtomicBool,
    /// The end of the latest `Retry-After`, which holds for all requests of this transport.
    paused_until: watch::Sender<Instant>,
    pause_max: Duration,
}

impl S3Transport {
    pub(super) fn new(
        destination: &str,
        credential: AwsCredential,
        assumed_region: String,
        pause_max: Duration,
    ) -> skep_model::Result<Self> {
        Ok(Self(Arc::new(S3TransportInner {
            destination: destination.to_owned(),
            client: build_http_client(destination, None)?,
            credential,
            assumed_region,
            named_region: OnceLock::new(),
            has_seen_version: AtomicBool::new(false),
            paused_until: watch::Sender::new(Instant::now()),
            pause_max,
        })))
    }

    /// Returns whether any response has shown that the bucket is versioned.
    pub(super) fn is_bucket_known_versioned(&self) -> bool {
        self.0.has_seen_version.load(Ordering::Relaxed)
    }

    /// Sends a request, and retries it once if the S3 server reports that the bucket is in another region.
    pub(super) async fn send(&self, request: &Request<Bytes>) -> Result<Response<Bytes>, S3Error> {
        let outcome = self.send_once(request).await;
        let named = outcome.as_ref().err().and_then(|failure| failure.region.clone());
        if named.is_some_and(|region| self.0.named_region.set(region).is_ok()) {
            return self.send_once(request).await;
        }
        outcome
    }

    async fn send_once(&self, request: &Request<Bytes>) -> Result<Response<Bytes>, S3Error> {
        let paused_until = *self.0.paused_until.borrow();
        sleep_until(paused_until).await;
        let sent = self.0.client.execute(self.sign_request(request)?);
        let sent = timeout(response_timeout(request), sent).await.map_err(|_| timeout_error())?;
        let response = sent.map_err(|error| S3Error::from_message(failure_reason(&error.without_url())))?;
        let expected_bytes = response.content_length().unwrap_or(0);
        let (head, body) = Response::<reqwest::Body>::from(response).into_parts();
        let mut content = Vec::with_capacity(expected_bytes.min(RESPONSE_BYTES_MAX as u64) as usize);
        let read = read_body(body, &mut content, response_timeout(request)).await;
        let mut response = Response::from_parts(head, Bytes::from(content));
        if let Err(failure) = read {
            // The library asks for the rest of a range, if the `ETag` lets it tell that the object is the same.
            if response.status() != StatusCode::PARTIAL_CONTENT || !response.headers().contains_key(header::ETAG) {
                return Err(failure);
            }
            response.extensions_mut().insert(failure);
        }
        if response.headers().get("x-amz-version-id").is_some_and(|version| version != "null") {
            self.0.has_seen_version.store(true, Ordering::Relaxed);
        }
        let Some(mut failure) = self.parse_error_response(&response) else { return Ok(response) };
        match retry_after(response.headers(), Duration::MAX) {
            Some(pause) if pause > self.0.pause_max => {
                failure.is_postponed = true;
                postponements::begin(&self.0.destination, pause);
                failure.text += &format!("; it asks to try again in {} s", pause.as_secs());
            }
            Some(pause) => self.0.paused_until.send_modify(|until| *until = (Instant::now() + pause).max(*until)),
            None => {}
        }
        Err(failure)
    }

    fn sign_request(&self, request: &Request<Bytes>) -> Result<reqwest::Request, S3Error> {
        let mut url = Url::parse(&request.uri().to_string()).map_err(S3Error::from_message)?;
        let named_region = self.0.named_region.get();
        if let Some(host) = named_region.and_then(|region| aws_host_in_region(url.host_str()?, region)) {
            url.set_host(Some(&host)).map_err(S3Error::from_message)?;
        }
        let body = request.body();
        let mut signed = Request::new(HttpRequestBody::from(body.clone()));
        *signed.method_mut() = request.method().clone();
        *signed.uri_mut() = url.as_str().parse().map_err(S3Error::from_message)?;
        *signed.headers_mut() = request.headers().clone();
        // Every store supports Content-MD5, unlike the library's checksum. Object Lock requires a checksum.
        if !body.is_empty() {
            let checksum =
                HeaderValue::try_from(BASE64_STANDARD.encode(Md5::digest(body))).map_err(S3Error::from_message)?;
            signed.headers_mut().insert("content-md5", checksum);
        }
        let authorizer = AwsAuthorizer::new(&self.0.credential, "s3", named_region.unwrap_or(&self.0.assumed_region));
        authorizer.try_authorize(&mut signed, None).map_err(S3Error::from_message)?;
        let mut outgoing = reqwest::Request::new(request.method().clone(), url);
        *outgoing.headers_mut() = signed.into_parts().0.headers;
        *outgoing.body_mut() = (!body.is_empty()).then(|| body.clone().into());
        *outgoing.timeout_mut() = Some(response_timeout(request) + transfer_time_max(RESPONSE_BYTES_MAX));
        Ok(outgoing)
    }

    fn parse_error_response(&self, response: &Response<Bytes>) -> Option<S3Error> {
        let status = response.status();
        // A part of an object may have any content.
        if status == StatusCode::PARTIAL_CONTENT {
            return None;
        }
        let text = String::from_utf8_lossy(response.body());
        // Completing an upload can fail even after a 200 status.
        if status.is_success() && !text.contains("<Error>") {
            return None;
        }
        let S3ErrorBody { code, message, region } = quick_xml::de::from_str(text.trim()).unwrap_or_default();
        let in_header = response.headers().get("x-amz-bucket-region").and_then(|region| region.to_str().ok());
        let in_message = message.split_once("expecting '").and_then(|(_, rest)| rest.split('\'').next());
        let is_other_region = |region: &&str| {
            let is_name = region.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
            is_name && !region.is_empty() && (*region != self.0.assumed_region || status.is_redirection())
        };
        let region = [region.as_deref(), in_header, in_message].into_iter().flatten().find(is_other_region);
        let text = self.redact_credentials(format!("{status} {code}: {message}").trim_end_matches([':', ' ']));
        Some(S3Error { status: Some(status), text, region: region.map(str::to_owned), code, is_postponed: false })
    }

    /// Redacts credentials from an error message, because an S3 server may quote the request in it.
    fn redact_credentials(&self, text: &str) -> String {
        let AwsCredential { key_id, secret_key, token } = &self.0.credential;
        let signs = ["Signature=", "Credential="];
        let secrets = [key_id, secret_key].into_iter().chain(token).map(String::as_str).chain(signs);
        let is_secret = |word: &str| secrets.clone().any(|secret| word.contains(secret));
        let words = text.split_whitespace().map(|word| if is_secret(word) { "***" } else { word });
        words.collect::<Vec<_>>().join(" ").chars().filter(|c| !c.is_control()).take(MESSAGE_LENGTH_MAX).collect()
    }
}

fn response_timeout(request: &Request<Bytes>) -> Duration {
    match *request.method() {
        Method::POST if !request.body().is_empty() => COMPLETION_TIMEOUT,
        _ => RESPONSE_TIMEOUT + transfer_time_max(request.body().len()),
    }
}

fn transfer_time_max(bytes: usize) -> Duration {
    Duration::from_secs((bytes / BYTES_PER_SECOND_MIN) as u64)
}

/// A pack takes minutes on a slow line, so the timeout applies to each part of the body.
async fn read_body(body: reqwest::Body, content: &mut Vec<u8>, idle_timeout: Duration) -> Result<(), S3Error> {
    let mut body = Limited::new(body, RESPONSE_BYTES_MAX);
    while let Some(frame) = timeout(idle_timeout, body.frame()).await.map_err(|_| timeout_error())? {
        let frame = frame.map_err(|error| S3Error::from_message(failure_reason(&*error)))?;
        content.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
    }
    Ok(())
}

/// The library would take a front's maintenance page with the status 200 for an empty listing, or for a removal.
fn refuse_web_page(request: &Request<Bytes>, response: Response<Bytes>) -> Result<Response<Bytes>, S3Error> {
    let text = || String::from_utf8_lossy(response.body());
    let is_page = match *request.method() {
        Method::GET => {
            request.uri().query().is_some_and(|query| query.contains("list-type=2"))
                && !text().contains("ListBucketResult")
        }
        _ => text().to_ascii_lowercase().contains("<html"),
    };
    if is_page { Err(S3Error::from_message("the server does not respond as an S3 store does")) } else { Ok(response) }
}

/// A range that has broken off has its failure as an extension, and ends with that.
fn to_library_response(mut response: Response<Bytes>) -> HttpResponse {
    let Some(failure) = response.extensions_mut().remove::<S3Error>() else { return response.map(Into::into) };
    let end = std::future::ready(Some(Err(HttpError::new(HttpErrorKind::Interrupted, failure))));
    response.map(|start| HttpResponseBody::new(Full::new(start).map_err(|never| match never {}).with_trailers(end)))
}

fn timeout_error() -> S3Error {
    S3Error::from_message("operation timed out")
}

impl fmt::Debug for S3Transport {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Transport")
    }
}

impl HttpConnector for S3Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for S3Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, body) = request.into_parts();
        let request = Request::from_parts(head, body.collect().await?.to_bytes());
        match self.send(&request).await.and_then(|response| refuse_web_page(&request, response)) {
            Ok(response) => Ok(to_library_response(response)),
            // The library retries `Request` errors and never retries `Unknown` errors.
            Err(failure) if failure.is_transient() => Err(HttpError::new(HttpErrorKind::Request, failure)),
            Err(failure) => Err(HttpError::new(HttpErrorKind::Unknown, failure)),
        }
    }
}
