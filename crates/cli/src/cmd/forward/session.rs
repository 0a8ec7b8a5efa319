//! One connection to the daemon that carries many connections to a task; see [`skep_api_types::ports`].

use crate::client::{ApiError, parse_error_message};
use crate::{Client, CommandError, CommandResult};
use anyhow::{Context, anyhow};
use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::Request;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::upgrade::Upgraded;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use serde_json::Value;
use skep_api_types::ports::{FRAME_BYTES_MAX, PING_INTERVAL, PING_TIMEOUT, SESSION_WINDOW_BYTES, STREAM_WINDOW_BYTES};

const ERROR_BYTES_MAX: usize = 4096;
const LOST: &str = "the connection to the task's node is lost";

pub(super) type RemoteStream = TokioIo<Upgraded>;

pub(super) struct Session {
    pub(super) task_id: String,
    sender: SendRequest<Empty<Bytes>>,
}

impl Session {
    pub(super) async fn open(client: &Client, task_id: &str, port: u16) -> CommandResult<Self> {
        let path = format!("/containers/{task_id}/forward?port={port}");
        let (stream, _) = match client.post_and_hijack(&path, Value::Null).await {
            Err(CommandError::Api(error)) if error.message == "page not found" => {
                return Err(anyhow!(
                    "forwarding needs skep 0.5 on the manager and on the task's node: run skep node upgrade"
                )
                .into());
            }
            hijacked => hijacked?,
        };
        let mut builder = Builder::new(TokioExecutor::new());
        builder.timer(TokioTimer::new()).keep_alive_interval(PING_INTERVAL).keep_alive_timeout(PING_TIMEOUT);
        builder.initial_stream_window_size(STREAM_WINDOW_BYTES).initial_connection_window_size(SESSION_WINDOW_BYTES);
        builder.max_frame_size(FRAME_BYTES_MAX).keep_alive_while_idle(true);
        let (sender, connection) = builder.handshake(stream.into_inner()).await.context(LOST)?;
        // Its failure shows in the streams.
        tokio::spawn(connection);
        Ok(Self { task_id: task_id.to_owned(), sender })
    }

    /// # Errors
    /// An [`ApiError`] if the node cannot connect to the port. Any other error means that the session is lost.
    pub(super) async fn connect(&self) -> CommandResult<RemoteStream> {
        let request = Request::connect("task").body(Empty::new()).map_err(anyhow::Error::from)?;
        let response = self.sender.clone().send_request(request).await.context(LOST)?;
        if response.status().is_success() {
            return Ok(TokioIo::new(hyper::upgrade::on(response).await.context(LOST)?));
        }
        let status = response.status().as_u16();
        let body = Limited::new(response.into_body(), ERROR_BYTES_MAX).collect().await;
        let body = body.map_err(|error| anyhow!("{LOST}: {error}"))?.to_bytes();
        Err(ApiError { status, message: parse_error_message(&body) }.into())
    }
}
