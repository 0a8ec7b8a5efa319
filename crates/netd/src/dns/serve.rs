//! The resolver of one namespace: answers what is known, forwards the rest.

use super::Counters;
use super::forward::{Upstream, forward};
use super::message::{Outcome, Transport, answer, is_denial, server_failure};
use crate::desired::Desired;
use crate::rules::resolver::ADDRESS;
use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Forwarded questions and TCP clients of one container at a time; more are told to ask again.
const TASKS_MAX: usize = 256;
/// Rate limit per container, so that a flood does not starve the others. Excess queries wait in the socket.
const QUERIES_PER_SECOND_MAX: u32 = 5000;
/// Until a container that has used up its share has some again.
const SHARE_PAUSE: Duration = Duration::from_millis(1);
const DATAGRAM_LENGTH_MAX: usize = 4096;
/// Longer than upstream servers may take.
const TCP_IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// After an error that concerns the socket, so that it cannot spin.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// A resolver's namespace and its view of the desired state.
#[derive(Clone)]
pub(super) struct View {
    desired: Arc<RwLock<Desired>>,
    namespace: PathBuf,
    counters: Arc<Counters>,
    share: Arc<Mutex<Share>>,
    is_slowed: Arc<AtomicBool>,
}

impl View {
    pub(super) fn new(desired: Arc<RwLock<Desired>>, namespace: PathBuf, counters: Arc<Counters>) -> Self {
        let share = Arc::new(Mutex::new(Share::full(Instant::now())));
        Self { desired, namespace, counters, share, is_slowed: Arc::default() }
    }

    /// Waits until the container may have one more query answered.
    async fn take_share(&self) {
        while !self.share.lock().unwrap_or_else(PoisonError::into_inner).take(Instant::now()) {
            if !self.is_slowed.swap(true, Ordering::Relaxed) {
                let namespace = self.namespace.display();
                tracing::info!(%namespace, "a container asks for more than {QUERIES_PER_SECOND_MAX} names a second: it is slowed down");
            }
            tokio::time::sleep(SHARE_PAUSE).await;
        }
    }

    fn answer(&self, query: &[u8], transport: Transport) -> Outcome {
        let desired = self.desired.read().unwrap_or_else(PoisonError::into_inner);
        let outcome = answer(&desired, &self.namespace, query, transport);
        self.counters.queries.fetch_add(1, Ordering::Relaxed);
        if outcome == Outcome::Ignore {
            self.counters.malformed.fetch_add(1, Ordering::Relaxed);
        }
        outcome
    }

    fn note_dropped(&self) {
        self.counters.dropped.fetch_add(1, Ordering::Relaxed);
    }

    fn upstream(&self) -> Upstream {
        let desired = self.desired.read().unwrap_or_else(PoisonError::into_inner);
        let given = desired.local.resolvers.get(&self.namespace).into_iter().flat_map(|resolver| &resolver.upstream);
        // There it would ask itself.
        let servers: Vec<_> = given.copied().filter(|server| *server != ADDRESS).collect();
        if servers.is_empty() {
            return Upstream::Host;
        }
        Upstream::Container { servers, namespace: self.namespace.clone() }
    }

    async fn ask_upstream(&self, query: &[u8], may_be_ours: bool, transport: Transport) -> Vec<u8> {
        let reply = forward(query, &self.upstream(), transport).await;
        // Clients ask again after a failure, and believe a denial.
        if may_be_ours && is_denial(&reply) { server_failure(query) } else { reply }
    }
}

/// Serves until aborted; everything it started ends with it.
pub(super) async fn serve(view: View, udp: std::net::UdpSocket, tcp: std::net::TcpListener) {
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
            received = receive(&udp, &view) => match received {
                Ok((query, client)) => answer_datagram(&view, query, client, &udp, &mut tasks),
                // ICMP errors for earlier answers arrive here as well.
                Err(error) => pause_after(&error).await,
            },
            accepted = tcp.accept() => match accepted {
                Ok((stream, _)) if tasks.len() < TASKS_MAX => {
                    // Connections without a question take time, too.
                    view.take_share().await;
                    tasks.spawn(serve_stream(view.clone(), stream));
                }
                Ok(_) => view.note_dropped(),
                Err(error) => pause_after(&error).await,
            },
            () = reap(&mut tasks) => {}
        }
    }
}

/// One container's share of netd's time: a bucket that fills up again with it.
#[derive(Debug)]
struct Share {
    left: u32,
    filled_up: Instant,
}

impl Share {
    fn full(now: Instant) -> Self {
        Self { left: QUERIES_PER_SECOND_MAX, filled_up: now }
    }

    /// Whether there is something left for one more query.
    fn take(&mut self, now: Instant) -> bool {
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

/// Waits for the end of any task.
async fn reap(tasks: &mut JoinSet<()>) {
    if tasks.join_next().await.is_none() {
        pending::<()>().await;
    }
}

async fn pause_after(error: &io::Error) {
    tracing::debug!(%error, "a resolver's socket failed");
    tokio::time::sleep(ERROR_PAUSE).await;
}

/// No buffer is held while waiting: there is a resolver for every container.
async fn receive(udp: &UdpSocket, view: &View) -> io::Result<(Vec<u8>, SocketAddr)> {
    loop {
        udp.readable().await?;
        view.take_share().await;
        let mut buffer = [0; DATAGRAM_LENGTH_MAX];
        match udp.try_recv_from(&mut buffer) {
            Ok((length, client)) => return Ok((buffer[..length].to_vec(), client)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
}

fn answer_datagram(view: &View, query: Vec<u8>, client: SocketAddr, udp: &Arc<UdpSocket>, tasks: &mut JoinSet<()>) {
    match view.answer(&query, Transport::Udp) {
        // A full send buffer drops the answer, as the network might.
        Outcome::Reply(reply) => drop(udp.try_send_to(&reply, client)),
        Outcome::Forward { may_be_ours } if tasks.len() < TASKS_MAX => {
            let (udp, view) = (udp.clone(), view.clone());
            tasks.spawn(async move {
                let reply = view.ask_upstream(&query, may_be_ours, Transport::Udp).await;
                drop(udp.send_to(&reply, client).await);
            });
        }
        Outcome::Forward { .. } => {
            view.note_dropped();
            drop(udp.try_send_to(&server_failure(&query), client));
        }
        Outcome::Ignore => {}
    }
}

async fn serve_stream(view: View, mut stream: TcpStream) {
    // The client is gone or silent: nothing to tell anybody.
    while let Ok(Ok(true)) = timeout(TCP_IDLE_TIMEOUT, serve_one(&view, &mut stream)).await {}
}

/// Whether the client may ask again.
async fn serve_one(view: &View, stream: &mut TcpStream) -> io::Result<bool> {
    let mut query = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut query).await?;
    view.take_share().await;
    let reply = match view.answer(&query, Transport::Tcp) {
        Outcome::Reply(reply) => reply,
        Outcome::Forward { may_be_ours } => view.ask_upstream(&query, may_be_ours, Transport::Tcp).await,
        Outcome::Ignore => return Ok(false),
    };
    let length = u16::try_from(reply.len()).map_err(|_| io::ErrorKind::InvalidData)?;
    stream.write_all(&[&length.to_be_bytes(), reply.as_slice()].concat()).await?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_is_used_up_and_comes_back() {
        let start = Instant::now();
        let mut share = Share::full(start);
        let taken = |share: &mut Share, now: Instant| (0..20_000).filter(|_| share.take(now)).count();
        assert_eq!(taken(&mut share, start), 5000);
        assert_eq!(taken(&mut share, start + Duration::from_millis(100)), 500);
        assert_eq!(taken(&mut share, start + Duration::from_secs(60)), 5000);
        assert!(!share.take(start));
    }

    #[tokio::test]
    async fn who_asks_too_much_waits_and_is_answered() {
        let view = View::new(Arc::default(), "/one".into(), Arc::default());
        for _ in 0..QUERIES_PER_SECOND_MAX + 500 {
            view.take_share().await;
        }
        assert!(view.is_slowed.load(Ordering::Relaxed));
        assert_eq!(view.counters.dropped.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn a_connection_without_a_question_takes_a_share() {
        let view = View::new(Arc::default(), "/one".into(), Arc::default());
        // It does not fill up before this hour is over.
        *view.share.lock().unwrap() = Share { left: 3, filled_up: Instant::now() + Duration::from_secs(3600) };
        let udp = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let tcp = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        udp.set_nonblocking(true).unwrap();
        tcp.set_nonblocking(true).unwrap();
        let address = tcp.local_addr().unwrap();
        let server = tokio::spawn(serve(view.clone(), udp, tcp));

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
