//! The lines of `service why` about standbys and failovers.

use super::standbys::standby_node_problem;
use crate::plan::node_suitability::node_display_name;
use crate::standbys::{
    AutomaticFailover, decide_automatic_failover, failover_obstacle, format_seconds, is_primary_lost, lost_time,
    standby_records, standbys_of_service,
};
use crate::store::Store;
use skep_model::Timestamp;
use skep_model::service::Service;
use skep_model::standby::{LeaseState, Standby};
use std::time::Duration;

/// Maximum number of standbys that are described.
const LISTED_MAX: usize = 10;

pub(super) fn explain_standbys(store: &Store, service: &Service, now: Timestamp) -> Vec<String> {
    let standbys = standbys_of_service(store, service).into_iter().filter(|standby| !standby.unwanted_since.is_set());
    standbys.take(LISTED_MAX).flat_map(|standby| explain_standby(store, service, standby, now)).collect()
}

fn explain_standby(store: &Store, service: &Service, standby: &Standby, now: Timestamp) -> Vec<String> {
    let names = standby.volumes.keys().cloned().collect::<Vec<_>>().join(", ");
    let subject = format!("standby of {names}");
    let mut facts: Vec<String> = describe_copy(store, standby, now).into_iter().collect();
    facts.extend(standby_node_problem(store, standby));
    facts.extend(standby.errors.iter().map(|(job, error)| format!("{job} failed: {error}")));
    let mut lines: Vec<String> = facts.into_iter().map(|fact| format!("{subject}: {fact}")).collect();
    if let Some(last) = standby_records(store, standby).into_iter().find_map(|record| record.last_failover.as_ref()) {
        lines.push(format!(
            "last failover of {names}: from node {} at {}; writes after {} were lost ({})",
            last.from_hostname,
            format_time(last.at),
            format_time(last.snapshot_at),
            format_seconds(Duration::from_millis(last.lost_ms))
        ));
    }
    if standby.failover.is_some() {
        lines.push(format!("{subject}: a failover is in progress"));
    } else if is_primary_lost(store, standby) {
        lines.extend(explain_lost_primary(store, service, standby, now));
    }
    lines
}

fn describe_copy(store: &Store, standby: &Standby, now: Timestamp) -> Option<String> {
    let host = node_display_name(store.node(standby.node.as_str())?);
    let Some(snapshot) = &standby.snapshot else {
        return Some(format!("the first copy to node {host} is not complete"));
    };
    let failover = match standby.lease {
        LeaseState::Enforced => "automatic",
        LeaseState::Requested => "manual until the lease is set up",
        LeaseState::Absent | LeaseState::Releasing => "manual",
    };
    Some(format!(
        "on node {host}, {} old, updated every {} with a pause of {} ms; failover is {failover}",
        format_seconds(now.duration_since(snapshot.taken_at)),
        format_seconds(Duration::from_millis(snapshot.interval_ms)),
        snapshot.pause_ms
    ))
}

fn explain_lost_primary(store: &Store, service: &Service, standby: &Standby, now: Timestamp) -> Vec<String> {
    let (None, Some(snapshot)) = (failover_obstacle(store, standby), &standby.snapshot) else {
        return failover_obstacle(store, standby).map(|reason| format!("no failover: {reason}")).into_iter().collect();
    };
    let automatic = match decide_automatic_failover(store, standby, now) {
        AutomaticFailover::NotNeeded => None,
        AutomaticFailover::Refused(reason) => Some(format!("no automatic failover: {reason}")),
        AutomaticFailover::Allowed => Some("the automatic failover waits while the node still holds its lease".into()),
    };
    let manual = format!(
        "to go on with the standby and lose the writes after {} ({}): skep volume failover {}",
        format_time(snapshot.taken_at),
        format_seconds(lost_time(store, standby, snapshot.taken_at, now)),
        service.spec.name
    );
    automatic.into_iter().chain([manual]).collect()
}

fn format_time(at: Timestamp) -> String {
    at.to_chrono().format("%Y-%m-%d %H:%M:%S UTC").to_string()
}
