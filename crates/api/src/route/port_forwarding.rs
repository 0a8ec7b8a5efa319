//! skep extension that carries TCP connections to a port of a container; see [`skep_api_types::ports`].

use crate::backend::ApiBackend;
use crate::error::{ApiError, HandlerResult};
use crate::extractors::{NameParam, QueryParams};
use crate::streaming_responses::is_hijack_request;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use http::{Method, StatusCode, header};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use skep_api_types::ports::{
    FRAME_BYTES_MAX, PING_INTERVAL, PING_TIMEOUT, SESSION_WINDOW_BYTES, STREAM_WINDOW_BYTES, STREAMS_MAX,
};
use skep_framing::RELAY_BUFFER_BYTES;
use skep_model::container::{ContainerInfo, HealthStatus};
use skep_model::id::ContainerId;
use skep_model::{Error, Result};
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU16;
use std::time::Duration;
use tokio::net::TcpStream;

/// A connection within one namespace takes long only while the listener's queue is full.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// What a session leads to. It was checked for the caller, so no request within the session can change it.
#[derive(Clone)]
struct Target {
    backend: ApiBackend,
    container: ContainerId,
    port: u16,
}

pub(crate) async fn start_session(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
    request: Request,
) -> HandlerResult {
    let port: NonZeroU16 = query.get("port").parse().map_err(|_| Error::invalid("port must be from 1 to 65535"))?;
    if !is_hijack_request(request.headers()) {
        return Err(Error::invalid("forwarding a port needs the header Upgrade: tcp").into());
    }
    let container = backend.engine.inspect_container(&name)?;
    require_healthy(&container)?;
    let target = Target { backend, container: container.id.clone(), port: port.get() };
    let upgrade = hyper::upgrade::on(request);
    tokio::spawn(async move {
        if let Err(error) = serve_session(upgrade, target).await {
            tracing::debug!(%error, "a session of forwarded connections ended early");
        }
    });
    Ok((StatusCode::SWITCHING_PROTOCOLS, [(header::CONNECTION, "Upgrade"), (header::UPGRADE, "tcp")]).into_response())
}

fn require_healthy(container: &ContainerInfo) -> Result<()> {
    if !container.state.status.is_running() {
        return Err(Error::conflict(format!("container {} is not running", container.name)));
    }
    if container.state.health.as_ref().is_some_and(|health| health.status == HealthStatus::Unhealthy) {
        return Err(Error::conflict(format!("container {} is unhealthy", container.name)));
    }
    Ok(())
}

async fn serve_session(upgrade: OnUpgrade, target: Target) -> hyper::Result<()> {
    let mut builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    builder.timer(TokioTimer::new()).keep_alive_interval(PING_INTERVAL).keep_alive_timeout(PING_TIMEOUT);
    builder.initial_stream_window_size(STREAM_WINDOW_BYTES).initial_connection_window_size(SESSION_WINDOW_BYTES);
    builder.max_frame_size(FRAME_BYTES_MAX).max_concurrent_streams(STREAMS_MAX);
    let service = hyper::service::service_fn(move |request| serve_stream(target.clone(), request));
    let connection = upgrade.await?;
    builder.serve_connection(connection, service).await
}

async fn serve_stream(target: Target, request: Request<Incoming>) -> Result<Response, Infallible> {
    if request.method() != Method::CONNECT {
        return Ok(StatusCode::METHOD_NOT_ALLOWED.into_response());
    }
    let server = match connect(&target).await {
        Ok(server) => server,
        Err(error) => return Ok(ApiError(error).into_response()),
    };
    tokio::spawn(async move {
        if let Err(error) = relay(hyper::upgrade::on(request), server).await {
            tracing::debug!(%error, "a forwarded connection ended early");
        }
    });
    Ok(StatusCode::OK.into_response())
}

/// Connects from inside the container's namespace. Loopback comes last, because programs such as PostgreSQL ask for no
/// password there.
async fn connect(Target { backend, container, port }: &Target) -> Result<TcpStream> {
    let container = backend.engine.inspect_container(container.as_str())?;
    require_healthy(&container)?;
    let mut addresses: Vec<IpAddr> = container.endpoints.values().filter_map(|endpoint| endpoint.ip_address).collect();
    addresses.extend(container.endpoints.values().filter_map(|endpoint| endpoint.ipv6_address));
    addresses.extend([IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)]);
    for address in addresses {
        let attempt = async {
            let socket = backend.network.create_socket_in(&container, address)?;
            tokio::time::timeout(CONNECT_TIMEOUT, socket.connect((address, *port).into())).await?
        };
        match attempt.await {
            Ok(server) => return Ok(server),
            // IPv6 may be disabled.
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused || address.is_ipv6() => {}
            Err(error) => {
                return Err(Error::unavailable(format!(
                    "cannot connect to port {port} of {}: {error}",
                    container.name
                )));
            }
        }
    }
    Err(Error::unavailable(format!(
        "nothing listens on port {port} in {}: name the port inside the container",
        container.name
    )))
}

async fn relay(client: OnUpgrade, mut server: TcpStream) -> io::Result<()> {
    let mut client = TokioIo::new(client.await.map_err(io::Error::other)?);
    server.set_nodelay(true)?;
    tokio::io::copy_bidirectional_with_sizes(&mut client, &mut server, RELAY_BUFFER_BYTES, RELAY_BUFFER_BYTES)
        .await
        .map(drop)
}
