//! Counts a service's requests.

use http::StatusCode;
use skep_model::https_routing::RequestCounts;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

#[derive(Default)]
pub(crate) struct RequestCounters {
    answers: [AtomicU64; 5],
    waited_us: AtomicU64,
}

impl RequestCounters {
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
