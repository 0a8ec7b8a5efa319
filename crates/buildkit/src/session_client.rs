//! gRPC calls through which a build fetches secrets, credentials and other inputs from the client's BuildKit session.

use crate::proto::filesync::CredentialsRequest;
use crate::proto::filesync::auth_client::AuthClient;
use crate::proto::secrets::GetSecretRequest;
use crate::proto::secrets::secrets_client::SecretsClient;
use crate::proto::ssh::ssh_client::SshClient;
use crate::proto::ssh::{BytesMessage, CheckAgentRequest};
use crate::proto::upload::upload_client::UploadClient;
use crate::session::Session;
use async_trait::async_trait;
use bytes::Bytes;
use futures_util::StreamExt;
use skep_build::{BuildClient, SECRET_BYTES_MAX, SshAgentStream};
use skep_image::RegistryAuth;
use skep_model::{Error, Result};
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::StreamReader;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Request, Status};

const SECRET_METHOD: &str = "/moby.buildkit.secrets.v1.Secrets/GetSecret";
const AGENT_METHOD: &str = "/moby.sshforward.v1.SSH/CheckAgent";
/// The gRPC metadata key whose value is the ID of the client's SSH agent to forward.
const AGENT_KEY: &str = "buildkit.ssh.id";
/// The registry name by which the engine asks for Docker Hub credentials. A BuildKit client expects `DOCKER_HUB_HOST`
/// instead.
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";
const DOCKER_HUB_HOST: &str = "registry-1.docker.io";
/// Capacity of the queue of messages to a forwarded SSH agent.
const AGENT_MESSAGES_MAX: usize = 16;
const AGENT_BYTES: usize = 32 << 10;
/// Maximum size of a gRPC message with a secret: the secret plus framing overhead.
const SECRET_MESSAGE_MAX: usize = SECRET_BYTES_MAX + 4096;

/// The placeholder URL that a client gives as the build context when the context comes from the client's standard
/// input.
pub(crate) const UPLOAD_ADDRESS: &str = "http://buildkit-session";
/// The gRPC metadata key for the URL path that identifies which build context the client should upload.
const UPLOAD_KEY: &str = "urlpath";

/// Streams a build context that the client reads from its standard input. `path` is the URL path that the client
/// assigned to this upload.
///
/// # Errors
/// The client has no upload with this path.
pub(crate) async fn stream_client_stdin(
    session: &Session,
    path: &str,
) -> Result<impl AsyncRead + Send + Unpin + 'static> {
    let (ask, asked) = mpsc::channel(1);
    let mut request = Request::new(ReceiverStream::new(asked));
    let path = AsciiMetadataValue::try_from(path).map_err(|_| Error::invalid("invalid upload name"))?;
    request.metadata_mut().insert(UPLOAD_KEY, path);
    let response = UploadClient::new(session.channel.clone()).pull(request).await;
    let responses = response.map_err(|status| client_call_error("the client's input", &status))?.into_inner();
    let pieces = responses.map(move |piece| {
        // Keep the request stream open: the client stops sending when it closes.
        let _asking = &ask;
        piece.map(|piece| Bytes::from(piece.data)).map_err(|status| io::Error::other(status.message().to_owned()))
    });
    Ok(StreamReader::new(pieces))
}

/// A [`BuildClient`] that calls the client over its BuildKit session.
pub(crate) struct SessionClient(pub(crate) Session);

#[async_trait]
impl BuildClient for SessionClient {
    async fn secret(&self, id: &str) -> Result<Option<Vec<u8>>> {
        if !self.0.supports_method(SECRET_METHOD) {
            return Ok(None);
        }
        let mut client = SecretsClient::new(self.0.channel.clone()).max_decoding_message_size(SECRET_MESSAGE_MAX);
        match client.get_secret(GetSecretRequest { id: id.to_owned() }).await {
            Ok(response) => Ok(Some(response.into_inner().data)),
            Err(status) if matches!(status.code(), Code::NotFound | Code::Unimplemented) => Ok(None),
            Err(status) => Err(client_call_error(&format!("secret {id}"), &status)),
        }
    }

    async fn has_ssh_agent(&self, id: &str) -> Result<bool> {
        if !self.0.supports_method(AGENT_METHOD) {
            return Ok(false);
        }
        match SshClient::new(self.0.channel.clone()).check_agent(CheckAgentRequest { id: id.to_owned() }).await {
            Ok(_) => Ok(true),
            Err(status) if status.code() == Code::Unavailable => Err(client_call_error("the SSH agent", &status)),
            Err(_) => Ok(false),
        }
    }

    async fn connect_ssh_agent(&self, id: &str) -> Result<Box<dyn SshAgentStream>> {
        let (to_agent, messages) = mpsc::channel(AGENT_MESSAGES_MAX);
        let mut request = Request::new(ReceiverStream::new(messages));
        let id = AsciiMetadataValue::try_from(id).map_err(|_| Error::invalid("invalid SSH agent name"))?;
        request.metadata_mut().insert(AGENT_KEY, id);
        let response = SshClient::new(self.0.channel.clone()).forward_agent(request).await;
        let mut responses = response.map_err(|status| client_call_error("the SSH agent", &status))?.into_inner();
        let (ours, theirs) = tokio::io::duplex(AGENT_BYTES);
        let (mut read, mut write) = tokio::io::split(theirs);
        tokio::spawn(async move {
            let mut buffer = vec![0; AGENT_BYTES];
            while let Ok(count) = read.read(&mut buffer).await {
                let message = BytesMessage { data: buffer[..count].to_vec() };
                if count == 0 || to_agent.send(message).await.is_err() {
                    return;
                }
            }
        });
        tokio::spawn(async move {
            while let Some(Ok(message)) = responses.next().await {
                if write.write_all(&message.data).await.is_err() {
                    return;
                }
            }
        });
        Ok(Box::new(ours))
    }

    async fn registry_credentials(&self, registry: &str) -> Result<Option<RegistryAuth>> {
        let host = match registry {
            DOCKER_HUB_KEY => DOCKER_HUB_HOST,
            // Docker Hub was already looked up under `DOCKER_HUB_KEY`.
            "docker.io" => return Ok(None),
            other => other,
        };
        // The call is made even if the client has not announced it, because dockerode announces no methods.
        let request = CredentialsRequest { host: host.to_owned() };
        let response = match AuthClient::new(self.0.channel.clone()).credentials(request).await {
            Ok(response) => response.into_inner(),
            Err(status) if matches!(status.code(), Code::NotFound | Code::Unimplemented) => return Ok(None),
            Err(status) => return Err(client_call_error(&format!("credentials for {registry}"), &status)),
        };
        Ok(match (response.username.is_empty(), response.secret.is_empty()) {
            (_, true) => None,
            // A secret without a user name is an identity token.
            (true, false) => Some(RegistryAuth { identity_token: response.secret, ..RegistryAuth::default() }),
            (false, false) => {
                Some(RegistryAuth { username: response.username, password: response.secret, ..RegistryAuth::default() })
            }
        })
    }
}

fn client_call_error(what: &str, status: &Status) -> Error {
    Error::invalid(format!("{what}: {}", status.message()))
}
