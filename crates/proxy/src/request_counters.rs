//! Counts a service's requests, and records why they fail.

use crate::error_response::{MAINTENANCE, ProxyError};
use crate::notices::REPORTED_AGE_MAX;
use crate::request_samples::RequestSamples;
use crate::route_outages::RouteOutages;
use crate::service_load::ServiceLoad;
use http::StatusCode;
use skep_model::https_routing::{GatewayError, RequestCounts};
use skep_recurring::KeyedLogLimiter;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

pub(crate) struct RequestCounters {
    service: String,
    pub(crate) service_id: String,
    answers: [AtomicU64; 5],
    waited_us: AtomicU64,
    pub(crate) load: Arc<ServiceLoad>,
    pub(crate) samples: RequestSamples,
    pub(crate) outages: RouteOutages,
    /// Limits the log lines for each kind of error.
    errors: KeyedLogLimiter<&'static str>,
    /// The latest error of each kind.
    latest: Mutex<BTreeMap<&'static str, GatewayError>>,
}

impl RequestCounters {
    pub(crate) fn new(service: String, service_id: String) -> Self {
        Self {
            service,
            service_id,
            answers: Default::default(),
            waited_us: AtomicU64::new(0),
            load: Arc::new(ServiceLoad::new()),
            samples: RequestSamples::new(),
            outages: RouteOutages::default(),
            errors: KeyedLogLimiter::default(),
            latest: Mutex::default(),
        }
    }

    /// Logs and remembers an error that is not the client's fault. The path is left out, because it may hold a token.
    pub(crate) fn record_error(&self, error: &ProxyError) {
        if !error.is_gateway_error() || *error == MAINTENANCE {
            return;
        }
        let ProxyError { status, text, cause } = error;
        if let Some(unlogged) = self.errors.record_failure(text, cause, Instant::now()) {
            tracing::warn!(service = self.service, status = status.as_u16(), cause, unlogged, "{text}");
        }
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        let count = latest.get(text).filter(|before| is_recent(before)).map_or(0, |before| before.count) + 1;
        let cause = error.explanation();
        latest.insert(text, GatewayError { status: status.as_u16(), cause, last_at: skep_os::now(), count });
    }

    pub(crate) fn recent_errors(&self) -> Vec<GatewayError> {
        let latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        latest.values().filter(|error| is_recent(error)).cloned().collect()
    }

    /// Records one response. A non-standard status above 599 counts as a server error.
    pub(crate) fn record_response(&self, status: StatusCode, waited: Duration) {
        self.answers[usize::from(status.as_u16() / 100).clamp(1, 5) - 1].fetch_add(1, Relaxed);
        self.waited_us.fetch_add(u64::try_from(waited.as_micros()).unwrap_or(0), Relaxed);
    }

    pub(crate) fn current_counts(&self) -> RequestCounts {
        let answers = self.answers.each_ref().map(|count| count.load(Relaxed));
        RequestCounts {
            service_id: self.service_id.clone(),
            answers,
            waited_us: self.waited_us.load(Relaxed),
            hung: self.outages.hung.load(Relaxed),
        }
    }
}

fn is_recent(error: &GatewayError) -> bool {
    skep_os::now().duration_since(error.last_at) < REPORTED_AGE_MAX
}
