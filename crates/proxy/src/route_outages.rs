//! Tracks the routes of a service on which nearly every request fails, for the swarm's alerts.

use http::{StatusCode, Uri};
use skep_model::alerts::RouteOutage;
use skep_os::lock_ignoring_poison;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// How long an outage is remembered without another request.
const REMEMBERED_FOR: Duration = Duration::from_secs(3600);
/// A client that leaves after waiting this long for a response has met an app that hangs.
const HUNG_AFTER: Duration = Duration::from_secs(4);
/// A broken app may still serve a file such as `/robots.txt`. A success for another path outweighs this many failures.
const SUCCESS_WEIGHT: u32 = 4;
const WEIGHT_MAX: u32 = 3 * SUCCESS_WEIGHT;

#[derive(Default)]
pub(crate) struct RouteOutages {
    /// Spares the requests of a healthy service the lock.
    has_any: AtomicBool,
    by_route: Mutex<BTreeMap<String, Failures>>,
    /// Counts the requests whose clients have left after [`HUNG_AFTER`].
    pub(crate) hung: AtomicU64,
}

struct Failures {
    first_at: Instant,
    last_at: Instant,
    last_status: StatusCode,
    last_path: String,
    count: u64,
    /// The outage ends when successes have brought this down to 0.
    weight: u32,
}

/// A request that has no response yet. Dropping it means that its client has left.
pub(crate) struct PendingRequest<'a> {
    outages: &'a RouteOutages,
    route: &'a str,
    uri: Uri,
    /// `None` once there is a response.
    began: Option<Instant>,
}

impl PendingRequest<'_> {
    pub(crate) fn record(mut self, status: StatusCode, is_https: bool) {
        self.began = None;
        self.outages.record(self.route, self.uri.path(), status, is_https);
    }
}

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        if self.began.is_some_and(|began| began.elapsed() >= HUNG_AFTER) {
            self.outages.hung.fetch_add(1, Relaxed);
            self.outages.record(self.route, self.uri.path(), StatusCode::GATEWAY_TIMEOUT, true);
        }
    }
}

impl RouteOutages {
    pub(crate) fn begin<'a>(&'a self, route: &'a str, uri: &Uri, began: Instant) -> PendingRequest<'a> {
        PendingRequest { outages: self, route, uri: uri.clone(), began: Some(began) }
    }

    fn record(&self, route: &str, path: &str, status: StatusCode, is_https: bool) {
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
            let first = Failures {
                first_at: last_at,
                last_at,
                last_status: status,
                last_path: path.into(),
                count: 1,
                weight: 1,
            };
            let failures = match before {
                Some(Failures { first_at, count, weight, .. }) => {
                    Failures { first_at, count: count + 1, weight: WEIGHT_MAX.min(weight + 1), ..first }
                }
                None => first,
            };
            by_route.insert(route.to_owned(), failures);
        } else if let Some(before) = before.filter(|before| before.weight > SUCCESS_WEIGHT && before.last_path != path)
        {
            by_route.insert(route.to_owned(), Failures { weight: before.weight - SUCCESS_WEIGHT, ..before });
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
    fn an_app_that_hangs_has_an_outage_despite_a_rare_success() {
        let outages = RouteOutages::default();
        drop(outages.begin("a", &Uri::default(), Instant::now()));
        for _ in 0..6 {
            drop(outages.begin("a", &Uri::default(), Instant::now().checked_sub(HUNG_AFTER).unwrap()));
        }
        outages.record("a", "/robots.txt", StatusCode::OK, true);
        assert_eq!(outages.current("web")[0].count, 6);
        outages.record("a", "/other", StatusCode::OK, true);
        assert_eq!(outages.current("web"), []);
    }

    #[test]
    fn only_a_success_on_the_same_route_ends_an_outage() {
        let outages = RouteOutages::default();
        for (route, status) in [("a", 502), ("a", 308), ("a", 401), ("b", 200), ("a", 500)] {
            outages.record(route, "/", StatusCode::from_u16(status).unwrap(), false);
        }
        assert_eq!(outages.current("web")[0].count, 2);
        outages.record("a", "/", StatusCode::OK, false);
        assert_eq!(outages.current("web"), []);
    }
}
