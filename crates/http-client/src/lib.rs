//! What all HTTP clients for servers outside the swarm share: the proxy, the CA certificates and `Retry-After`.

mod proxy_rules;

use proxy_rules::ProxyRules;
use reqwest::header::{HeaderMap, RETRY_AFTER};
use reqwest::{ClientBuilder, Proxy};
use skep_model::Result;
use skep_tls::ServerTrustPolicy;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use url::{Position, Url};

/// Docker's directory of CA certificates, with a subdirectory `HOST[:PORT]` for each server.
pub const CERTIFICATES_DIRECTORY: &str = "/etc/docker/certs.d";

/// Begins a client for the server of `url`. It trusts the system's CA certificates, those of that server in
/// [`CERTIFICATES_DIRECTORY`], and those in the file `ca`.
///
/// # Errors
/// One of those files cannot be read, or has no certificate.
pub fn builder(url: &str, ca: Option<&Path>) -> Result<ClientBuilder> {
    let mut more = Vec::new();
    for file in list_ca_files(Path::new(CERTIFICATES_DIRECTORY), url).iter().map(PathBuf::as_path).chain(ca) {
        more.extend(skep_tls::read_pem_certificates(file)?);
    }
    Ok(builder_with_tls(skep_tls::build_client_config(ServerTrustPolicy::SystemAnd(more), None)?))
}

fn list_ca_files(directory: &Path, url: &str) -> Vec<PathBuf> {
    // The request reports a URL that is malformed.
    let Some(url) = Url::parse(url).ok().filter(|url| url.scheme() == "https") else { return Vec::new() };
    let server = &url[Position::BeforeHost..Position::AfterPort];
    // Most servers have no such directory.
    let entries = std::fs::read_dir(directory.join(server)).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| path.extension().is_some_and(|end| end == "crt")).collect()
}

/// Begins a client that chooses a proxy for each request, also after a redirect, by this process's environment.
pub fn builder_with_tls(tls: rustls::ClientConfig) -> ClientBuilder {
    let rules = ProxyRules::from_variables(|name| std::env::var(name).ok());
    reqwest::Client::builder()
        .tls_backend_preconfigured(tls)
        .user_agent(concat!("skep/", env!("CARGO_PKG_VERSION")))
        .proxy(Proxy::custom(move |url| rules.proxy_for(url)))
}

/// Describes why a request has failed, without its URL, which may be secret.
#[must_use]
pub fn failure_reason(error: &(dyn Error + 'static)) -> String {
    let innermost = causes(error).last().unwrap_or(error);
    proxy_failure_reason(error).unwrap_or_else(|| innermost.to_string())
}

/// Returns `None` unless the request has failed at the proxy. The library exports no type for that, and drops the
/// proxy's response.
#[must_use]
pub fn proxy_failure_reason(error: &(dyn Error + 'static)) -> Option<String> {
    let reason = causes(error).find_map(|cause| Some(cause.to_string().strip_prefix("tunnel error: ")?.to_owned()))?;
    let reason = if reason == "unsuccessful" { "it refuses the connection" } else { &reason };
    Some(format!("the HTTPS proxy that skep info shows: {reason}; check the proxy, or add the host to no-proxy"))
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&cause| cause.source())
}

/// Reads `Retry-After`, which is a number of seconds or a date (RFC 9110, 10.2.3), and caps it at `limit`.
#[must_use]
pub fn retry_after(headers: &HeaderMap, limit: Duration) -> Option<Duration> {
    parse_retry_after(headers.get(RETRY_AFTER)?.to_str().ok()?, SystemTime::now()).map(|delay| delay.min(limit))
}

fn parse_retry_after(text: &str, now: SystemTime) -> Option<Duration> {
    match text.trim().parse() {
        Ok(seconds) => Some(Duration::from_secs(seconds)),
        Err(_) => Some(httpdate::parse_http_date(text).ok()?.duration_since(now).unwrap_or_default()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(20);
        let seconds = |text| parse_retry_after(text, now).map(|delay| delay.as_secs());
        assert_eq!(seconds("3600"), Some(3600));
        assert_eq!(seconds("Thu, 01 Jan 1970 00:02:00 GMT"), Some(100));
        assert_eq!(seconds("Thu, 01 Jan 1970 00:00:01 GMT"), Some(0));
        assert_eq!(seconds("soon"), None);
        let endless = HeaderMap::from_iter([(RETRY_AFTER, u64::MAX.into())]);
        assert_eq!(retry_after(&endless, Duration::from_secs(9)), Some(Duration::from_secs(9)));
    }

    #[test]
    fn a_server_gets_only_the_authorities_of_its_own_host_and_port() {
        let directory = tempfile::tempdir().unwrap();
        let own = directory.path().join("s3.test:9000");
        std::fs::create_dir(&own).unwrap();
        for name in ["ca.crt", "client.cert", "client.key"] {
            std::fs::write(own.join(name), "").unwrap();
        }
        let list = |url| list_ca_files(directory.path(), url);
        assert_eq!(list("https://user@s3.test:9000/bucket"), [own.join("ca.crt")]);
        assert!(list("https://s3.test/bucket").is_empty() && list("https://other.test:9000").is_empty());
    }
}
