//! Forwards a Unix socket to the client's SSH agent while a build step runs.

use super::client_secrets_and_auth::BuildClient;
use super::error::{BuildError, BuildResult};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::net::UnixListener;
use tokio::task::{JoinHandle, JoinSet};

/// Maximum number of concurrent agent connections per step.
const CONNECTIONS_MAX: usize = 64;
const NAME: &str = "agent.sock";

/// A socket forwarded to the client's SSH agent. Dropping it closes the socket and all its connections.
#[derive(Debug)]
pub(crate) struct ForwardedAgentSocket {
    path: PathBuf,
    task: JoinHandle<()>,
}

impl ForwardedAgentSocket {
    /// Creates a Unix socket in `directory` and forwards its connections to the client's SSH agent `id`. Each socket
    /// needs a directory of its own.
    pub(crate) fn listen(directory: &Path, client: Arc<dyn BuildClient>, id: String) -> BuildResult<Self> {
        let doing = || "make a socket for an SSH agent";
        // Bind through `/proc/self/fd`, because the directory's path may exceed the socket address limit.
        let open = std::fs::File::open(directory).map_err(BuildError::wrap_io_error(doing()))?;
        let address = skep_fs::detached_mounts::proc_fd_path(&open).join(NAME);
        let listener = UnixListener::bind(address).map_err(BuildError::wrap_io_error(doing()))?;
        let task = tokio::spawn(forward_agent_connections(listener, client, id));
        Ok(Self { path: directory.join(NAME), task })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for ForwardedAgentSocket {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn forward_agent_connections(listener: UnixListener, client: Arc<dyn BuildClient>, id: String) {
    let mut connections = JoinSet::new();
    loop {
        if connections.len() >= CONNECTIONS_MAX {
            connections.join_next().await;
        }
        while connections.try_join_next().is_some() {}
        let Ok((mut stream, _)) = listener.accept().await else { return };
        let client = Arc::clone(&client);
        let id = id.clone();
        connections.spawn(async move {
            match client.connect_ssh_agent(&id).await {
                Ok(mut agent) => {
                    // Either side may hang up at any time.
                    let _ = tokio::io::copy_bidirectional(&mut stream, &mut agent).await;
                }
                Err(error) => tracing::warn!(%error, "the client's SSH agent does not respond"),
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client_secrets_and_auth::StaticCredentialsBuildClient;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixStream;

    #[tokio::test]
    async fn bytes_go_to_the_agent_and_back() {
        let dir = tempfile::tempdir().unwrap();
        let agent = dir.path().join("agent");
        let real = UnixListener::bind(&agent).unwrap();
        let given = StaticCredentialsBuildClient {
            agents: [("default".to_owned(), agent)].into(),
            ..StaticCredentialsBuildClient::default()
        };
        let socket = ForwardedAgentSocket::listen(dir.path(), Arc::new(given), "default".into()).unwrap();
        let mut command = UnixStream::connect(socket.path()).await.unwrap();
        let (mut answering, _) = real.accept().await.unwrap();
        command.write_all(b"ask").await.unwrap();
        let mut text = [0; 3];
        answering.read_exact(&mut text).await.unwrap();
        answering.write_all(b"yes").await.unwrap();
        command.read_exact(&mut text).await.unwrap();
        assert_eq!(&text, b"yes");
        drop(socket);
        assert_eq!(command.read(&mut text).await.unwrap(), 0);
    }
}
