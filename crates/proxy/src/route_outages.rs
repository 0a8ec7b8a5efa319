//! Tracks the routes of a service on which every request fails, for the swarm's alerts.

use http::StatusCode;
use skep_model::alerts::RouteOutage;
use skep_os::lock_ignoring_poison;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// How long an outage is remembered without another request.
const REMEMBERED_FOR: Duration = Duration::from_secs(3600);

#[derive(Default)]
pub(crate) struct RouteOutages {
    /// Spares the requests of a healthy service the lock.
    has_any: AtomicBool,
    by_route: Mutex<BTreeMap<String, Failures>>,
}

struct Failures {
    first_at: Instant,
    last_at: Instant,
    last_status: StatusCode,
    count: u64,
}

impl RouteOutages {
    pub(crate) fn record(&self, route: &str, status: StatusCode, is_https: bool) {
        // A redirect to HTTPS or a refused login does not show that the service works.
        let is_success =
            status.as_u16() < 300 || status == StatusCode::NOT_FOUND || (is_https && status.is_redirection());
        if !(status.is_server_error() || (is_success && self.has_any.load(Relaxed))) {
            return;
        }
        let mut by_route = lock_ignoring_poison(&self.by_route);
        by_route.retain(|_, failures| failures.last_at.elapsed() < REMEMBERED_FOR);
        let before = by_route.remove(route);
        if !is_success {
            let last_at = Instant::now();
            let (first_at, count) = before.map_or((last_at, 1), |before| (before.first_at, before.count + 1));
            by_route.insert(route.to_owned(), Failures { first_at, last_at, last_status: status, count });
        }
        self.has_any.store(!by_route.is_empty(), Relaxed);
    }

    pub(crate) fn current(&self, service: &str) -> Vec<RouteOutage> {
        let mut outages = Vec::new();
        for (route, failures) in lock_ignoring_poison(&self.by_route).iter() {
            outages.push(RouteOutage {
                service: service.to_owned(),
                route: route.clone(),
                last_status: failures.last_status.as_u16(),
                count: failures.count,
                first_ago: failures.first_at.elapsed(),
                last_ago: failures.last_at.elapsed(),
            });
        }
        outages.retain(|outage| outage.last_ago < REMEMBERED_FOR);
        outages
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_success_on_the_same_route_ends_an_outage() {
        let outages = RouteOutages::default();
        for (route, status) in [("a", 502), ("a", 308), ("a", 401), ("b", 200), ("a", 500)] {
            outages.record(route, StatusCode::from_u16(status).unwrap(), false);
        }
        assert_eq!(outages.current("web")[0].count, 2);
        outages.record("a", StatusCode::OK, false);
        assert_eq!(outages.current("web"), []);
    }
}
