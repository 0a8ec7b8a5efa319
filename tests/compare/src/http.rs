//! Sends one request to an engine's socket.

use crate::step::Mode;
use anyhow::{Context, Result};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::header::{CONTENT_TYPE, HOST, UPGRADE};
use hyper::{HeaderMap, StatusCode};
use hyper_util::rt::TokioIo;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// A stream that lasts longer is recorded as open.
const STREAM_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct Client {
    runtime: Runtime,
    socket: String,
}

pub(crate) struct Response {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Vec<u8>,
    /// Whether the body had not ended at the timeout.
    pub(crate) is_open: bool,
}

impl Client {
    pub(crate) fn new(socket: String) -> Result<Self> {
        Ok(Self { runtime: Builder::new_current_thread().enable_all().build()?, socket })
    }

    pub(crate) fn send(&self, method: &str, target: &str, body: Vec<u8>, mode: Mode) -> Result<Response> {
        let url = url::Url::parse(&format!("http://engine{target}"))?;
        let mut request = hyper::Request::builder().method(method).uri(&url[url::Position::BeforePath..]);
        // An empty login: Docker refuses a push without the header.
        request = request.header(HOST, "engine").header("X-Registry-Auth", "e30=");
        if let Some(first) = body.first() {
            let is_json = b"{[".contains(first);
            request = request.header(CONTENT_TYPE, if is_json { "application/json" } else { "application/x-tar" });
        }
        if mode == Mode::Upgrade {
            request = request.header(UPGRADE, "tcp");
        }
        let limit = if mode == Mode::Stream { STREAM_TIMEOUT } else { RESPONSE_TIMEOUT };
        self.runtime.block_on(self.exchange(request.body(Full::new(Bytes::from(body)))?, limit))
    }

    async fn exchange(&self, request: hyper::Request<Full<Bytes>>, limit: Duration) -> Result<Response> {
        let stream = TokioIo::new(UnixStream::connect(&self.socket).await?);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
        let connection = tokio::spawn(connection.with_upgrades());
        let mut response = timeout(limit, sender.send_request(request)).await.context("no response")??;
        let mut body = Vec::new();
        let read = async {
            if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                TokioIo::new(hyper::upgrade::on(&mut response).await?).read_to_end(&mut body).await?;
            }
            while let Some(frame) = response.frame().await {
                body.extend(frame?.data_ref().into_iter().flatten());
            }
            anyhow::Ok(())
        };
        let ended = timeout(limit, read).await.ok().transpose();
        connection.abort();
        let is_open = ended?.is_none();
        Ok(Response { status: response.status(), headers: response.headers().clone(), body, is_open })
    }
}
