//! TLS connectors for a daemon on the network, from the flags and the environment.

use crate::docker_config;
use crate::flags::TlsFlags;
use anyhow::Result;
use skep_tls::{Own, Trust};
use std::path::PathBuf;
use std::sync::Arc;
use tokio_rustls::TlsConnector;

/// Builds the connector that `--tls...` and docker's variables ask for; `None` without TLS.
///
/// # Errors
/// A key or certificate cannot be used.
pub(crate) fn asked_for(flags: &TlsFlags) -> Result<Option<TlsConnector>> {
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let checks = flags.tlsverify || variable("DOCKER_TLS_VERIFY").is_some();
    if !checks && !flags.tls && variable("DOCKER_TLS").is_none() {
        return Ok(None);
    }
    let folder = match variable("DOCKER_CERT_PATH") {
        Some(folder) => PathBuf::from(folder),
        None => docker_config::folder()?,
    };
    // Those of the usual names may be missing; what is typed must be there.
    let file = |typed: &str, usual: &str| match typed {
        "" => Some(folder.join(usual)).filter(|path| path.exists()),
        typed => Some(PathBuf::from(typed)),
    };
    let authorities = file(&flags.tlscacert, "ca.pem").filter(|_| checks);
    let authorities = authorities.map(|path| skep_tls::certificates(&path)).transpose()?;
    let own = match (file(&flags.tlscert, "cert.pem"), file(&flags.tlskey, "key.pem")) {
        (Some(certificate), Some(key)) => Some(Own::read(&certificate, &key)?),
        _ => None,
    };
    let trust = match authorities {
        Some(authorities) => Trust::These(authorities),
        None if checks => Trust::MachineAnd(Vec::new()),
        None => Trust::Anybody,
    };
    Ok(Some(connector(trust, own)?))
}

/// For `https://`, of which nothing more is said.
///
/// # Errors
/// This machine knows no authority.
pub(crate) fn usual() -> Result<TlsConnector> {
    connector(Trust::MachineAnd(Vec::new()), None)
}

pub(crate) fn connector(trust: Trust, own: Option<Own>) -> Result<TlsConnector> {
    Ok(Arc::new(skep_tls::client(trust, own)?).into())
}
