//! What one request holds, from its arrival until the last byte of its response or of its upgraded connection.
//!
//! A request's lock is taken before that of a socket.

use super::fair_share::Usage;
use super::limits::{HEADER_BYTES, REQUEST_BYTES, STREAM_SLOT_BYTES, WAITING_BYTES};
use super::socket_claim::{Protocol, SocketClaim};
use super::{Budget, Progress, STALLED_MAX, register};
use crate::client_address::ClientAddress;
use http::{HeaderMap, Request};
use skep_os::lock_ignoring_poison as lock;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// HTTP/2 can keep the queued frames of an ended stream for as long as the client does not read. After this time, the
/// whole connection is closed to free them.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(250);
/// The same for a front's connection, which other clients use too.
const SHARED_RELEASE_TIMEOUT: Duration = Duration::from_secs(30);
/// A head exists in this many copies: as it was read, for a retry, and as it is written.
const HEAD_COPIES: usize = 3;

pub(crate) struct RequestClaim {
    pub(crate) client: ClientAddress,
    connection: Arc<SocketClaim>,
    /// Whether the request is a stream of HTTP/2, which can end without its connection.
    is_stream: bool,
    /// The first proxy decides whether its client has stalled. Behind its buffers, a slow client looks like one.
    is_from_peer: bool,
    pub(super) state: Mutex<RequestState>,
}

#[derive(Default)]
pub(super) struct RequestState {
    /// The request's own state, its head, and an encoder.
    pub(super) fixed_bytes: usize,
    /// The frames of the response that wait for the client.
    pub(super) unsent_bytes: usize,
    /// Whether more of the body may have arrived than has been passed on.
    pub(super) has_download_backlog: bool,
    has_upload_backlog: bool,
    pub(super) progress: Progress,
    is_waiting: bool,
    backend: Option<Arc<SocketClaim>>,
    task: Option<AbortHandle>,
    ended_at: Option<Instant>,
}

impl RequestClaim {
    pub(crate) fn new<B>(
        connection: &Arc<SocketClaim>,
        client: ClientAddress,
        is_from_peer: bool,
        request: &Request<B>,
    ) -> Arc<Self> {
        let is_stream = request.version() == http::Version::HTTP_2;
        if is_stream {
            let mut socket = lock(&connection.state);
            socket.streams_peak = socket.streams_peak.max(Arc::strong_count(connection));
        }
        let target_bytes = request.uri().path_and_query().map_or(0, |target| target.as_str().len());
        let line_bytes = request.method().as_str().len()
            + request.uri().authority().map_or(0, |it| it.as_str().len())
            + target_bytes;
        let fixed_bytes = REQUEST_BYTES + line_bytes * HEAD_COPIES + head_bytes(request.headers());
        let state = Mutex::new(RequestState { fixed_bytes, ..RequestState::default() });
        let claim = Arc::new(Self { client, connection: connection.clone(), is_stream, is_from_peer, state });
        register(&mut lock(connection.budget.own_registry()).requests, &claim);
        claim
    }

    /// Returns whether the request may be served. One that may not is answered at once, and holds nothing.
    pub(crate) fn admit(&self, has_body: bool) -> bool {
        let is_admitted = self.budget().admit(self.client);
        let mut state = lock(&self.state);
        state.has_upload_backlog = has_body;
        state.is_waiting = is_admitted;
        let bytes = state.fixed_bytes + WAITING_BYTES;
        if !is_admitted {
            state.fixed_bytes = 0;
        }
        drop(state);
        self.budget().record_growth(if is_admitted { bytes } else { STREAM_SLOT_BYTES });
        is_admitted
    }

    pub(crate) fn budget(&self) -> &Arc<Budget> {
        &self.connection.budget
    }

    /// Names the Tokio task that serves the request, if that is not the connection's.
    pub(crate) fn set_task(&self, task: AbortHandle) {
        let mut state = lock(&self.state);
        if state.ended_at.is_some() {
            task.abort();
        }
        state.task = Some(task);
    }

    /// Names the connection that counts as part of the request, and is closed if the request is ended.
    pub(crate) fn set_backend(&self, backend: Option<Arc<SocketClaim>>) {
        let mut state = lock(&self.state);
        state.is_waiting = backend.is_none() && state.unsent_bytes == 0;
        state.has_download_backlog = true;
        state.backend = backend;
    }

    /// Records an attempt to read the request's body.
    pub(crate) fn record_upload(&self, has_found_data: bool) {
        let mut state = lock(&self.state);
        state.has_upload_backlog = has_found_data;
        if has_found_data {
            state.progress.record();
        }
    }

    /// Records that both connections have left HTTP, which frees its buffers.
    pub(crate) fn record_upgrade(&self) {
        let mut state = lock(&self.state);
        state.fixed_bytes = REQUEST_BYTES;
        for socket in state.backend.iter().chain([&self.connection]) {
            lock(&socket.state).protocol = Protocol::Upgraded;
        }
    }

    pub(crate) fn is_ended(&self) -> bool {
        lock(&self.state).ended_at.is_some()
    }

    /// Ends the client's side first, so that the loss of the backend's connection is not blamed on the service.
    pub(super) fn end(&self, now: Instant) {
        let mut state = lock(&self.state);
        state.ended_at = Some(now);
        if !self.is_stream {
            self.connection.end();
        }
        if let Some(task) = &state.task {
            task.abort();
        }
        if let Some(backend) = state.backend.take() {
            backend.end();
        }
    }

    /// Ends a stream whose window stays closed. The kernel does the same for the window of TCP.
    pub(super) fn enforce_deadlines(&self, now: Instant) {
        let mut state = lock(&self.state);
        if !self.is_stream || state.unsent_bytes == 0 {
            return;
        }
        if let Some(ended_at) = state.ended_at {
            let is_shared = lock(&self.connection.state).client.is_none() && !self.is_from_peer;
            let timeout = if is_shared { SHARED_RELEASE_TIMEOUT } else { RELEASE_TIMEOUT };
            if now - ended_at >= timeout && state.task.as_ref().is_none_or(AbortHandle::is_finished) {
                self.connection.end();
            }
        } else if !self.is_from_peer && state.progress.quiet_time(now) >= STALLED_MAX {
            drop(state);
            self.end(now);
        }
    }

    pub(super) fn count_as_user(&self) {
        let state = lock(&self.state);
        if state.ended_at.is_some() {
            return;
        }
        self.connection.count_user(state.has_upload_backlog);
        if let Some(backend) = &state.backend {
            backend.count_user(state.has_download_backlog);
        }
    }

    /// Returns what the request holds, including its share of its sockets, unless it has been ended.
    pub(super) fn measure(&self, now: Instant) -> Option<Usage> {
        let mut state = lock(&self.state);
        if state.ended_at.is_some() {
            return None;
        }
        let connection = self.connection.measure_share(state.has_upload_backlog, now);
        let mut amounts = connection.amounts;
        amounts.memory += state.fixed_bytes + state.unsent_bytes;
        if state.is_waiting {
            amounts.memory += WAITING_BYTES;
        }
        if let Some(backend) = &state.backend {
            amounts += backend.measure_share(state.has_download_backlog, now).amounts;
        }
        let mut waits_for_client = state.unsent_bytes > 0;
        let mut quiet = state.progress.quiet_time(now);
        if !self.is_stream {
            waits_for_client |= connection.waits_for_client;
            quiet = quiet.min(connection.quiet);
        }
        Some(Usage { client: Some(self.client), amounts, waits_for_client, quiet })
    }
}

fn head_bytes(headers: &HeaderMap) -> usize {
    headers.iter().map(|(name, value)| HEADER_BYTES + (name.as_str().len() + value.len()) * HEAD_COPIES).sum()
}
