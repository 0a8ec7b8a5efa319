//! Measures the load of an autoscaled service, and tracks the requests that wait for an idle one to start.

use crate::client_turns::ClientTurns;
use skep_model::autoscaling::RequestLoad;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;
use tokio::sync::{Semaphore, watch};

/// How many held requests are sent at once when a task has started. It is slowest right after its start.
const RELEASED_AT_ONCE_MAX: usize = 4;

pub(crate) struct ServiceLoad {
    /// The figures, and the time up to which `busy_us` has been summed.
    counted: Mutex<(RequestLoad, Instant)>,
    pub(crate) release_turns: ClientTurns,
    pub(crate) release_permits: Semaphore,
}

/// Counts a request as in flight until it is dropped.
pub(crate) struct OpenRequest(Arc<ServiceLoad>);

/// The number of held requests by service. Receivers are notified only when the set of services changes.
pub(crate) type HeldRequests = watch::Sender<BTreeMap<String, usize>>;

/// Counts a request as held until it is dropped.
pub(crate) struct HeldRequest<'a> {
    all: &'a HeldRequests,
    service: String,
}

impl ServiceLoad {
    pub(crate) fn new() -> Self {
        Self {
            counted: Mutex::new((RequestLoad::default(), Instant::now())),
            release_turns: ClientTurns::new(RELEASED_AT_ONCE_MAX),
            release_permits: Semaphore::new(RELEASED_AT_ONCE_MAX),
        }
    }

    pub(crate) fn begin_request(self: &Arc<Self>) -> OpenRequest {
        self.update(Instant::now(), |load| {
            load.started += 1;
            load.open += 1;
        });
        OpenRequest(self.clone())
    }

    pub(crate) fn current(&self) -> RequestLoad {
        self.update(Instant::now(), |_| {})
    }

    fn update(&self, now: Instant, change: impl FnOnce(&mut RequestLoad)) -> RequestLoad {
        let (load, until) = &mut *self.counted.lock().unwrap_or_else(PoisonError::into_inner);
        let busy_us = now.saturating_duration_since(*until).as_micros() * u128::from(load.open);
        load.busy_us = load.busy_us.saturating_add(u64::try_from(busy_us).unwrap_or(u64::MAX));
        *until = now.max(*until);
        change(load);
        *load
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.0.update(Instant::now(), |load| load.open -= 1);
    }
}

impl<'a> HeldRequest<'a> {
    pub(crate) fn new(all: &'a HeldRequests, service: String) -> Self {
        all.send_if_modified(|held| {
            let count = held.entry(service.clone()).or_default();
            *count += 1;
            *count == 1
        });
        Self { all, service }
    }
}

impl Drop for HeldRequest<'_> {
    fn drop(&mut self) {
        self.all.send_if_modified(|held| {
            held.get_mut(&self.service).into_iter().for_each(|count| *count -= 1);
            held.get(&self.service) == Some(&0) && held.remove(&self.service).is_some()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_request_counts_while_it_is_open() {
        let load = ServiceLoad::new();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        load.update(at(1), |load| load.open = 3);
        assert_eq!(load.update(at(3), |load| load.open = 1).busy_us, 6_000_000);
        assert_eq!(load.update(at(4), |_| {}).busy_us, 7_000_000);
    }

    #[test]
    fn only_the_first_and_the_last_held_request_cause_a_report() {
        let all = HeldRequests::default();
        let mut reports = all.subscribe();
        let first = HeldRequest::new(&all, "web".into());
        assert!(reports.borrow_and_update().has_changed());
        let second = HeldRequest::new(&all, "web".into());
        drop(first);
        assert!(!reports.has_changed().unwrap());
        drop(second);
        assert!(reports.has_changed().unwrap() && reports.borrow().is_empty());
    }
}
