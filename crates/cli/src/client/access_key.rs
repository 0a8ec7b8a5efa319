//! The key of an identity: one line with its certificate, its private key and the addresses of the managers.

use super::tls::build_tls_connector;
use super::{Client, Endpoint};
use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use skep_tls::{ServerTrustPolicy, TlsIdentity};

/// The environment variable with a key, or with the path of a file that has one.
pub(crate) const VARIABLE: &str = "SKEP_ACCESS";
const PREFIX: &str = "skep-access-1.";

/// Does not implement `Debug`, because of the private key.
#[derive(Serialize, Deserialize)]
pub(crate) struct AccessKey {
    /// Each is `tcp://HOST:PORT`.
    pub(crate) managers: Vec<String>,
    pub(crate) authority_pem: String,
    pub(crate) certificate_pem: String,
    pub(crate) key_pem: String,
}

impl AccessKey {
    /// Returns `None` if the variable is not set. An empty one is an error, because a CI job gets that for a secret that
    /// is missing, and must not fall back to another daemon.
    ///
    /// # Errors
    /// The variable holds no key. The error does not quote it.
    pub(crate) fn from_environment() -> Result<Option<Self>> {
        let Some(value) = std::env::var_os(VARIABLE) else { return Ok(None) };
        let text = match value.to_str().filter(|text| text.trim_start().starts_with(PREFIX)) {
            Some(text) => Some(text.to_owned()),
            None => std::fs::read_to_string(&value).ok(),
        };
        let key = text.as_deref().and_then(Self::decode);
        key.map(Some).with_context(|| {
            format!(
                "{VARIABLE} is neither a whole key from skep access create nor a file with one: correct or unset it"
            )
        })
    }

    /// Ignores white space, which editors and mail programs add to a long line.
    fn decode(text: &str) -> Option<Self> {
        let text: String = text.split_whitespace().collect();
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(text.strip_prefix(PREFIX)?).ok()?).ok()
    }

    pub(crate) fn encode(&self) -> Result<String> {
        Ok(format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(serde_json::to_vec(self)?)))
    }

    /// Returns a client for `host`, or for the key's managers if that is empty.
    pub(crate) fn client(&self, host: &str) -> Result<Client> {
        ensure!(
            host.is_empty() || host.starts_with("tcp://"),
            "the key in {VARIABLE} works only with a tcp:// host: unset it to use {host}"
        );
        let trust = ServerTrustPolicy::These(skep_tls::parse_certificates(self.authority_pem.as_bytes(), VARIABLE)?);
        let own = TlsIdentity::from_pem(self.certificate_pem.as_bytes(), self.key_pem.as_bytes(), VARIABLE)?;
        let tls = build_tls_connector(trust, Some(own))?;
        let hosts = if host.is_empty() { self.managers.clone() } else { vec![host.to_owned()] };
        let endpoints = hosts.iter().map(|host| Endpoint::parse(host, Some(tls.clone())));
        let mut endpoints = endpoints.collect::<Result<Vec<_>>>()?.into_iter();
        let first = endpoints.next().with_context(|| format!("the key in {VARIABLE} names no manager"))?;
        Ok(Client::for_swarm(first, endpoints.collect(), String::new(), |_| {}))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_survives_line_breaks_but_not_a_missing_end() {
        let managers = vec!["tcp://one:2378".to_owned()];
        let key = AccessKey { managers, authority_pem: "a".into(), certificate_pem: "c".into(), key_pem: "k".into() };
        let text = key.encode().unwrap();
        let (start, end) = text.split_at(40);
        assert_eq!(AccessKey::decode(&format!(" {start}\r\n{end}\n")).unwrap().managers, key.managers);
        assert!(AccessKey::decode(start).is_none() && AccessKey::decode("").is_none());
    }
}
