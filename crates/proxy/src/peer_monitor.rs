//! Detects that another node has stopped responding while requests are being sent to it.
//!
//! Proxies reach each other on port 443 and not through the tunnels, so they probe that port themselves. A probe is a TCP
//! handshake, which the node's kernel completes or refuses whatever its processes are doing. Responses to requests count
//! as probes, so neither a busy node nor an unused one is probed.

use crate::peer_addresses::PeerAddresses;
use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Mutex, Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// How often the proxy checks whether another node to which it forwards requests has sent any data.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Number of check intervals without traffic after which the proxy stops monitoring another node.
const IDLE_CHECKS_MAX: u32 = 40;
/// Interval between probes to a node that does not respond. Failure is detected by counting probes rather than elapsed
/// time, so that a pause of this process is not mistaken for an outage of the node.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const PROBES_UNTIL_SILENT: u32 = 5;
const PROBES_UNTIL_LOST: u32 = 26;
const LOST_RETRY_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Minimum time between any two probes that this proxy sends. It bounds their cost however many nodes there are.
const PROBE_SPACING: Duration = Duration::from_millis(2);

/// A lock that rate-limits probes to other nodes: each probe must first hold it for [`PROBE_SPACING`].
static PROBE_RATE_LIMIT: Mutex<()> = Mutex::const_new(());

/// The reachability of another node's proxy.
#[derive(Default)]
pub(crate) struct PeerMonitor {
    is_silent: watch::Sender<bool>,
    /// Notified each time the other node is considered lost, which is after it has not responded for five seconds.
    losses: watch::Sender<()>,
    has_responded: AtomicBool,
    /// Wakes the Tokio task that monitors the node. Its reference count also shows whether requests are in flight: this
    /// struct and that task hold one reference each, and so does each request.
    wakeup: Arc<Notify>,
}

/// A guard that keeps another node monitored for as long as a request to it is in flight.
pub(crate) struct RequestInFlight {
    _wakeup: Arc<Notify>,
}

impl PeerMonitor {
    /// Starts a Tokio task that monitors the proxy at `addresses` until the returned monitor is dropped.
    pub(crate) fn start(addresses: Arc<PeerAddresses>) -> Arc<Self> {
        let monitor = Arc::new(Self::default());
        tokio::spawn(watch_peer(Arc::downgrade(&monitor), monitor.wakeup.clone(), addresses));
        monitor
    }

    pub(crate) fn begin_request(&self) -> RequestInFlight {
        self.wakeup.notify_one();
        RequestInFlight { _wakeup: self.wakeup.clone() }
    }

    pub(crate) fn record_response(&self) {
        self.has_responded.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_silent(&self) -> bool {
        *self.is_silent.borrow()
    }

    pub(crate) async fn wait_until_peer_unresponsive(&self) {
        self.is_silent.subscribe().wait_for(|is_silent| *is_silent).await.expect("`self` holds the sender");
    }

    /// Returns a future that completes the next time that the other node is considered lost, after several seconds
    /// without a response.
    pub(crate) fn wait_until_peer_lost(&self) -> impl Future<Output = ()> + use<> {
        let mut losses = self.losses.subscribe();
        async move {
            if losses.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    fn take_responded_flag(&self) -> bool {
        self.has_responded.swap(false, Ordering::Relaxed)
    }
}

impl Drop for PeerMonitor {
    fn drop(&mut self) {
        self.wakeup.notify_one();
    }
}

/// Monitors the node at `addresses` while requests go to it, and probes it whenever it sends no data. `wakeup` resumes
/// monitoring after an idle period. Returns `None` once `monitor` is dropped.
async fn watch_peer(monitor: Weak<PeerMonitor>, wakeup: Arc<Notify>, addresses: Arc<PeerAddresses>) -> Option<()> {
    while monitor.strong_count() > 0 {
        wakeup.notified().await;
        let mut idle_checks = 0;
        while idle_checks < IDLE_CHECKS_MAX {
            sleep(CHECK_INTERVAL).await;
            if monitor.upgrade()?.take_responded_flag() {
                idle_checks = 0;
                continue;
            }
            probe_until_response(&monitor, addresses.clone()).await?;
            sleep(CHECK_INTERVAL).await;
            let has_requests = Arc::strong_count(&wakeup) > 2;
            idle_checks = if has_requests { 0 } else { idle_checks + 2 };
        }
    }
    None
}

async fn probe_until_response(monitor: &Weak<PeerMonitor>, addresses: Arc<PeerAddresses>) -> Option<()> {
    let mut probes = JoinSet::new();
    let mut sent = 0_u32;
    loop {
        let turn = PROBE_RATE_LIMIT.lock().await;
        sleep(PROBE_SPACING).await;
        drop(turn);
        probes.spawn(probe(addresses.clone()));
        sent = sent.saturating_add(1);
        let interval = if sent <= PROBES_UNTIL_LOST { RETRY_INTERVAL } else { LOST_RETRY_INTERVAL };
        let succeeded = timeout(interval, wait_for_successful_probe(&mut probes)).await.is_ok();
        let monitor = monitor.upgrade()?;
        if succeeded || monitor.take_responded_flag() {
            if monitor.is_silent.send_replace(false) {
                tracing::info!(address = %addresses.first, "another node's proxy responds again");
            }
            return Some(());
        }
        if sent == PROBES_UNTIL_SILENT {
            tracing::warn!(address = %addresses.first, "another node's proxy does not respond; requests avoid it");
            monitor.is_silent.send_replace(true);
        } else if sent == PROBES_UNTIL_LOST {
            monitor.losses.send_replace(());
            addresses.forget_choice();
        }
    }
}

async fn wait_for_successful_probe(probes: &mut JoinSet<bool>) {
    while let Some(outcome) = probes.join_next().await {
        if matches!(outcome, Ok(true)) {
            return;
        }
    }
    std::future::pending().await
}

/// Probes the proxy at `addresses`, and returns false if its node does not respond. Returns true even for a refused
/// connection, which shows that the node is up, and for a local error such as a lack of file descriptors.
async fn probe(addresses: Arc<PeerAddresses>) -> bool {
    match timeout(PROBE_TIMEOUT, addresses.connect()).await {
        Ok(Ok(_connection)) => true,
        Ok(Err(error)) => !matches!(error.kind(), ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable),
        Err(_elapsed) => false,
    }
}
