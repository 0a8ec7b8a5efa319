//! Access to a directory in an S3-compatible bucket.
//!
//! `object_store` handles uploads, listing, deletion and retries. It has no calls for object versions or unfinished
//! uploads, so those use raw requests over the same transport.

mod cleanup;
mod credentials;
mod location;
pub(crate) mod postponements;
mod repository_files;
#[cfg(test)]
mod tests;
mod transport;
mod upload;

use bytes::Bytes;
use http::{Method, Request};
use location::BucketLocation;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::path::Path;
use object_store::{BackoffConfig, RetryConfig};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use skep_manager::VolumeBackupPlan;
use skep_model::secret::SecretSpec;
use skep_model::{Error, Result};
use skep_recurring::Backoff;
use std::time::Duration;
use transport::{S3Error, S3Transport};
pub(crate) use upload::MultipartUpload;
use url::Url;

const DEFAULT_REGION: &str = "us-east-1";
const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);
/// Time after which a request is no longer retried.
const RETRY_TIME_MAX: Duration = Duration::from_secs(15 * 60);
const PLAIN_RETRY_TIME_MAX: Duration = Duration::from_secs(90);
/// A longer `Retry-After` fails the operation. A user waits for a check, and a backup may hold containers paused.
const CHECK_RETRY_AFTER_MAX: Duration = Duration::from_secs(1);
const BACKUP_RETRY_AFTER_MAX: Duration = Duration::from_secs(60);
/// The characters that S3 percent-encodes in a key or a query.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// How long to retry requests while the S3 server is busy or unreachable.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RetryBudget {
    /// For testing a backup destination: retries each request for about a second.
    Check,
    /// For writing a backup: retries each request for about half a minute.
    Backup,
}

#[derive(Clone)]
pub(crate) struct S3Bucket {
    store: AmazonS3,
    plain: RawS3Client,
    location: BucketLocation,
    /// The name of the secret that holds the credentials.
    secret: String,
    /// The name prefix of the service's backups.
    prefix: String,
}

impl S3Bucket {
    /// Connects to the directory of an S3 bucket at the URL `to`, with the credentials in `secret`. `prefix` starts the
    /// names of the objects that will be used. Succeeds even if the credentials lack permission to list the bucket.
    pub(crate) async fn open(to: &str, secret: &SecretSpec, prefix: String, retry_budget: RetryBudget) -> Result<Self> {
        let url = Url::parse(to).map_err(|error| Error::invalid(format!("the bucket's URL is wrong: {error}")))?;
        let candidates =
            location::possible_bucket_locations_for_url(&url, VolumeBackupPlan::has_bucket_in_hostname(to))?;
        let (credential, region) = credentials::read_credentials(secret)?;
        let region = region.as_deref().or_else(|| location::region_of_host(url.host_str()?)).unwrap_or(DEFAULT_REGION);
        // With explicit credentials, the library never looks for others in the environment or in instance metadata.
        let builder = AmazonS3Builder::new()
            .with_access_key_id(&credential.key_id)
            .with_secret_access_key(&credential.secret_key);
        let (plain_retries, max_retries, pause_max) = match retry_budget {
            RetryBudget::Check => (2, 2, CHECK_RETRY_AFTER_MAX),
            RetryBudget::Backup => (7, 14, BACKUP_RETRY_AFTER_MAX),
        };
        let transport = S3Transport::new(to, credential, region.to_owned(), pause_max)?;
        let plain = RawS3Client { transport: transport.clone(), retries: plain_retries };
        let location = plain.find_bucket_location(&candidates, &prefix).await;
        let location = location.map_err(|failure| s3_error_with_advice(&candidates[0], &secret.name, &failure))?;
        let backoff = BackoffConfig { init_backoff: RETRY_DELAY_MIN, max_backoff: RETRY_DELAY_MAX, base: 3.0 };
        let store = builder
            .with_bucket_name(&location.name)
            .with_endpoint(&location.bucket_url)
            .with_virtual_hosted_style_request(true)
            .with_http_connector(transport)
            // The transport signs requests, because only it learns the bucket's region.
            .with_skip_signature(true)
            .with_disable_bulk_delete(true)
            .with_retry(RetryConfig { backoff, max_retries, retry_timeout: RETRY_TIME_MAX })
            .build()
            .map_err(|error| Error::internal(error.to_string()))?;
        Ok(Self { store, plain, location, secret: secret.name.clone(), prefix })
    }

    /// Tests write permission without creating an object.
    pub(crate) async fn check_write_permission(&self) -> Result<()> {
        self.begin_upload(&format!("{}check", self.prefix)).await?.abort().await;
        Ok(())
    }

    fn object_path(&self, name: &str) -> Result<Path> {
        let key = format!("{}{name}", self.location.directory);
        Path::parse(&key).map_err(|_| Error::invalid(format!("{key:?} cannot be a key: choose another directory")))
    }

    fn convert_s3_error(&self, failure: &S3Error) -> Error {
        s3_error_with_advice(&self.location, &self.secret, failure)
    }

    fn convert_object_store_error(&self, error: &object_store::Error) -> Error {
        self.convert_s3_error(&S3Error::from_object_store_error(error))
    }
}

fn s3_error_with_advice(location: &BucketLocation, secret: &str, failure: &S3Error) -> Error {
    let advice = match failure.code.as_str() {
        "NoSuchBucket" => " (create the bucket, or correct the URL)".to_owned(),
        "RequestTimeTooSkewed" => " (set the clocks of the managers)".to_owned(),
        _ if failure.is_access_denied() => format!(" (check the keys in secret {secret} and their permissions)"),
        _ if failure.to_string().contains("UnknownIssuer") => {
            " (put its CA into /etc/docker/certs.d/HOST[:PORT])".to_owned()
        }
        _ if failure.status.is_none() => format!(" (check that the managers can reach {})", location.bucket_url),
        _ => format!(" (from {})", location.bucket_url),
    };
    Error::unavailable(format!("bucket {}: {failure}{advice}", location.name))
}

/// Sends the S3 requests that `object_store` has no call for.
#[derive(Clone)]
struct RawS3Client {
    transport: S3Transport,
    retries: u32,
}

impl RawS3Client {
    /// Finds out whether the bucket's URL is virtual-hosted or path style, by trying to list the bucket at each of the
    /// `candidates`.
    async fn find_bucket_location(
        &self,
        candidates: &[BucketLocation],
        prefix: &str,
    ) -> Result<BucketLocation, S3Error> {
        let mut denied = None;
        for location in candidates {
            let prefix = format!("{}{prefix}", location.directory);
            let query = [("list-type", "2"), ("max-keys", "1"), ("prefix", &prefix)];
            match self.request(Method::GET, location, "", &query).await {
                Ok(text) if text.contains("<ListBucketResult") => return Ok(location.clone()),
                // The credentials may be write-only, or the request was taken for a listing of all buckets. If they are
                // wrong, the upload reports it.
                Err(failure) if failure.is_access_denied() => denied = denied.or(Some(location)),
                Err(failure) if failure.code != "NoSuchKey" && denied.is_none() => return Err(failure),
                Ok(_) | Err(_) => {}
            }
        }
        denied.cloned().ok_or_else(|| S3Error::from_message("the server does not respond as an S3 store does"))
    }

    /// Sends a request with retries and returns the response body. An empty `key` addresses the bucket itself.
    async fn request(
        &self,
        method: Method,
        location: &BucketLocation,
        key: &str,
        query: &[(&str, &str)],
    ) -> Result<String, S3Error> {
        let encode = |text: &str| utf8_percent_encode(text, RESERVED).to_string();
        let path: String =
            key.split('/').filter(|_| !key.is_empty()).map(|part| format!("/{}", encode(part))).collect();
        let query: Vec<String> = query.iter().map(|(name, value)| format!("{name}={}", encode(value))).collect();
        let url =
            Url::parse(&format!("{}{path}?{}", location.bucket_url, query.join("&"))).map_err(S3Error::from_message)?;
        let request =
            Request::builder().method(method).uri(url.as_str()).body(Bytes::new()).map_err(S3Error::from_message)?;
        let started = std::time::Instant::now();
        let mut retries = 0;
        loop {
            match self.transport.send(&request).await {
                Ok(response) => return Ok(String::from_utf8_lossy(response.body()).into_owned()),
                Err(failure)
                    if failure.is_transient() && retries < self.retries && started.elapsed() < PLAIN_RETRY_TIME_MAX =>
                {
                    tokio::time::sleep(Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX).delay_after_failures(retries))
                        .await;
                }
                Err(failure) => return Err(failure),
            }
            retries += 1;
        }
    }
}
