//! Builds TLS connectors for a remote daemon from flags and environment variables.

use crate::docker_config;
use crate::flags::TlsFlags;
use anyhow::Result;
use skep_tls::{ServerTrustPolicy, TlsIdentity};
use std::path::PathBuf;
use std::sync::Arc;
use tokio_rustls::TlsConnector;

/// Builds the connector configured by the `--tls*` flags and Docker's environment variables. Returns `None` if TLS is
/// off.
///
/// # Errors
/// A key or certificate cannot be used.
pub(crate) fn connector_from_flags(flags: &TlsFlags) -> Result<Option<TlsConnector>> {
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let checks = flags.tlsverify || variable("DOCKER_TLS_VERIFY").is_some();
    if !checks && !flags.tls && variable("DOCKER_TLS").is_none() {
        return Ok(None);
    }
    let directory = match variable("DOCKER_CERT_PATH") {
        Some(directory) => PathBuf::from(directory),
        None => docker_config::config_dir()?,
    };
    // Default files are optional, but explicitly given files must exist.
    let file = |typed: &str, usual: &str| match typed {
        "" => Some(directory.join(usual)).filter(|path| path.exists()),
        typed => Some(PathBuf::from(typed)),
    };
    let authorities = file(&flags.tlscacert, "ca.pem").filter(|_| checks);
    let authorities = authorities.map(|path| skep_tls::read_pem_certificates(&path)).transpose()?;
    let own = match (file(&flags.tlscert, "cert.pem"), file(&flags.tlskey, "key.pem")) {
        (Some(certificate), Some(key)) => Some(TlsIdentity::from_pem_files(&certificate, &key)?),
        _ => None,
    };
    let trust = match authorities {
        Some(authorities) => ServerTrustPolicy::These(authorities),
        None if checks => ServerTrustPolicy::SystemAnd(Vec::new()),
        None => ServerTrustPolicy::AnyServer,
    };
    Ok(Some(build_tls_connector(trust, own)?))
}

/// Builds the default connector for `https://` addresses, which trusts the system's CAs.
///
/// # Errors
/// The host has no CA certificates.
pub(crate) fn default_connector() -> Result<TlsConnector> {
    build_tls_connector(ServerTrustPolicy::SystemAnd(Vec::new()), None)
}

pub(crate) fn build_tls_connector(trust: ServerTrustPolicy, own: Option<TlsIdentity>) -> Result<TlsConnector> {
    Ok(Arc::new(skep_tls::build_client_config(trust, own)?).into())
}
