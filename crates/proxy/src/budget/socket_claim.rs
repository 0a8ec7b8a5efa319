//! What one connection holds, whether to a client or to a backend.
//!
//! The kernel's queues are measured. hyper and rustls do not tell the size of their buffers, which is therefore
//! estimated from what has passed through the socket.

use super::fair_share::Usage;
use super::limits::{
    Amounts, DESCRIPTOR_BYTES, HTTP1_BYTES, HTTP2_BYTES, KERNEL_SOCKET_BYTES, KIB, SOCKET_BYTES, STREAM_SLOT_BYTES,
    TLS_BYTES,
};
use super::{Budget, Progress, socket_options};
use crate::client_address::ClientAddress;
use skep_os::lock_ignoring_poison as lock;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// The most that the read buffer for a client grows by, for a long hello, a long head or an upload.
const READ_BUFFER_BYTES_MAX: usize = 128 * KIB;
/// The same after an upgrade, when only one TLS record is buffered.
const RECORD_BYTES_MAX: usize = 16 * KIB;
/// What TLS and a relay or HTTP/2 buffer for a socket that takes no more.
const BLOCKED_BYTES: usize = 64 * KIB;
/// The same for an upload to a backend, which hyper queues too.
const BLOCKED_UPLOAD_BYTES: usize = 256 * KIB;
/// A quiet socket is measured in only one of this many audits. Only segments out of order can fill it unnoticed.
const AUDITS_PER_QUIET_MEASUREMENT: u8 = 16;
/// How long a stream may look drained although data has been read for it, because its task has not run yet.
const WAKE_DELAY_MAX: Duration = Duration::from_secs(2);

pub(crate) struct SocketClaim {
    pub(super) budget: Arc<Budget>,
    pub(super) state: Mutex<SocketState>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Protocol {
    #[default]
    Unknown,
    Http1,
    /// With the receive windows in bytes.
    Http2 {
        stream_window: u32,
        connection_window: u32,
    },
    Upgraded,
}

#[derive(Default)]
pub(super) struct SocketState {
    /// `None` once it is closed.
    pub(super) stream: Option<TcpStream>,
    pub(super) client: Option<ClientAddress>,
    pub(super) protocol: Protocol,
    pub(super) is_ended: bool,
    pub(super) streams_peak: usize,
    is_tls: bool,
    task: Option<AbortHandle>,
    progress: Progress,
    /// Whether the last read found nothing, so that the proxy will read what arrives.
    is_drained: bool,
    /// Whether the last write found no room.
    is_blocked: bool,
    /// The bytes read since the last write, and the highest such count.
    burst_bytes: usize,
    burst_bytes_peak: usize,
    /// For a backend, the sizes of hyper's last read and of its largest.
    pub(super) backend_reads: Option<(usize, usize)>,
    /// The bytes read since all streams were last drained. No more can wait in the windows of HTTP/2.
    backlog_bytes: usize,
    /// Since when audits have found all streams drained, and `backlog_bytes` at that time.
    drained_since: Option<(Instant, usize)>,
    queued_bytes: usize,
    audits_until_measurement: u8,
    /// The requests that the running audit has found on this socket, and those of them that are not drained.
    users: usize,
    users_with_backlog: usize,
}

impl SocketClaim {
    /// Names the Tokio task that owns the socket.
    pub(crate) fn set_task(&self, task: AbortHandle) {
        let mut state = lock(&self.state);
        if state.is_ended {
            task.abort();
        }
        state.task = Some(task);
    }

    /// `None` stands for a front or another node, whose requests count against their own clients.
    pub(crate) fn set_client(&self, client: Option<ClientAddress>) {
        lock(&self.state).client = client;
    }

    pub(crate) fn begin_tls(&self) {
        lock(&self.state).is_tls = true;
        self.budget.record_growth(TLS_BYTES);
    }

    pub(crate) fn begin_protocol(&self, protocol: Protocol) {
        lock(&self.state).protocol = protocol;
        self.budget.record_growth(protocol.initial_bytes());
    }

    pub(super) fn end(&self) {
        let mut state = lock(&self.state);
        state.is_ended = true;
        if let Some(task) = state.task.take() {
            task.abort();
        }
    }

    pub(super) fn begin_audit(&self) {
        let state = &mut *lock(&self.state);
        state.users = 0;
        state.users_with_backlog = 0;
        let is_quiet = state.is_drained && state.queued_bytes == 0;
        if is_quiet && state.audits_until_measurement > 0 {
            state.audits_until_measurement -= 1;
        } else if let Some(stream) = &state.stream {
            let (received, to_send) = socket_options::queued_bytes(stream);
            state.queued_bytes = received + to_send;
            state.audits_until_measurement = AUDITS_PER_QUIET_MEASUREMENT;
        }
    }

    pub(super) fn count_user(&self, has_backlog: bool) {
        let mut state = lock(&self.state);
        state.users += 1;
        state.users_with_backlog += usize::from(has_backlog);
    }

    /// Returns one request's share of the socket.
    pub(super) fn measure_share(&self, has_backlog: bool, now: Instant) -> Usage {
        let mut state = lock(&self.state);
        let mut amounts = state.amounts().divided_by(state.users.max(1));
        if has_backlog && let Protocol::Http2 { stream_window, connection_window } = state.protocol {
            let share = state.backlog_bytes.min(connection_window as usize) / state.users_with_backlog.max(1);
            amounts.memory += share.min(stream_window as usize);
        }
        let quiet = state.progress.quiet_time(now);
        Usage { client: state.client, amounts, waits_for_client: state.is_blocked, quiet }
    }

    /// Returns what the socket holds, unless requests account for that.
    pub(super) fn finish_audit(&self, now: Instant) -> Option<Usage> {
        let mut state = lock(&self.state);
        state.forget_drained_bytes(now);
        let quiet = state.progress.quiet_time(now);
        (state.users == 0).then(|| Usage {
            client: state.client,
            amounts: state.amounts(),
            waits_for_client: true,
            quiet,
        })
    }
}

impl Protocol {
    fn initial_bytes(self) -> usize {
        match self {
            Self::Unknown | Self::Upgraded => 0,
            Self::Http1 => HTTP1_BYTES,
            Self::Http2 { .. } => HTTP2_BYTES,
        }
    }
}

impl SocketState {
    pub(super) fn new(stream: TcpStream) -> Self {
        Self { stream: Some(stream), is_drained: true, ..Self::default() }
    }

    /// Reading is no progress, or a head that arrives byte by byte would never be idle.
    pub(super) fn record_read(&mut self, bytes: usize) {
        self.is_drained = bytes == 0;
        self.backlog_bytes += bytes;
        self.burst_bytes += bytes;
        self.burst_bytes_peak = self.burst_bytes_peak.max(self.burst_bytes);
    }

    pub(super) fn record_write(&mut self, is_blocked: bool) {
        self.is_blocked = is_blocked;
        if !is_blocked {
            self.burst_bytes = 0;
            self.audits_until_measurement = 0;
            self.progress.record();
        }
    }

    fn forget_drained_bytes(&mut self, now: Instant) {
        let (since, bytes) = *self.drained_since.get_or_insert((now, self.backlog_bytes));
        if self.users_with_backlog > 0 {
            self.drained_since = None;
        } else if now - since >= WAKE_DELAY_MAX {
            self.backlog_bytes -= bytes;
            self.drained_since = None;
        }
    }

    fn amounts(&self) -> Amounts {
        if self.is_ended || self.stream.is_none() {
            return Amounts::default();
        }
        let (reading, writing) = match (self.protocol, self.backend_reads) {
            (Protocol::Upgraded, _) if self.is_tls => (self.burst_bytes_peak.min(RECORD_BYTES_MAX), BLOCKED_BYTES),
            (Protocol::Upgraded, _) => (0, RECORD_BYTES_MAX),
            (_, Some((last, largest))) => (last + largest, BLOCKED_UPLOAD_BYTES),
            // A buffer grows by doubling.
            (_, None) => ((self.burst_bytes_peak * 2).min(READ_BUFFER_BYTES_MAX), BLOCKED_BYTES),
        };
        let mut memory = SOCKET_BYTES + self.protocol.initial_bytes() + self.streams_peak * STREAM_SLOT_BYTES + reading;
        if self.is_tls {
            memory += TLS_BYTES;
        }
        if self.is_blocked {
            memory += writing;
        }
        Amounts { memory, socket_memory: KERNEL_SOCKET_BYTES + self.queued_bytes, descriptors: DESCRIPTOR_BYTES }
    }
}
