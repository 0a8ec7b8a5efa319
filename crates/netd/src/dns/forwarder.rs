//! Forwards DNS queries to upstream servers, with limits on the response time, the number of servers and the queries in
//! flight on this host.

use super::message::{DnsTransport, REPLY_CODE_MASK, build_servfail_response, query_name};
use super::query_dedup::InFlightQueries;
use crate::kernel::netns::ContainerNamespace;
use crate::socket_helpers;
use skep_model::network::Protocol;
use skep_model::resolv_conf::{NameServer, ResolvConf};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::sync::{Arc, Once};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, UdpSocket};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, timeout_at};

/// Time without a response after which a query is resent and the next server is also tried. Some servers take several
/// seconds for an uncached name.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Overall timeout of a forwarded DNS query. It is twice as long as most clients wait for a response.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
const SERVERS_MAX: usize = 3;
const PORT: u16 = 53;
const HOST_CONFIGURATION: &str = "/etc/resolv.conf";
const SERVER_FAILURE: u8 = 2;
const REFUSED: u8 = 5;

/// Limits the DNS queries in flight to the host's name servers. Further queries fail.
static TO_HOST_SERVERS: Semaphore = Semaphore::const_new(1024);
/// Limits the DNS queries in flight to name servers that containers configured themselves. These have their own limit,
/// so that an unresponsive one cannot block queries to the host's name servers.
static TO_OTHERS: Semaphore = Semaphore::const_new(1024);

/// Queries in flight, keyed by upstream, transport and the query without its id.
static IN_FLIGHT: InFlightQueries<(UpstreamServers, DnsTransport, Vec<u8>)> = InFlightQueries::new();

/// The upstream name servers for external names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum UpstreamServers {
    /// The host's servers, which may be reachable only from the host's namespace.
    Host,
    /// A container's own servers, which may be reachable only from its namespace.
    Container { servers: Vec<IpAddr>, namespace: ContainerNamespace },
}

/// Forwards a query and returns the upstream response, or SERVFAIL.
pub async fn forward_query(query: &[u8], upstream: &UpstreamServers, transport: DnsTransport) -> Vec<u8> {
    let Some((number, question)) = query.split_first_chunk::<2>() else { return build_servfail_response(query) };
    let key = (upstream.clone(), transport, question.to_vec());
    match IN_FLIGHT.run_deduplicated(key, query_upstreams(query, upstream, transport)).await {
        Some(reply) => [number, reply.get(2..).unwrap_or_default()].concat(),
        None => build_servfail_response(query),
    }
}

/// Queries the upstream servers. Returns the first response that is not SERVFAIL or REFUSED, or else one of those
/// failures.
async fn query_upstreams(query: &[u8], upstream: &UpstreamServers, transport: DnsTransport) -> Option<Vec<u8>> {
    let under_way = if *upstream == UpstreamServers::Host { &TO_HOST_SERVERS } else { &TO_OTHERS };
    let _permit = under_way.try_acquire().ok()?;
    let (servers, namespace) = match upstream {
        UpstreamServers::Host => (host_name_servers(), None),
        UpstreamServers::Container { servers, namespace } => {
            (servers.iter().map(|server| SocketAddr::new(*server, PORT)).collect(), Some(Arc::new(namespace.clone())))
        }
    };
    let query: Arc<[u8]> = query.into();
    let mut servers = servers.into_iter().take(SERVERS_MAX).peekable();
    let mut asked = JoinSet::new();
    let mut refusal = None;
    let end = Instant::now() + QUERY_TIMEOUT;
    while Instant::now() < end {
        if let Some(server) = servers.next() {
            asked.spawn(query_server(query.clone(), server, namespace.clone(), transport));
        }
        let until = if servers.peek().is_some() { end.min(Instant::now() + RETRY_INTERVAL) } else { end };
        match timeout_at(until, asked.join_next()).await {
            // Another server may have the answer.
            Ok(Some(Ok(Some(reply)))) if is_servfail_or_refused(&reply) => refusal = Some(reply),
            Ok(Some(Ok(Some(reply)))) => return Some(reply),
            Ok(None) => break,
            // A server failed or timed out, so also try the next one.
            Ok(Some(_)) | Err(_) => {}
        }
    }
    refusal
}

async fn query_server(
    query: Arc<[u8]>,
    server: SocketAddr,
    namespace: Option<Arc<ContainerNamespace>>,
    transport: DnsTransport,
) -> Option<Vec<u8>> {
    let namespace = namespace.as_deref();
    let reply = match transport {
        DnsTransport::Udp => query_udp(&query, server, namespace).await,
        DnsTransport::Tcp => query_tcp(&query, server, namespace).await,
    };
    reply
        .inspect_err(
            |error| tracing::debug!(%server, query = query_name(&query), %error, "upstream name server failed"),
        )
        .ok()
}

fn is_servfail_or_refused(reply: &[u8]) -> bool {
    matches!(reply.get(3).map(|byte| byte & REPLY_CODE_MASK), Some(SERVER_FAILURE | REFUSED))
}

/// Returns the host's name servers.
fn host_name_servers() -> Vec<SocketAddr> {
    static UNREADABLE: Once = Once::new();
    let file = std::fs::read(HOST_CONFIGURATION).unwrap_or_else(|error| {
        UNREADABLE.call_once(|| tracing::warn!(%error, "cannot read {HOST_CONFIGURATION}"));
        Vec::new()
    });
    name_server_addresses(&ResolvConf::parse(&file), |zone| nix::net::if_::if_nametoindex(zone).ok())
}

/// Returns the socket addresses of the servers in `file`. `number_of` maps an interface name to its index.
fn name_server_addresses(file: &ResolvConf, number_of: impl Fn(&str) -> Option<u32>) -> Vec<SocketAddr> {
    if file.servers.is_empty() {
        // Default to localhost, like the C library.
        return vec![SocketAddr::new(Ipv4Addr::LOCALHOST.into(), PORT)];
    }
    let address = |server: &NameServer| match server.address {
        IpAddr::V6(address) if !server.zone.is_empty() => {
            let link = server.zone.parse().ok().or_else(|| number_of(&server.zone))?;
            Some(SocketAddrV6::new(address, PORT, 0, link).into())
        }
        address => Some(SocketAddr::new(address, PORT)),
    };
    file.servers.iter().filter_map(address).collect()
}

/// Creates a socket inside `namespace`. A socket stays in the namespace it was created in.
fn socket_in_namespace<T>(
    namespace: Option<&ContainerNamespace>,
    make: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    match namespace {
        Some(namespace) => namespace.open()?.ok_or(io::ErrorKind::NotFound)?.run_inside_netns(make),
        None => make(),
    }
}

/// Sends a query over UDP. Each query uses a new socket, whose random port guards against spoofed responses.
async fn query_udp(query: &[u8], server: SocketAddr, namespace: Option<&ContainerNamespace>) -> io::Result<Vec<u8>> {
    let any = if server.is_ipv4() { IpAddr::V4(Ipv4Addr::UNSPECIFIED) } else { IpAddr::V6(Ipv6Addr::UNSPECIFIED) };
    let socket = socket_in_namespace(namespace, || {
        socket_helpers::bind_exclusive(Protocol::Udp, SocketAddr::new(any, 0), None)
    })?;
    let socket = UdpSocket::from_std(socket.into())?;
    socket.connect(server).await?;
    let mut repeat = interval(RETRY_INTERVAL);
    loop {
        tokio::select! {
            ready = socket.readable() => ready?,
            // Send immediately, then retransmit periodically.
            _ = repeat.tick() => {
                socket.send(query).await?;
                continue;
            }
        }
        // Allocated only now, since a thousand queries may be waiting.
        let mut buffer = vec![0; usize::from(u16::MAX)];
        match socket.try_recv(&mut buffer) {
            Ok(length) if length >= 12 && buffer.get(..2) == query.get(..2) => {
                buffer.truncate(length);
                return Ok(buffer);
            }
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
}

async fn query_tcp(query: &[u8], server: SocketAddr, namespace: Option<&ContainerNamespace>) -> io::Result<Vec<u8>> {
    let make = if server.is_ipv4() { TcpSocket::new_v4 } else { TcpSocket::new_v6 };
    let mut stream = socket_in_namespace(namespace, make)?.connect(server).await?;
    let length = u16::try_from(query.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
    stream.write_all(&[&length.to_be_bytes(), query].concat()).await?;
    let mut reply = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut reply).await?;
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_local_server_is_asked_by_its_link() {
        let servers = |file: &str| -> Vec<String> {
            let number_of = |name: &str| (name == "eth0").then_some(7);
            name_server_addresses(&ResolvConf::parse(file.as_bytes()), number_of)
                .iter()
                .map(ToString::to_string)
                .collect()
        };
        let file = "nameserver fe80::1%eth0\nnameserver fe80::1%gone\nnameserver fe80::2%3\nnameserver 1.1.1.1 # x\n";
        assert_eq!(servers(file), ["[fe80::1%7]:53", "[fe80::2%3]:53", "1.1.1.1:53"]);
        assert_eq!(servers("search x\n"), ["127.0.0.1:53"]);
    }
}
