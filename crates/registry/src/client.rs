//! An HTTP client for one repository of a registry.

use crate::auth::{self, AuthorizationHeader, RegistryAuth};
use crate::digest::Digest;
use crate::endpoint::{RegistryEndpoint, RegistryTlsPolicy, TransferLimits};
use crate::error::{RegistryError, RegistryResult};
use crate::http::{format_root_causes, read_body, send_with_timeout};
use crate::media_type::{ACCEPTED_MANIFESTS, OCI_INDEX, OCI_MANIFEST};
use crate::tls_config;
use reqwest::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, LINK, RANGE, WWW_AUTHENTICATE};
use reqwest::{RequestBuilder, Response, StatusCode};
use rustls::ClientConfig;
use serde::Deserialize;
use skep_model::image::ImageReference;
use std::time::Duration;
use tokio::sync::Mutex;

/// Maximum size of a config or manifest, which is read into memory whole.
pub const JSON_BYTES_MAX: u64 = 8 * 1024 * 1024;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to try TLS with an insecure registry before falling back to plain HTTP.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of tag pages read for one repository.
const TAG_PAGES_MAX: usize = 1000;
const CONTENT_DIGEST: &str = "docker-content-digest";
/// Maximum size of a registry's error response body.
const ERROR_BODY_BYTES_MAX: u64 = 64 * 1024;

/// The access to request for the repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestedRepositoryScope {
    Pull,
    Push,
    /// No repository access; only checks the credentials.
    Login,
}

/// The raw manifest that a registry sent, with a digest computed locally from those bytes.
#[derive(Debug, Clone)]
pub struct FetchedManifest {
    pub media_type: String,
    pub digest: Digest,
    pub body: Vec<u8>,
}

impl FetchedManifest {
    /// Returns `None` if `body` is no manifest.
    pub fn from_stored(body: Vec<u8>) -> Option<Self> {
        let document: serde_json::Value = serde_json::from_slice(&body).ok()?;
        document.get("schemaVersion")?;
        // Only the OCI formats may leave out their type.
        let implied = if document.get("manifests").is_some() { OCI_INDEX } else { OCI_MANIFEST };
        let media_type = document["mediaType"].as_str().unwrap_or(implied).to_owned();
        Some(Self { media_type, digest: Digest::compute(&body), body })
    }
}

/// An HTTP client for one repository of a registry. It reuses its most recent authentication token for later requests.
pub struct RegistryClient {
    pub(crate) http: reqwest::Client,
    /// The registry's base URL, without a trailing slash.
    base: String,
    repository: String,
    scope: String,
    auth: Option<RegistryAuth>,
    authorization: Mutex<Option<AuthorizationHeader>>,
    pub transfers: TransferLimits,
}

impl RegistryClient {
    /// Creates a client for the repository of `reference`, with the TLS certificates from the registry's certificate
    /// directory.
    pub async fn open(
        endpoint: &RegistryEndpoint,
        reference: &ImageReference,
        auth: Option<&RegistryAuth>,
        access: RequestedRepositoryScope,
    ) -> RegistryResult<Self> {
        let directory = endpoint.certificates.clone();
        let is_insecure = endpoint.trust != RegistryTlsPolicy::Known;
        let tls = tokio::task::spawn_blocking(move || tls_config::build_tls_config(&directory, is_insecure)).await;
        let tls = tls.map_err(|error| tls_error(&error.to_string()))??;
        let http = build_http_client(tls)?;
        Ok(Self::connect(http, endpoint, reference, auth, access).await)
    }

    /// Creates a client that uses the TLS configuration `tls` instead of reading the registry's certificate directory.
    pub async fn open_with_tls(
        endpoint: &RegistryEndpoint,
        tls: ClientConfig,
        reference: &ImageReference,
        auth: Option<&RegistryAuth>,
        access: RequestedRepositoryScope,
    ) -> RegistryResult<Self> {
        let http = build_http_client(tls)?;
        Ok(Self::connect(http, endpoint, reference, auth, access).await)
    }

    /// Creates the client. If the registry is configured as insecure, it is probed to choose between HTTPS and plain
    /// HTTP.
    async fn connect(
        http: reqwest::Client,
        endpoint: &RegistryEndpoint,
        reference: &ImageReference,
        auth: Option<&RegistryAuth>,
        access: RequestedRepositoryScope,
    ) -> Self {
        let secure = format!("https://{}", endpoint.place);
        let is_secure = match endpoint.trust {
            RegistryTlsPolicy::Known => true,
            RegistryTlsPolicy::Any => {
                let asked = http.get(format!("{secure}/v2/")).send();
                tokio::time::timeout(HANDSHAKE_TIMEOUT, asked).await.is_ok_and(|outcome| outcome.is_ok())
            }
            RegistryTlsPolicy::Plain => false,
        };
        let base = if is_secure { secure } else { format!("http://{}", endpoint.place) };
        let scope = match access {
            RequestedRepositoryScope::Pull => format!("repository:{}:pull", reference.repository),
            RequestedRepositoryScope::Push => format!("repository:{}:pull,push", reference.repository),
            RequestedRepositoryScope::Login => String::new(),
        };
        Self {
            http,
            base,
            repository: reference.repository.clone(),
            scope,
            auth: auth.cloned(),
            authorization: Mutex::new(None),
            transfers: endpoint.transfers,
        }
    }

    pub(crate) fn base_url(&self) -> &str {
        &self.base
    }

    /// Checks that the registry responds at `/v2/` and accepts our credentials.
    pub(crate) async fn ping(&self) -> RegistryResult<()> {
        let url = format!("{}/v2/", self.base);
        let response = self.send_authenticated(&url, || self.http.get(&url)).await?;
        let headers = response.headers();
        let is_page = headers.get(CONTENT_TYPE).is_some_and(|value| value.as_bytes().starts_with(b"text/html"));
        if is_page && !headers.contains_key("docker-distribution-api-version") {
            return Err(skep_model::Error::invalid(format!("{url} responds with a web page: is it a registry?")).into());
        }
        Ok(())
    }

    /// Fetches a manifest by tag or digest.
    pub async fn fetch_manifest(&self, wanted: &str) -> RegistryResult<FetchedManifest> {
        let url = self.repository_url(&format!("manifests/{wanted}"));
        let response =
            self.send_authenticated(&url, || self.http.get(&url).header(ACCEPT, ACCEPTED_MANIFESTS.join(", "))).await?;
        let content_type = response.headers().get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
        let media_type = content_type.unwrap_or_default().split(';').next().unwrap_or_default().trim().to_owned();
        if media_type == "text/html" {
            let why = format!("{url} responds with a web page, not a manifest: is it a registry?");
            return Err(RegistryError::Other(skep_model::Error::invalid(why)));
        }
        let body = read_body(response, JSON_BYTES_MAX, &url).await?;
        check_media_type(&media_type, &body, &url)?;
        let digest = Digest::compute(&body);
        if let Ok(expected) = Digest::parse(wanted) {
            verify_digest(&expected, &digest)?;
        }
        Ok(FetchedManifest { media_type, digest, body })
    }

    /// Returns the digest that the registry states for a manifest, without fetching it; `None` if it states none.
    pub async fn fetch_manifest_digest(&self, wanted: &str) -> RegistryResult<Option<Digest>> {
        let url = self.repository_url(&format!("manifests/{wanted}"));
        let response = self
            .send_authenticated(&url, || self.http.head(&url).header(ACCEPT, ACCEPTED_MANIFESTS.join(", ")))
            .await?;
        Ok(response.headers().get(CONTENT_DIGEST).and_then(|value| Digest::parse(value.to_str().ok()?).ok()))
    }

    /// Fetches a small blob into memory and verifies its digest.
    pub async fn fetch_small_blob(&self, digest: &Digest) -> RegistryResult<Vec<u8>> {
        let url = self.repository_url(&format!("blobs/{digest}"));
        let response = self.send_authenticated(&url, || self.http.get(&url)).await?;
        let body = read_body(response, JSON_BYTES_MAX, &url).await?;
        verify_digest(digest, &Digest::compute(&body))?;
        Ok(body)
    }

    /// Requests a blob starting at `offset`. The registry may ignore the range and respond with 200 instead of 206.
    pub async fn request_blob(&self, digest: &Digest, offset: u64) -> RegistryResult<Response> {
        let url = self.repository_url(&format!("blobs/{digest}"));
        let request = || match offset {
            0 => self.http.get(&url),
            _ => self.http.get(&url).header(RANGE, format!("bytes={offset}-")),
        };
        self.send_authenticated(&url, request).await.map_err(|failure| match failure {
            // Callers take any other 404 for a missing manifest.
            RegistryError::NotFound { .. } => skep_model::Error::not_found(format!("unknown blob: {url}")).into(),
            failure => failure,
        })
    }

    pub async fn has_blob(&self, digest: &Digest) -> RegistryResult<bool> {
        let url = self.repository_url(&format!("blobs/{digest}"));
        match self.send_authenticated(&url, || self.http.head(&url)).await {
            Ok(_) => Ok(true),
            Err(RegistryError::NotFound { .. }) => Ok(false),
            Err(failure) => Err(failure),
        }
    }

    /// Lists all tags of the repository.
    pub async fn list_tags(&self) -> RegistryResult<Vec<String>> {
        #[derive(Deserialize)]
        struct TagsPage {
            // `null` if the repository has no tags.
            tags: Option<Vec<String>>,
        }
        let mut tags = Vec::new();
        let mut next = Some(self.repository_url("tags/list"));
        for _ in 0..TAG_PAGES_MAX {
            let Some(url) = next else { return Ok(tags) };
            let response = self.send_authenticated(&url, || self.http.get(&url)).await?;
            next = next_page_url(&response);
            let page = read_body(response, JSON_BYTES_MAX, &url).await?;
            let bad = |e| RegistryError::Other(skep_model::Error::internal(format!("{url}: {e}")));
            let page: TagsPage = serde_json::from_slice(&page).map_err(bad)?;
            tags.extend(page.tags.unwrap_or_default());
        }
        Err(RegistryError::invalid_content(format!("{} has more tags than can be listed", self.repository)))
    }

    pub async fn put_manifest(&self, tag: &str, media_type: &str, body: &[u8]) -> RegistryResult<()> {
        let url = self.repository_url(&format!("manifests/{tag}"));
        let put = || self.http.put(&url).header(CONTENT_TYPE, media_type).body(body.to_vec());
        let response = self.send_authenticated(&url, put).await?;
        // A front's login or maintenance page has the status 200 too.
        if response.status() != reqwest::StatusCode::CREATED && !response.headers().contains_key(CONTENT_DIGEST) {
            let why = format!("{url} responds with {}, and confirms no manifest: is it a registry?", response.status());
            return Err(RegistryError::Other(skep_model::Error::invalid(why)));
        }
        Ok(())
    }

    pub(crate) fn repository_url(&self, rest: &str) -> String {
        format!("{}/v2/{}/{rest}", self.base, self.repository)
    }

    /// Sends a request, retrying once after an authentication challenge. Non-success responses become errors.
    pub(crate) async fn send_authenticated(
        &self,
        url: &str,
        request: impl Fn() -> RequestBuilder,
    ) -> RegistryResult<Response> {
        // Other clients request `/v2/` first, so users know this URL from error messages.
        let first = format!("{}/v2/", self.base);
        let response = send_with_timeout(self.with_authorization(request()).await, &first).await?;
        if response.status() != StatusCode::UNAUTHORIZED {
            return require_success_status(response, url).await;
        }
        let headers = response.headers().get_all(WWW_AUTHENTICATE).iter();
        let challenge = headers.filter_map(|value| auth::parse_challenge(value.to_str().ok()?)).next();
        let Some(challenge) = challenge else { return require_success_status(response, url).await };
        let plain = self.base.starts_with("http://");
        let authorization =
            auth::answer_auth_challenge(&self.http, &challenge, &self.scope, self.auth.as_ref(), plain).await?;
        *self.authorization.lock().await = Some(authorization);
        let response = send_with_timeout(self.with_authorization(request()).await, url).await?;
        let gave_password = challenge == auth::AuthChallenge::Basic && response.status() == StatusCode::UNAUTHORIZED;
        match require_success_status(response, url).await {
            Err(RegistryError::Denied(text)) if gave_password => Err(RegistryError::BadCredentials(text)),
            outcome => outcome,
        }
    }

    pub(crate) async fn with_authorization(&self, request: RequestBuilder) -> RequestBuilder {
        match &*self.authorization.lock().await {
            Some(authorization) => request.header(AUTHORIZATION, &authorization.0),
            None => request,
        }
    }
}

/// Returns the last segment of a manifest's URL: the digest if there is one, otherwise the tag.
pub fn tag_or_digest(reference: &ImageReference) -> String {
    reference.digest.clone().or_else(|| reference.tag.clone()).unwrap_or_else(|| "latest".to_owned())
}

fn build_http_client(tls: ClientConfig) -> RegistryResult<reqwest::Client> {
    let builder = skep_http_client::builder_with_tls(tls).connect_timeout(CONNECT_TIMEOUT);
    builder.build().map_err(|e| tls_error(&format_root_causes(&e)))
}

fn tls_error(reason: &str) -> RegistryError {
    RegistryError::Other(skep_model::Error::internal(format!("cannot set up TLS: {reason}")))
}

fn verify_digest(expected: &Digest, actual: &Digest) -> RegistryResult<()> {
    if expected == actual {
        return Ok(());
    }
    let message = format!("the content does not match its digest: expected {expected}, got {actual}");
    Err(RegistryError::invalid_content(message))
}

/// Returns the next page's URL from a header such as `Link: </v2/a/tags/list?last=x&n=100>; rel="next"`.
fn next_page_url(response: &Response) -> Option<String> {
    let links = response.headers().get_all(LINK).iter().filter_map(|value| value.to_str().ok());
    let next = links.flat_map(|links| links.split(',')).find(|link| link.contains("rel=\"next\""))?;
    let (_, address) = next.split_once('<')?;
    response.url().join(address.split_once('>')?.0).ok().map(String::from)
}

/// Rejects a manifest whose `mediaType` contradicts its `Content-Type`, because different clients would read it as
/// different images.
fn check_media_type(content_type: &str, body: &[u8], url: &str) -> RegistryResult<()> {
    #[derive(serde::Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct MediaTypeField {
        #[serde(default)]
        media_type: String,
    }
    // Invalid JSON is rejected later by the parser.
    let own = serde_json::from_slice::<MediaTypeField>(body).map(|typed| typed.media_type).unwrap_or_default();
    let is_manifest = |kind: &str| ACCEPTED_MANIFESTS.contains(&kind);
    if own.is_empty() || !is_manifest(content_type) || content_type == own {
        return Ok(());
    }
    let why = format!("{url}: the Content-Type is {content_type}, but the manifest's mediaType is {own}");
    Err(RegistryError::Other(skep_model::Error::invalid(why)))
}

pub(crate) async fn require_success_status(response: Response, url: &str) -> RegistryResult<Response> {
    if response.status().is_success() {
        return Ok(response);
    }
    let status = response.status().as_u16();
    let headers = response.headers().clone();
    // The rest of a redirect's URL may hold a signature.
    let origin = response.url().origin();
    let is_redirected = url::Url::parse(url).is_ok_and(|asked| asked.origin() != origin);
    // If the body is unreadable or too large, the status alone describes the failure.
    let body = read_body(response, ERROR_BODY_BYTES_MAX, url).await.unwrap_or_default();
    let failure = RegistryError::from_response(status, &headers, &body);
    // Some registries redirect all requests, so 401 and 404 keep their meaning.
    if is_redirected && !matches!(status, 401 | 404) {
        let text = format!("{}, to which the registry redirects: {failure}", origin.ascii_serialization());
        return Err(RegistryError::Refused { status, text, retry_after: failure.retry_after() });
    }
    Err(failure)
}
