//! Builds TLS connectors from a context's keys.

use super::DockerContext;
use crate::client::tls::build_tls_connector;
use anyhow::Result;
use skep_tls::{ServerTrustPolicy, TlsIdentity};
use tokio_rustls::TlsConnector;

/// Builds a connector from a context's keys; `None` if the context uses no TLS.
///
/// # Errors
/// A key or certificate cannot be used.
pub(crate) fn tls_connector(context: &DockerContext) -> Result<Option<TlsConnector>> {
    let checks = context.endpoints["docker"]["SkipTLSVerify"] != true;
    if checks && context.tls.is_empty() {
        return Ok(None);
    }
    let source = format!("context \"{}\"", context.name);
    let file = |name: &str| context.tls.iter().find(|file| file.name == name).map(|file| file.content.as_slice());
    let own = match (file("cert.pem"), file("key.pem")) {
        (Some(certificate), Some(key)) => Some(TlsIdentity::from_pem(certificate, key, &source)?),
        _ => None,
    };
    let trust = match file("ca.pem") {
        _ if !checks => ServerTrustPolicy::AnyServer,
        None => ServerTrustPolicy::SystemAnd(Vec::new()),
        Some(pem) => ServerTrustPolicy::These(skep_tls::parse_certificates(pem, &format!("ca.pem of {source}"))?),
    };
    Ok(Some(build_tls_connector(trust, own)?))
}
