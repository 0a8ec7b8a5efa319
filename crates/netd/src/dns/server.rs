//! The DNS server of one namespace, which answers known names and forwards the rest.

use super::QueryCounters;
use super::forwarder::{UpstreamServers, forward_query};
use super::message::{DnsTransport, QueryOutcome, build_servfail_response, handle_query, is_nxdomain};
use crate::desired_state::DesiredState;
use crate::kernel::netns::ContainerNamespace;
use crate::rules::dns_redirect::ADDRESS;
use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::Instrument;

/// Maximum number of concurrent forwarded queries and TCP clients per container. Further clients must retry.
const TASKS_MAX: usize = 256;
/// Rate limit per container, so that a flood does not starve the others. Excess queries wait in the socket.
const QUERIES_PER_SECOND_MAX: u32 = 5000;
/// How long to wait when a container has used up its rate limit.
const RATE_LIMIT_PAUSE: Duration = Duration::from_millis(1);
const DATAGRAM_LENGTH_MAX: usize = 4096;
/// Idle timeout of a TCP client, longer than upstream servers may take.
const TCP_IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Pause after a socket error, to avoid a busy loop.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// The DNS resolver of one container's network namespace. It answers queries from netd's desired state, within a rate
/// limit.
#[derive(Clone)]
pub(super) struct ContainerDnsResolver {
    desired: Arc<RwLock<DesiredState>>,
    namespace: ContainerNamespace,
    counters: Arc<QueryCounters>,
    share: Arc<Mutex<TokenBucket>>,
    is_slowed: Arc<AtomicBool>,
}

impl ContainerDnsResolver {
    pub(super) fn new(
        desired: Arc<RwLock<DesiredState>>,
        namespace: ContainerNamespace,
        counters: Arc<QueryCounters>,
    ) -> Self {
        let share = Arc::new(Mutex::new(TokenBucket::new_full(Instant::now())));
        Self { desired, namespace, counters, share, is_slowed: Arc::default() }
    }

    /// Waits until the container's rate limit allows another query.
    async fn wait_for_rate_limit(&self) {
        while !self.share.lock().unwrap_or_else(PoisonError::into_inner).try_take(Instant::now()) {
            if !self.is_slowed.swap(true, Ordering::Relaxed) {
                let namespace = self.namespace.path.display();
                tracing::info!(%namespace, "a container sends more than {QUERIES_PER_SECOND_MAX} DNS queries a second and is rate-limited");
            }
            tokio::time::sleep(RATE_LIMIT_PAUSE).await;
        }
    }

    fn handle_query(&self, query: &[u8], transport: DnsTransport) -> QueryOutcome {
        let desired = self.desired.read().unwrap_or_else(PoisonError::into_inner);
        let outcome = handle_query(&desired, &self.namespace.path, query, transport);
        self.counters.queries.fetch_add(1, Ordering::Relaxed);
        if outcome == QueryOutcome::Ignore {
            self.counters.malformed.fetch_add(1, Ordering::Relaxed);
        }
        outcome
    }

    fn count_dropped_query(&self) {
        self.counters.dropped.fetch_add(1, Ordering::Relaxed);
    }

    fn upstream_servers(&self) -> UpstreamServers {
        let desired = self.desired.read().unwrap_or_else(PoisonError::into_inner);
        let given =
            desired.local.resolvers.get(&self.namespace.path).into_iter().flat_map(|resolver| &resolver.upstream);
        // Skip the embedded resolver's own address, which would loop.
        let servers: Vec<_> = given.copied().filter(|server| *server != ADDRESS).collect();
        if servers.is_empty() {
            return UpstreamServers::Host;
        }
        UpstreamServers::Container { servers, namespace: self.namespace.clone() }
    }

    async fn query_upstream(&self, query: &[u8], may_be_ours: bool, transport: DnsTransport) -> Vec<u8> {
        let span = tracing::debug_span!("forward_dns", namespace = %self.namespace.path.display());
        let reply = forward_query(query, &self.upstream_servers(), transport).instrument(span).await;
        // Turn NXDOMAIN into SERVFAIL: clients retry after a failure but trust a denial.
        if may_be_ours && is_nxdomain(&reply) { build_servfail_response(query) } else { reply }
    }
}

/// Serves DNS until aborted, which also aborts all its subtasks.
pub(super) async fn serve_dns(view: ContainerDnsResolver, udp: std::net::UdpSocket, tcp: std::net::TcpListener) {
    let (udp, tcp) = match (UdpSocket::from_std(udp), TcpListener::from_std(tcp)) {
        (Ok(udp), Ok(tcp)) => (Arc::new(udp), tcp),
        (Err(error), _) | (_, Err(error)) => {
            tracing::warn!(%error, "a resolver cannot use its sockets");
            return;
        }
    };
    let mut tasks = JoinSet::new();
    loop {
        tokio::select! {
            received = receive_datagram(&udp, &view) => match received {
                Ok((query, client)) => answer_datagram(&view, query, client, &udp, &mut tasks),
                // ICMP errors for earlier responses also arrive here.
                Err(error) => pause_after_error(&error).await,
            },
            accepted = tcp.accept() => match accepted {
                Ok((stream, _)) if tasks.len() < TASKS_MAX => {
                    // Connections count against the rate limit even without a query.
                    view.wait_for_rate_limit().await;
                    tasks.spawn(serve_tcp_client(view.clone(), stream));
                }
                Ok(_) => view.count_dropped_query(),
                Err(error) => pause_after_error(&error).await,
            },
            () = join_next_tokio_task(&mut tasks) => {}
        }
    }
}

/// A token bucket that limits one container's query rate.
#[derive(Debug)]
struct TokenBucket {
    left: u32,
    filled_up: Instant,
}

impl TokenBucket {
    fn new_full(now: Instant) -> Self {
        Self { left: QUERIES_PER_SECOND_MAX, filled_up: now }
    }

    /// Takes a token, and returns whether one was available.
    fn try_take(&mut self, now: Instant) -> bool {
        let passed_ms = now.saturating_duration_since(self.filled_up).as_millis();
        let more = u32::try_from(passed_ms * u128::from(QUERIES_PER_SECOND_MAX) / 1000).unwrap_or(u32::MAX);
        if more > 0 {
            self.left = self.left.saturating_add(more).min(QUERIES_PER_SECOND_MAX);
            self.filled_up = now;
        }
        let has_some = self.left > 0;
        self.left = self.left.saturating_sub(1);
        has_some
    }
}

/// Waits until one of the tokio tasks in the set finishes.
async fn join_next_tokio_task(tasks: &mut JoinSet<()>) {
    if tasks.join_next().await.is_none() {
        pending::<()>().await;
    }
}

/// Logs a failure to send a UDP reply, which usually means that the send buffer is full. The reply is not resent,
/// because the client retries as after any lost datagram.
fn log_unsent_reply(sent: io::Result<usize>) {
    if let Err(error) = sent {
        tracing::debug!(%error, "cannot send a DNS reply");
    }
}

async fn pause_after_error(error: &io::Error) {
    tracing::debug!(%error, "a resolver's socket failed");
    tokio::time::sleep(ERROR_PAUSE).await;
}

/// Receives the next UDP datagram. The buffer is allocated only once data is ready, to save memory, since every
/// container has its own resolver waiting here.
async fn receive_datagram(udp: &UdpSocket, view: &ContainerDnsResolver) -> io::Result<(Vec<u8>, SocketAddr)> {
    loop {
        udp.readable().await?;
        view.wait_for_rate_limit().await;
        let mut buffer = [0; DATAGRAM_LENGTH_MAX];
        match udp.try_recv_from(&mut buffer) {
            Ok((length, client)) => return Ok((buffer[..length].to_vec(), client)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
}

fn answer_datagram(
    view: &ContainerDnsResolver,
    query: Vec<u8>,
    client: SocketAddr,
    udp: &Arc<UdpSocket>,
    tasks: &mut JoinSet<()>,
) {
    match view.handle_query(&query, DnsTransport::Udp) {
        QueryOutcome::Reply(reply) => log_unsent_reply(udp.try_send_to(&reply, client)),
        QueryOutcome::Forward { may_be_ours } if tasks.len() < TASKS_MAX => {
            let udp = udp.clone();
            let view = view.clone();
            tasks.spawn(async move {
                let reply = view.query_upstream(&query, may_be_ours, DnsTransport::Udp).await;
                log_unsent_reply(udp.send_to(&reply, client).await);
            });
        }
        QueryOutcome::Forward { .. } => {
            view.count_dropped_query();
            log_unsent_reply(udp.try_send_to(&build_servfail_response(&query), client));
        }
        QueryOutcome::Ignore => {}
    }
}

async fn serve_tcp_client(view: ContainerDnsResolver, mut stream: TcpStream) {
    // Errors and timeouts only mean that the client is gone.
    while let Ok(Ok(true)) = timeout(TCP_IDLE_TIMEOUT, serve_tcp_query(&view, &mut stream)).await {}
}

/// Serves one TCP query, and returns whether the connection should stay open.
async fn serve_tcp_query(view: &ContainerDnsResolver, stream: &mut TcpStream) -> io::Result<bool> {
    let mut query = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut query).await?;
    view.wait_for_rate_limit().await;
    let reply = match view.handle_query(&query, DnsTransport::Tcp) {
        QueryOutcome::Reply(reply) => reply,
        QueryOutcome::Forward { may_be_ours } => view.query_upstream(&query, may_be_ours, DnsTransport::Tcp).await,
        QueryOutcome::Ignore => return Ok(false),
    };
    let length = u16::try_from(reply.len()).map_err(|_| io::ErrorKind::InvalidData)?;
    stream.write_all(&[&length.to_be_bytes(), reply.as_slice()].concat()).await?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn empty_resolver() -> ContainerDnsResolver {
        let namespace = ContainerNamespace { path: "/one".into(), start_ticks: 0 };
        ContainerDnsResolver::new(Arc::default(), namespace, Arc::default())
    }

    #[test]
    fn a_share_is_used_up_and_comes_back() {
        let start = Instant::now();
        let mut share = TokenBucket::new_full(start);
        let taken = |share: &mut TokenBucket, now: Instant| (0..20_000).filter(|_| share.try_take(now)).count();
        assert_eq!(taken(&mut share, start), 5000);
        assert_eq!(taken(&mut share, start + Duration::from_millis(100)), 500);
        assert_eq!(taken(&mut share, start + Duration::from_secs(60)), 5000);
        assert!(!share.try_take(start));
    }

    #[tokio::test]
    async fn queries_over_the_rate_limit_are_delayed_but_answered() {
        let view = empty_resolver();
        for _ in 0..QUERIES_PER_SECOND_MAX + 500 {
            view.wait_for_rate_limit().await;
        }
        assert!(view.is_slowed.load(Ordering::Relaxed));
        assert_eq!(view.counters.dropped.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn a_connection_without_a_question_takes_a_share() {
        let view = empty_resolver();
        // The bucket does not refill for an hour.
        *view.share.lock().unwrap() = TokenBucket { left: 3, filled_up: Instant::now() + Duration::from_secs(3600) };
        let udp = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let tcp = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        udp.set_nonblocking(true).unwrap();
        tcp.set_nonblocking(true).unwrap();
        let address = tcp.local_addr().unwrap();
        let server = tokio::spawn(serve_dns(view.clone(), udp, tcp));

        let mut clients = Vec::new();
        for _ in 0..4 {
            clients.push(TcpStream::connect(address).await.unwrap());
        }
        // The fourth waits.
        timeout(Duration::from_secs(30), async {
            while !view.is_slowed.load(Ordering::Relaxed) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        })
        .await
        .unwrap();
        assert_eq!(view.share.lock().unwrap().left, 0);
        server.abort();
    }
}
