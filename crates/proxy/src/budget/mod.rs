//! Keeps the proxy within its share of the machine, and divides that share between clients.
//!
//! Every socket and every request has a *claim*, which notes what it holds. Nothing is reserved in advance, so one
//! client may use nearly everything while nobody else needs it. An *audit* adds the claims up, at intervals and whenever
//! enough has happened to use up the room that the last one found. Near a limit, the heaviest clients' new requests are
//! refused. Above it, their requests and connections are ended.
//!
//! A reservation would have to assume full buffers, and a quota would fail an office behind one address while there is
//! room. In return, use can pass a limit between two audits.

mod audit;
mod encoder_slots;
mod fair_share;
pub(crate) mod limits;
mod metered_body;
mod metered_socket;
mod request_claim;
mod socket_claim;
mod socket_options;

pub(crate) use encoder_slots::EncoderSlot;
pub(crate) use metered_body::MeteredBody;
pub(crate) use metered_socket::{LimitedReads, MeteredSocket};
pub(crate) use request_claim::RequestClaim;
pub(crate) use socket_claim::{Protocol, SocketClaim};

use crate::client_address::ClientAddress;
use crate::notices::Notices;
use crate::worker_threads;
use limits::{Amounts, KIB, MIB};
use skep_os::lock_ignoring_poison as lock;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicIsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

pub(crate) const AUDIT_INTERVAL: Duration = Duration::from_millis(500);
/// A client that reads nothing for this long loses its connection or stream, even if there is room.
pub(crate) const STALLED_MAX: Duration = Duration::from_secs(120);
/// The range of an HTTP/2 stream's window, which is what the proxy accepts before it has passed anything on.
const WINDOW_BYTES_MIN: usize = 64 * KIB;
const WINDOW_BYTES_MAX: usize = MIB;
/// Within that range, this many full windows fit into the memory.
const FULL_WINDOWS: usize = 256;

pub(crate) struct Budget {
    limits: Amounts,
    /// One per worker thread.
    registries: Vec<Mutex<Registry>>,
    /// The growth after which the next audit is due.
    room_bytes: AtomicIsize,
    auditing: Mutex<()>,
    is_tight: AtomicBool,
    /// Whether a connection to a backend has found no free local port since the last audit.
    lacks_ports: AtomicBool,
    /// The clients whose new requests are refused, each with the cause.
    refused: Mutex<HashMap<ClientAddress, String>>,
    /// The number of encoders by client.
    encoders: Mutex<HashMap<ClientAddress, usize>>,
    pub(crate) notices: Notices,
}

#[derive(Default)]
struct Registry {
    sockets: Vec<Weak<SocketClaim>>,
    requests: Vec<Weak<RequestClaim>>,
}

impl Budget {
    pub(crate) fn new(limits: Amounts) -> Arc<Self> {
        Arc::new(Self {
            limits,
            registries: (0..*worker_threads::COUNT).map(|_| Mutex::default()).collect(),
            room_bytes: AtomicIsize::new(0),
            auditing: Mutex::default(),
            is_tight: AtomicBool::new(false),
            lacks_ports: AtomicBool::new(false),
            refused: Mutex::default(),
            encoders: Mutex::default(),
            notices: Notices::default(),
        })
    }

    pub(crate) fn audit(&self) {
        let _alone = lock(&self.auditing);
        audit::run(self);
    }

    /// Whether so much is in use that small buffers matter more than speed.
    pub(crate) fn is_tight(&self) -> bool {
        self.is_tight.load(Relaxed)
    }

    /// Returns the window for the streams of a new HTTP/2 connection.
    pub(crate) fn window_bytes(&self) -> u32 {
        let wanted = if self.is_tight() { 0 } else { self.limits.memory / FULL_WINDOWS };
        wanted.clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX) as u32
    }

    /// Returns whether `client` may begin another request, and reports it if not.
    pub(crate) fn admit(&self, client: ClientAddress) -> bool {
        if !self.is_tight() {
            return true;
        }
        let Some(cause) = lock(&self.refused).get(&client).cloned() else { return true };
        self.notices.record(None, "refused requests with 429", cause, 1);
        false
    }

    pub(crate) fn record_lack_of_ports(&self) {
        self.lacks_ports.store(true, Relaxed);
    }

    /// Notes that the use of a resource may have grown by `bytes`. The caller must hold no claim's lock.
    fn record_growth(&self, bytes: usize) {
        if self.room_bytes.fetch_sub(bytes as isize, Relaxed) > 0 {
            return;
        }
        // Waiting for another thread's audit keeps this thread from growing meanwhile.
        let _alone = lock(&self.auditing);
        if self.room_bytes.load(Relaxed) <= 0 {
            audit::run(self);
        }
    }

    fn own_registry(&self) -> &Mutex<Registry> {
        &self.registries[worker_threads::current_worker_index()]
    }
}

/// Adds `claim` to `list`. Dropped claims are removed whenever the list is full, which takes constant time on average.
fn register<T>(list: &mut Vec<Weak<T>>, claim: &Arc<T>) {
    if list.len() == list.capacity() {
        list.retain(|claim| claim.strong_count() > 0);
        list.shrink_to(list.len() * 4);
        list.reserve(list.len());
    }
    list.push(Arc::downgrade(claim));
}

/// Tells how long something has made no progress. Only audits read the clock for it.
#[derive(Default)]
struct Progress {
    quiet_since: Option<tokio::time::Instant>,
}

impl Progress {
    fn record(&mut self) {
        self.quiet_since = None;
    }

    fn quiet_time(&mut self, now: tokio::time::Instant) -> Duration {
        now - *self.quiet_since.get_or_insert(now)
    }
}
