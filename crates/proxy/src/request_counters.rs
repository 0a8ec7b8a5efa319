//! Counts a service's requests, and logs why they fail.

use crate::error_response::ProxyError;
use http::StatusCode;
use skep_model::https_routing::RequestCounts;
use skep_recurring::KeyedLogLimiter;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

pub(crate) struct RequestCounters {
    service: String,
    answers: [AtomicU64; 5],
    waited_us: AtomicU64,
    /// Limits the log lines for each kind of error.
    errors: KeyedLogLimiter<&'static str>,
}

impl RequestCounters {
    pub(crate) fn new(service: String) -> Self {
        Self { service, answers: Default::default(), waited_us: AtomicU64::new(0), errors: KeyedLogLimiter::default() }
    }

    /// Logs an error that is not the client's fault. The path is left out, because it may hold a token.
    pub(crate) fn log_error(&self, error: &ProxyError) {
        if error.is_gateway_error()
            && let Some(unlogged) = self.errors.record_failure(&error.text, &error.cause, Instant::now())
        {
            let ProxyError { status, text, cause } = error;
            tracing::warn!(service = self.service, status = status.as_u16(), cause, unlogged, "{text}");
        }
    }

    /// Records one response. A non-standard status above 599 counts as a server error.
    pub(crate) fn record_response(&self, status: StatusCode, waited: Duration) {
        self.answers[usize::from(status.as_u16() / 100).clamp(1, 5) - 1].fetch_add(1, Relaxed);
        self.waited_us.fetch_add(u64::try_from(waited.as_micros()).unwrap_or(0), Relaxed);
    }

    pub(crate) fn current_counts(&self) -> RequestCounts {
        let answers = self.answers.each_ref().map(|count| count.load(Relaxed));
        RequestCounts { answers, waited_us: self.waited_us.load(Relaxed) }
    }
}
