//! The interface through which a build asks its client for secrets, SSH agents and registry credentials.

use async_trait::async_trait;
use skep_image::RegistryAuth;
use skep_model::{Error, Result};
use std::collections::BTreeMap;
use std::path::PathBuf;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;

/// Maximum size of a build secret, as in BuildKit.
pub const SECRET_BYTES_MAX: usize = 500 * 1024;

/// A connection to an SSH agent.
pub trait SshAgentStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> SshAgentStream for T {}

/// Provides a build with the client's secrets, SSH agents and registry credentials.
#[async_trait]
pub trait BuildClient: Send + Sync + 'static {
    /// Returns a secret's content, or `None` if the client has no secret with this ID.
    async fn secret(&self, id: &str) -> Result<Option<Vec<u8>>>;
    /// Whether the client forwards an SSH agent with this ID.
    async fn has_ssh_agent(&self, id: &str) -> Result<bool>;
    /// Opens a new connection to the SSH agent with this ID.
    async fn connect_ssh_agent(&self, id: &str) -> Result<Box<dyn SshAgentStream>>;
    /// Returns the credentials for a registry, given as `host[:port]` or as Docker Hub's legacy index URL.
    async fn registry_credentials(&self, registry: &str) -> Result<Option<RegistryAuth>>;
}

/// A [`BuildClient`] that never has to ask the client, because all secrets, SSH agents and registry credentials were
/// supplied with the build request.
#[derive(Clone, Default)]
pub struct StaticCredentialsBuildClient {
    pub secrets: BTreeMap<String, Vec<u8>>,
    /// Paths of SSH agent sockets on this host, by ID.
    pub agents: BTreeMap<String, PathBuf>,
    /// Credentials by registry host.
    pub auth: BTreeMap<String, RegistryAuth>,
}

impl std::fmt::Debug for StaticCredentialsBuildClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Given").field("agents", &self.agents).finish_non_exhaustive()
    }
}

#[async_trait]
impl BuildClient for StaticCredentialsBuildClient {
    async fn secret(&self, id: &str) -> Result<Option<Vec<u8>>> {
        Ok(self.secrets.get(id).cloned())
    }

    async fn has_ssh_agent(&self, id: &str) -> Result<bool> {
        Ok(self.agents.contains_key(id))
    }

    async fn connect_ssh_agent(&self, id: &str) -> Result<Box<dyn SshAgentStream>> {
        let path = self.agents.get(id).ok_or_else(|| Error::not_found(format!("no SSH agent {id} was given")))?;
        let stream = UnixStream::connect(path)
            .await
            .map_err(|error| Error::from(error).context(format!("connect to the SSH agent {}", path.display())))?;
        Ok(Box::new(stream))
    }

    async fn registry_credentials(&self, registry: &str) -> Result<Option<RegistryAuth>> {
        Ok(self.auth.get(registry).cloned())
    }
}
