//! One daemon that a client can use.

use super::daemon_address::{DaemonAddress, Transport};
use super::ssh::SshAddress;
use anyhow::{Context, Result};
use std::time::Duration;
use tokio_rustls::TlsConnector;

/// A daemon's address, both as the user gave it and parsed.
#[derive(Clone)]
pub(crate) struct Endpoint {
    host: String,
    pub(super) address: DaemonAddress,
}

impl Endpoint {
    /// Parses an address. `tls` is used for TCP addresses.
    ///
    /// # Errors
    /// The address is malformed or its scheme is unsupported.
    pub(crate) fn parse(host: &str, tls: Option<TlsConnector>) -> Result<Self> {
        Ok(Self { host: host.to_owned(), address: DaemonAddress::parse(host, tls)? })
    }

    /// Sets whether an SSH endpoint reaches the daemon's socket through `sudo`. Other endpoints stay unchanged.
    pub(crate) fn with_sudo(self, uses_sudo: bool) -> Self {
        match self.address {
            DaemonAddress::Ssh(ssh) => Self { host: self.host, address: DaemonAddress::Ssh(ssh.with_sudo(uses_sudo)) },
            _ => self,
        }
    }

    pub(crate) fn host(&self) -> &str {
        &self.host
    }

    pub(crate) fn ssh_address(&self) -> Option<&SshAddress> {
        match &self.address {
            DaemonAddress::Ssh(ssh) => Some(ssh),
            _ => None,
        }
    }

    /// Whether the daemon runs on this host.
    pub(crate) fn is_local(&self) -> bool {
        matches!(self.address, DaemonAddress::Unix(_))
    }

    /// Connects, unless reaching the host takes longer than `timeout`. The prompts of an SSH login do not count.
    pub(super) async fn connect_within(&self, timeout: Duration) -> Result<Box<dyn Transport>> {
        if let DaemonAddress::Ssh(ssh) = &self.address {
            ssh.log_in(timeout).await?;
            return self.address.connect().await;
        }
        tokio::time::timeout(timeout, self.address.connect()).await.ok().context("the connection timed out")?
    }
}
