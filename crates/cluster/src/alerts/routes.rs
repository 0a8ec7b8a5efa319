//! Alerts about HTTPS routes that fail for everyone, although their tasks run.

use super::{Alert, AlertKind, Observation, reboots, services};
use crate::labels::routes::parse_route;
use crate::routes::table::{has_https_routes, route_problems, service_https_routes};
use crate::store::Store;
use skep_model::Timestamp;
use skep_model::address_records;
use skep_model::alerts::RouteOutage;
use skep_model::id::NodeId;
use skep_model::service::Service;
use skep_model::task::TaskState;
use std::collections::BTreeMap;
use std::time::Duration;

/// Long enough for a deploy to create the other services that a route needs.
const SETTINGS_DELAY: Duration = Duration::from_secs(60);
/// Requests must have failed for this long while a task ran, and at least this many.
const OUTAGE_DURATION_MIN: Duration = Duration::from_secs(30);
const FAILURES_MIN: u64 = 5;
const OUTAGE_DELAY: Duration = Duration::from_secs(30);

pub(super) fn observe_settings(store: &Store, service: &Service, found: &mut Observation) {
    if let Some(cause) = route_problems(store, service).failures.pop_first() {
        found.add(route_alert(service, cause, SETTINGS_DELAY));
    }
    if let Some(cause) = service.troubles.get(address_records::TOPIC).cloned() {
        let command = format!("skep service why {}", service.spec.name);
        let predicate = "has DNS records that do not follow the nodes";
        let alert = Alert::new(AlertKind::DnsRecords, services::subject(service), predicate, cause, command);
        found.add(Alert { delay: SETTINGS_DELAY, ..alert });
    }
}

/// Adds what the nodes' proxies report. A node that was asked and has not responded has `None`.
pub fn observe_outages(
    store: &Store,
    reports: &BTreeMap<NodeId, Option<Vec<RouteOutage>>>,
    now: Timestamp,
    found: &mut Observation,
) {
    if reports.values().any(Option::is_none) {
        for service in store.services().filter(|service| has_https_routes(service)) {
            found.leave_undecided(AlertKind::RouteFailing, &services::subject(service));
        }
    }
    for (id, outages) in reports {
        let Some(node) = store.node(id.as_str()) else { continue };
        for outage in outages.iter().flatten().filter(|outage| outage.count >= FAILURES_MIN) {
            let Some(service) = store.service_by_name(&outage.service).filter(|it| serves(it, outage)) else {
                continue;
            };
            let subject = services::subject(service);
            found.leave_undecided(AlertKind::RouteFailing, &subject);
            let known = [AlertKind::RouteFailing, AlertKind::CrashLoop, AlertKind::BelowReplicas];
            let is_known = known.iter().any(|kind| found.alerts.contains_key(&kind.key(&subject)));
            if !is_known && duration_with_task(store, service, outage, now) >= OUTAGE_DURATION_MIN {
                let cause = format!("{outage}, at node {}", node.description.hostname);
                found.add(route_alert(service, cause, OUTAGE_DELAY));
            }
        }
    }
    reboots::expect_consequences(store, now, found);
}

/// Whether the service still has the route, and has not put it into maintenance.
fn serves(service: &Service, outage: &RouteOutage) -> bool {
    service_https_routes(service).iter().any(|route| {
        format!("{}{}", route.host, route.path) == outage.route
            && parse_route(&service.spec.labels, route).is_ok_and(|parsed| !parsed.settings.maintenance)
    })
}

/// Returns for how long requests have failed since the service's last change and the start of its oldest task. Earlier
/// failures, as during a deploy or maintenance, say nothing about the present.
fn duration_with_task(store: &Store, service: &Service, outage: &RouteOutage, now: Timestamp) -> Duration {
    let tasks = store.tasks_of_service(service.id.as_str());
    let running = tasks.filter(|task| task.is_active() && task.status.state == TaskState::Running);
    let Some(since) = running.map(|task| task.status.timestamp).min() else { return Duration::ZERO };
    outage.first_ago.min(now.duration_since(since.max(service.meta.updated_at))).saturating_sub(outage.last_ago)
}

fn route_alert(service: &Service, cause: String, delay: Duration) -> Alert {
    let command = format!("skep service why {}", service.spec.name);
    Alert {
        delay,
        ..Alert::new(AlertKind::RouteFailing, services::subject(service), "has a failing route", cause, command)
    }
}
