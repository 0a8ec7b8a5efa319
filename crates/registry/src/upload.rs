//! Uploads blobs to a registry.

use crate::client::{self, RegistryClient};
use crate::digest::Digest;
use crate::error::{RegistryError, RegistryResult};
use crate::http::{self, IDLE_TIMEOUT};
use reqwest::StatusCode;
use reqwest::header::{CONTENT_LENGTH, CONTENT_TYPE, LOCATION};
use skep_model::Error;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// How long to wait for the registry's response after a blob has been sent. The timeout is long because a registry with
/// external storage responds only after copying the whole blob there.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// The registry's response to the start of an upload.
pub enum UploadStartResponse {
    /// The registry mounted the blob from another repository.
    Mounted,
    /// The URL to upload the blob to.
    At(String),
}

/// The idle deadline of an upload, extended whenever more of the body is sent.
#[derive(Debug, Clone)]
pub struct UploadIdleDeadline(Arc<Mutex<Instant>>);

impl Default for UploadIdleDeadline {
    fn default() -> Self {
        Self::new()
    }
}

impl UploadIdleDeadline {
    pub fn new() -> Self {
        Self(Arc::new(Mutex::new(Instant::now() + IDLE_TIMEOUT)))
    }

    /// Extends the deadline because more of the upload was sent. If the upload is complete (`is_end`), the longer
    /// timeout for the registry's response applies.
    pub fn record_progress(&self, is_end: bool) {
        let time_left = if is_end { RESPONSE_TIMEOUT } else { IDLE_TIMEOUT };
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now() + time_left;
    }

    /// Resolves when the deadline passes.
    async fn wait_until_expired(&self) {
        loop {
            let until = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
            if until <= Instant::now() {
                return;
            }
            tokio::time::sleep_until(until).await;
        }
    }
}

impl RegistryClient {
    /// Starts an upload, unless the registry can mount the blob from the repository `mount_source`.
    pub async fn start_upload(
        &self,
        digest: &Digest,
        mount_source: Option<&str>,
    ) -> RegistryResult<UploadStartResponse> {
        let mut url = self.repository_url("blobs/uploads/");
        if let Some(other) = mount_source {
            url += &format!("?mount={digest}&from={other}");
        }
        // Some registries require `Content-Length` even for an empty body.
        let response = match self.send_authenticated(&url, || self.http.post(&url).header(CONTENT_LENGTH, 0)).await {
            // Without read access to the other repository, upload the blob normally.
            Err(RegistryError::Denied(_) | RegistryError::NotFound { .. }) if mount_source.is_some() => {
                return Box::pin(self.start_upload(digest, None)).await;
            }
            outcome => outcome?,
        };
        if mount_source.is_some() && response.status() == StatusCode::CREATED {
            return Ok(UploadStartResponse::Mounted);
        }
        let bad = || RegistryError::Other(Error::internal("the registry returned no upload location"));
        let location = response.headers().get(LOCATION).and_then(|value| value.to_str().ok()).ok_or_else(bad)?;
        response.url().join(location).map(|url| UploadStartResponse::At(url.into())).map_err(|_| bad())
    }

    /// Mounts a blob from the repository `source`. Unlike [`RegistryClient::start_upload`], fails if the registry does
    /// not mount it.
    pub async fn mount_blob(&self, digest: &Digest, source: &str) -> RegistryResult<()> {
        let url = self.repository_url(&format!("blobs/uploads/?mount={digest}&from={source}"));
        let response = self.send_authenticated(&url, || self.http.post(&url).header(CONTENT_LENGTH, 0)).await?;
        if response.status() != StatusCode::CREATED {
            let message = format!("the registry did not mount the blob: status {}", response.status());
            return Err(RegistryError::Other(Error::internal(message)));
        }
        Ok(())
    }

    /// Uploads a whole blob to `location`, a URL from [`RegistryClient::start_upload`]. It reuses the authorization
    /// from that call, because the body cannot be sent again after an authentication challenge.
    pub async fn finish_upload(
        &self,
        location: &str,
        (digest, size): (&Digest, u64),
        body: reqwest::Body,
        flow: &UploadIdleDeadline,
    ) -> RegistryResult<()> {
        let bad = |e| RegistryError::Other(Error::internal(format!("bad upload address: {e}")));
        let mut url = url::Url::parse(location).map_err(bad)?;
        url.query_pairs_mut().append_pair("digest", &digest.to_string());
        let request = self.http.put(url.clone()).header(CONTENT_TYPE, "application/octet-stream");
        let request = request.header(CONTENT_LENGTH, size).body(body);
        // Send credentials only to the registry itself; the URL may point to external storage that needs none.
        let is_same_host = url::Url::parse(self.base_url()).is_ok_and(|base| base.origin() == url.origin());
        let request = if is_same_host { self.with_authorization(request).await } else { request };
        let response = tokio::select! {
            response = request.send() => response.map_err(|e| http::unreachable_error(location, &e))?,
            () = flow.wait_until_expired() => return Err(http::idle_timeout_error(location)),
        };
        client::require_success_status(response, location).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time_left(flow: &UploadIdleDeadline) -> Duration {
        flow.0.lock().unwrap().duration_since(Instant::now())
    }

    #[tokio::test]
    async fn an_upload_is_given_up_only_when_nothing_moves() {
        let flow = UploadIdleDeadline::new();
        flow.record_progress(false);
        assert!(time_left(&flow) > IDLE_TIMEOUT - Duration::from_secs(10));
        flow.record_progress(true);
        assert!(
            time_left(&flow) > RESPONSE_TIMEOUT - Duration::from_secs(10),
            "storage behind the registry takes long"
        );
        *flow.0.lock().unwrap() = Instant::now();
        flow.wait_until_expired().await;
    }
}
