//! The TLS listener for the certificates of identities. It is open while this node is a manager of a swarm that has
//! such an identity.

use super::connection::{ClientCertificate, Connection};
use super::http_connection::{HANDSHAKE_TIMEOUT, serve_connection};
use crate::access_authority::{AccessAuthority, credential_digest};
use crate::backend::ApiBackend;
use skep_model::access::ACCESS_PORT;
use skep_model::{Error, Result};
use skep_recurring::LogLimiter;
use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::rustls::server::Acceptor;
use tokio_rustls::server::TlsStream;

/// These connections have their own limit, so that they cannot lock root out of the socket.
const CONNECTIONS_MAX: usize = 1024;
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// Serves `app` on `address`, or on all addresses if that is `None`, until `stopped` is set.
pub(crate) async fn serve_identities(
    backend: ApiBackend,
    address: Option<SocketAddr>,
    app: axum::Router,
    mut stopped: watch::Receiver<bool>,
) {
    let mut listener = None;
    let mut connections = JoinSet::new();
    let failures = LogLimiter::default();
    let refusals = Arc::new(LogLimiter::default());
    let mut checks = interval(CHECK_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let stop = stopped.clone();
    loop {
        while connections.try_join_next().is_some() {}
        let has_room = connections.len() < CONNECTIONS_MAX;
        let accepted = tokio::select! {
            _ = stopped.wait_for(|stop| *stop) => return,
            _ = checks.tick() => None,
            accepted = accept(listener.as_ref()), if has_room => Some(accepted),
        };
        let outcome = match accepted {
            None => open_or_close(&mut listener, &backend, address).await,
            Some(accepted) => accepted.map(|client| {
                connections.spawn(serve_client(backend.clone(), client, app.clone(), stop.clone(), refusals.clone()));
            }),
        };
        if let Err(error) = outcome {
            if failures.record_failure(&error, Instant::now()).is_some() {
                tracing::warn!(%error, "cannot accept the connections of identities: see the setting access-addr");
            }
            sleep(ACCEPT_RETRY).await;
        }
    }
}

async fn accept(listener: Option<&TcpListener>) -> io::Result<(TcpStream, SocketAddr)> {
    match listener {
        Some(listener) => listener.accept().await,
        None => std::future::pending().await,
    }
}

async fn open_or_close(
    listener: &mut Option<TcpListener>,
    backend: &ApiBackend,
    address: Option<SocketAddr>,
) -> io::Result<()> {
    let control = backend.swarm.manager_handle();
    if !control.is_ok_and(|control| control.find_grant(|grant| !grant.certificate_digest.is_empty()).is_some()) {
        *listener = None;
    } else if listener.is_none() {
        // The first one also accepts IPv4, and the second is for a host without IPv6.
        let all = [SocketAddr::from((Ipv6Addr::UNSPECIFIED, ACCESS_PORT)), (Ipv4Addr::UNSPECIFIED, ACCESS_PORT).into()];
        let bound = TcpListener::bind(address.as_ref().map_or(&all[..], std::slice::from_ref)).await?;
        tracing::info!(address = %bound.local_addr()?, "accepting the certificates of identities");
        *listener = Some(bound);
    }
    Ok(())
}

async fn serve_client(
    backend: ApiBackend,
    (stream, client): (TcpStream, SocketAddr),
    app: axum::Router,
    stopped: watch::Receiver<bool>,
    refusals: Arc<LogLimiter>,
) {
    let from = client.ip().to_canonical().to_string();
    let shaken = timeout(HANDSHAKE_TIMEOUT, Box::pin(complete_handshake(&backend, stream))).await;
    match shaken.unwrap_or_else(|_| Err(Error::unavailable("it timed out"))) {
        Ok((stream, certificate)) => {
            serve_connection(Box::new(stream), Connection::of_certificate(certificate, from, &backend), app, stopped)
                .await;
        }
        Err(error) => {
            if let Some(unlogged) = refusals.record_failure("handshake", Instant::now()) {
                tracing::info!(from, unlogged, %error, "the TLS handshake of an identity failed");
            }
        }
    }
}

/// Returns the stream and the client's certificate.
///
/// The manager's certificate is made for the name that the client asks for, which it therefore needs no setting for.
async fn complete_handshake(
    backend: &ApiBackend,
    stream: TcpStream,
) -> Result<(TlsStream<TcpStream>, ClientCertificate)> {
    stream.set_nodelay(true)?;
    let mut names = BTreeSet::from([stream.local_addr()?.ip().to_canonical().to_string()]);
    let started = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
    let control = backend.swarm.manager_handle()?;
    names.extend(started.client_hello().server_name().map(str::to_owned));
    names.extend(control.grants().iter().flat_map(|grant| grant.addresses.iter().cloned()));
    names.extend(Some(backend.swarm.status().node_addr).filter(|address| !address.is_empty()));
    let config = AccessAuthority::read(&control)?.server_config(names.into_iter().collect())?;
    let stream = started.into_stream(Arc::new(config)).await?;
    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let certificate = describe_certificate(certificate.ok_or_else(|| Error::forbidden("it has no certificate"))?);
    Ok((stream, certificate))
}

fn describe_certificate(der: &[u8]) -> ClientCertificate {
    let parsed = x509_parser::parse_x509_certificate(der).ok();
    let name = parsed.as_ref().and_then(|(_, parsed)| parsed.subject().iter_common_name().next()?.as_str().ok());
    ClientCertificate { digest: credential_digest(der), name: name.unwrap_or_default().to_owned() }
}
