//! Sends requests at a fixed rate and records each outcome. A request that hangs does not delay the next one, so the
//! record shows when an outage began and ended.

use crate::frontend::{Connection, Frontend};
use crate::history::Request;
use anyhow::Result;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Time between two requests through one frontend.
const INTERVAL: Duration = Duration::from_millis(100);
/// Kernels complete the handshake, so a busy machine needs no more. With a longer timeout, a SYN that is retransmitted
/// after the repair would hide the last seconds of an outage.
const CONNECT_TIMEOUT_MAX: Duration = Duration::from_millis(2500);

/// Running clients, one per frontend. They stop when this is dropped.
#[derive(Debug)]
pub struct Traffic {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<Result<()>>>,
}

#[derive(Debug, Default)]
struct Shared {
    stop: AtomicBool,
    requests: Mutex<Vec<Request>>,
}

impl Traffic {
    /// Starts the clients. Each request uses a new connection, and its times are counted from `epoch`.
    #[must_use]
    pub fn start(frontends: &[Frontend], epoch: Instant, timeout: Duration) -> Self {
        Self::start_slower(frontends, epoch, timeout, 1)
    }

    /// Like [`Self::start`], with `factor` times the interval between requests. The usual rate takes all the CPU of
    /// an emulator that runs several nodes.
    #[must_use]
    pub fn start_slower(frontends: &[Frontend], epoch: Instant, timeout: Duration, factor: u32) -> Self {
        let interval = INTERVAL * factor;
        let shared = Arc::<Shared>::default();
        let threads =
            frontends.iter().map(|frontend| spawn_client(frontend, Arc::clone(&shared), epoch, timeout, interval));
        Self { threads: threads.collect(), shared }
    }

    /// Returns when the latest of the requests that have failed so far began.
    #[must_use]
    pub fn last_failure(&self) -> Option<Duration> {
        self.shared.requests().iter().filter(|request| request.error.is_some()).map(|request| request.begun).max()
    }

    /// Stops the clients, waits for their open requests, and returns all requests.
    ///
    /// # Errors
    /// A client could not enter its network namespace.
    pub fn finish(mut self) -> Result<Vec<Request>> {
        self.shared.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        }
        Ok(std::mem::take(&mut self.shared.requests()))
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

impl Shared {
    fn requests(&self) -> MutexGuard<'_, Vec<Request>> {
        self.requests.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn spawn_client(
    frontend: &Frontend,
    shared: Arc<Shared>,
    epoch: Instant,
    timeout: Duration,
    interval: Duration,
) -> JoinHandle<Result<()>> {
    let Frontend { node, access, .. } = *frontend;
    frontend.client_thread(move |target| {
        let request = || {
            let begun = epoch.elapsed();
            let outcome = Connection::open(target, timeout.min(CONNECT_TIMEOUT_MAX))
                .and_then(|mut connection| connection.request(timeout));
            let error = outcome.err().map(|error| format!("{error:#}"));
            shared.requests().push(Request { node, access, begun, ended: epoch.elapsed(), error });
        };
        std::thread::scope(|scope| {
            while !shared.stop.load(Ordering::Relaxed) {
                // A new thread inherits the network namespace. The timeout limits the number of threads.
                scope.spawn(request);
                std::thread::sleep(interval);
            }
        });
        Ok(())
    })
}
