//! Interactive shells in containers. One streaming response carries the output, and short requests carry the
//! keystrokes.

use crate::daemon_client::{self, DaemonClient};
use crate::response::{
    HttpError, HttpResponse, HttpResult, bytes_to_body, http_error, response_with_content_type, streaming_body,
};
use crate::sessions::random_token;
use bytes::Bytes;
use futures_util::StreamExt;
use http::{HeaderValue, Method, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;
use tokio_util::io::ReaderStream;
use tokio_util::sync::CancellationToken;

const SHELL: &str = "command -v bash >/dev/null && exec bash || exec sh";
const KEYS_QUEUED_MAX: usize = 16;
/// Time for a program to exit after Ctrl-C and for its shell to read input again.
const SHELL_EXIT_DELAY: Duration = Duration::from_millis(500);

/// The input channels of the open browser terminals. Each is indexed by a random key, which is known only to the web
/// page that opened that terminal.
#[derive(Default)]
pub(crate) struct OpenTerminals(Mutex<BTreeMap<String, mpsc::Sender<Bytes>>>);

impl OpenTerminals {
    /// Starts a shell in a container and returns its output stream. `container` must already be escaped for a URL path.
    pub(crate) async fn open_shell(
        &self,
        daemon: &DaemonClient,
        container: &str,
        ended: &CancellationToken,
    ) -> HttpResult<HttpResponse> {
        let exec_config = json!({
            "AttachStdin": true, "AttachStdout": true, "AttachStderr": true, "Tty": true,
            "Env": ["TERM=xterm-256color"], "Cmd": ["sh", "-c", SHELL],
        });
        let created = daemon.post(&format!("/containers/{container}/exec"), &exec_config).await?;
        let exec = created["Id"].as_str().unwrap_or_default();
        let started =
            daemon.send(Method::POST, &format!("/exec/{exec}/start"), bytes_to_body(r#"{"Tty": true}"#), true).await?;
        if started.status() != StatusCode::SWITCHING_PROTOCOLS {
            daemon_client::read_json_response(started).await?;
            return http_error(StatusCode::BAD_GATEWAY, "the daemon did not open a terminal");
        }
        let (screen, mut input) =
            tokio::io::split(TokioIo::new(hyper::upgrade::on(started).await.map_err(HttpError::bad_gateway)?));
        let (keyboard, mut keys) = mpsc::channel::<Bytes>(KEYS_QUEUED_MAX);
        let key = random_token();
        let closed = ended.child_token();
        let mut open = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        open.retain(|_, keyboard| !keyboard.is_closed());
        open.insert(key.clone(), keyboard);
        let left = closed.clone();
        tokio::spawn(async move {
            let typing = async {
                while let Some(typed) = keys.recv().await
                    && input.write_all(&typed).await.is_ok()
                {}
            };
            left.run_until_cancelled(typing).await;
            // A shell outlives its connection. Send Ctrl-C and Ctrl-D to end it in case the user did not exit.
            for last in [b"\x03", b"\x04"] {
                let _ = tokio::time::timeout(SHELL_EXIT_DELAY, input.write_all(last)).await;
                tokio::time::sleep(SHELL_EXIT_DELAY).await;
            }
        });
        let guard = closed.clone().drop_guard();
        let until = async move { (closed.cancelled().await, guard) };
        let mut reply = response_with_content_type(
            "application/octet-stream",
            streaming_body(ReaderStream::new(screen).take_until(until)),
        );
        for (name, value) in [("skep-keyboard", key.as_str()), ("skep-exec", exec)] {
            reply.headers_mut().insert(name, HeaderValue::from_str(value).map_err(HttpError::bad_gateway)?);
        }
        Ok(reply)
    }

    pub(crate) async fn send_input(&self, key: &str, typed: Bytes) -> HttpResult<()> {
        let keyboard = self.0.lock().unwrap_or_else(PoisonError::into_inner).get(key).cloned();
        match keyboard {
            Some(keyboard) if keyboard.send(typed).await.is_ok() => Ok(()),
            _ => http_error(StatusCode::GONE, "the terminal is closed"),
        }
    }
}
