//! A Docker API client that uses an engine's socket directly, without the CLI.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{CONTENT_TYPE, HOST};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::net::UnixStream;
use tokio::runtime::{Builder, Runtime};

/// An API version that both engines speak.
pub(super) const VERSION: &str = "v1.41";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum idle time for reusing a connection. Engines close connections that stay idle for longer.
const KEPT_FOR: Duration = Duration::from_secs(2);

/// An API client with one connection, reused for consecutive calls and reopened after a failure.
pub(crate) struct Api {
    runtime: Runtime,
    socket: PathBuf,
    sender: Option<(SendRequest<Full<Bytes>>, Instant)>,
}

impl Api {
    pub(crate) fn new(socket: &Path) -> Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        Ok(Self { runtime, socket: socket.to_owned(), sender: None })
    }

    /// Sends a request and returns the response's status and body.
    pub(crate) fn call(&mut self, method: &str, path: &str, body: Option<&Value>) -> Result<(u16, Bytes)> {
        let socket = self.socket.clone();
        let kept = self.sender.take().filter(|(_, used_at)| used_at.elapsed() < KEPT_FOR);
        let body = Full::new(body.map(|body| Bytes::from(body.to_string())).unwrap_or_default());
        let request = Request::builder()
            .method(method)
            .uri(format!("/{VERSION}{path}"))
            .header(HOST, "engine")
            .header(CONTENT_TYPE, "application/json")
            .body(body)?;
        let call = async {
            let mut sender = match kept {
                Some((sender, _)) => sender,
                None => {
                    let stream = UnixStream::connect(&socket).await?;
                    let (sender, connection) = handshake(TokioIo::new(stream)).await?;
                    tokio::spawn(connection);
                    sender
                }
            };
            sender.ready().await?;
            let response = sender.send_request(request).await?;
            let status = response.status().as_u16();
            let body = response.into_body().collect().await?.to_bytes();
            anyhow::Ok((sender, status, body))
        };
        let response = self.runtime.block_on(async { tokio::time::timeout(RESPONSE_TIMEOUT, call).await });
        let (sender, status, body) = response.context("no answer in time")??;
        self.sender = Some((sender, Instant::now()));
        Ok((status, body))
    }

    /// Sends a GET request and parses the JSON response.
    pub(crate) fn get(&mut self, path: &str) -> Result<Value> {
        let (status, body) = self.call("GET", path, None)?;
        ensure!(status == 200, "GET {path}: {status} {}", String::from_utf8_lossy(&body));
        Ok(serde_json::from_slice(&body)?)
    }

    /// Creates a service with zero replicas.
    pub(crate) fn create_idle_service(&mut self, name: &str) -> Result<()> {
        let (status, body) = self.call("POST", "/services/create", Some(&service(name, 0)))?;
        ensure!(status == 201, "create {name}: {status} {}", String::from_utf8_lossy(&body));
        Ok(())
    }
}

/// Returns the spec of a replicated service whose image need not exist.
pub(crate) fn service(name: &str, replicas: u64) -> Value {
    serde_json::json!({
        "Name": name,
        "TaskTemplate": { "ContainerSpec": { "Image": "example/app:1" } },
        "Mode": { "Replicated": { "Replicas": replicas } },
    })
}
