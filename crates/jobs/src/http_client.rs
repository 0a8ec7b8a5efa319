//! The HTTP client for servers outside the swarm.

use skep_model::{Error, Result};
use std::path::Path;
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Default timeout for a request, including its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);

/// Builds an HTTP client for the server of `url`, which does not follow redirects; see [`skep_http_client::builder`].
pub fn build_http_client(url: &str, ca: Option<&Path>) -> Result<reqwest::Client> {
    let builder = skep_http_client::builder(url, ca)?.redirect(reqwest::redirect::Policy::none());
    let builder = builder.connect_timeout(CONNECT_TIMEOUT);
    builder.timeout(REQUEST_TIMEOUT).build().map_err(|error| Error::internal(error.to_string()))
}
