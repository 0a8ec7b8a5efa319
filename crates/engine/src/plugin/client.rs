//! The client side of Docker's plugin protocol: a JSON POST to `/<Subsystem>.<Method>`, whose JSON response reports
//! errors in `Err`.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use skep_model::{Error, Result};
use std::path::PathBuf;
use std::time::Duration;

/// Maximum size of a plugin's response. Volume lists are the largest.
const RESPONSE_BYTES_MAX: usize = 4 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for the `Plugin.Activate` handshake. It is short because the plugin has no real work to do.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const ACCEPT: &str = "application/vnd.docker.plugins.v1.2+json";

/// A plugin's listening address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PluginAddress {
    Unix(PathBuf),
    /// An unencrypted TCP address, as `host:port`.
    Tcp(String),
}

/// A handle for calling a plugin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PluginClient {
    pub(crate) name: String,
    pub(crate) address: PluginAddress,
    /// The plugin's propagated mount, as (path inside the plugin, path on the host). `None` if the plugin shares the
    /// host's file system.
    pub(crate) mounts: Option<(PathBuf, PathBuf)>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ActivateResponse {
    implements: Option<Vec<String>>,
}

impl PluginClient {
    /// Whether the plugin implements a subsystem such as `VolumeDriver`.
    ///
    /// # Errors
    /// The plugin gives no valid response.
    pub(crate) async fn implements_subsystem(&self, subsystem: &str) -> Result<bool> {
        let reply: ActivateResponse = self.call("Plugin.Activate", &json!({}), HANDSHAKE_TIMEOUT).await?;
        Ok(reply.implements.unwrap_or_default().iter().any(|name| name == subsystem))
    }

    /// Translates a path inside the plugin to the host's.
    ///
    /// # Errors
    /// The path is outside the plugin's propagated mount.
    pub(crate) fn to_host_path(&self, path: PathBuf) -> Result<PathBuf> {
        let Some((inside, place)) = &self.mounts else { return Ok(path) };
        match path.strip_prefix(inside) {
            Ok(rest) if !inside.as_os_str().is_empty() => Ok(place.join(rest)),
            _ => Err(Error::internal(format!(
                "plugin \"{}\" mounted a volume at {}, which is outside of its PropagatedMount",
                self.name,
                path.display()
            ))),
        }
    }

    /// Calls a plugin method, waiting at most `limit`.
    ///
    /// # Errors
    /// The plugin returns an error or is unreachable. Errors never include the request, which may hold a password.
    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        method: &str,
        request: &impl Serialize,
        limit: Duration,
    ) -> Result<T> {
        let asked = tokio::time::timeout(limit, self.send_request(method, request)).await;
        let reply =
            asked.map_err(|_| self.call_error(method, &format!("no response within {} s", limit.as_secs())))??;
        if let Some(error) = reply.get("Err").and_then(Value::as_str).filter(|text| !text.is_empty()) {
            return Err(Error::internal(format!("{method}: {error}")));
        }
        serde_json::from_value(reply).map_err(|error| self.call_error(method, &format!("malformed answer: {error}")))
    }

    async fn send_request(&self, method: &str, request: &impl Serialize) -> Result<Value> {
        let failed = |error: &dyn std::error::Error| self.call_error(method, &innermost_cause(error));
        if rustls::crypto::CryptoProvider::get_default().is_none() {
            // If another thread installed a provider first, that is fine.
            let _ = skep_tls::crypto_provider().install_default();
        }
        let builder = reqwest::Client::builder()
            .connect_timeout(CONNECT_TIMEOUT)
            .no_proxy()
            // TLS is never used here, and the host may have no CA certificates to load.
            .tls_danger_accept_invalid_certs(true)
            .redirect(reqwest::redirect::Policy::none());
        let (builder, host) = match &self.address {
            PluginAddress::Unix(path) => (builder.unix_socket(path.clone()), "plugin"),
            PluginAddress::Tcp(address) => (builder, address.as_str()),
        };
        let client = builder.build().map_err(|error| failed(&error))?;
        let request = client.post(format!("http://{host}/{method}")).header("Accept", ACCEPT).json(request);
        let mut response = request.send().await.map_err(|error| failed(&error))?;
        let status = response.status();
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(|error| failed(&error))? {
            if body.len() + chunk.len() > RESPONSE_BYTES_MAX {
                return Err(self.call_error(method, &format!("a response of more than {RESPONSE_BYTES_MAX} bytes")));
            }
            body.extend_from_slice(&chunk);
        }
        // Some plugins write a second value after an error. Docker reads only the first.
        let first = serde_json::Deserializer::from_slice(&body).into_iter::<Value>().next();
        match first.and_then(|value| value.ok()).filter(|reply| reply.is_object() || reply.is_null()) {
            // Go encodes an empty response so.
            Some(Value::Null) if status.is_success() => Ok(Value::Object(serde_json::Map::new())),
            // An error may come with any status.
            Some(reply) if status.is_success() || reply.get("Err").is_some() => Ok(reply),
            _ => Err(self.call_error(method, &format!("unexpected response with status {status}"))),
        }
    }

    fn call_error(&self, method: &str, why: &str) -> Error {
        Error::unavailable(format!("plugin \"{}\" failed in {method}: {why}", self.name))
    }
}

/// Returns an error's innermost cause, which is the one a user can act on.
fn innermost_cause(error: &dyn std::error::Error) -> String {
    let mut error = error;
    while let Some(cause) = error.source() {
        error = cause;
    }
    error.to_string()
}
