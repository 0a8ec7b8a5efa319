//! The lines of `service why` about standbys and failovers.

use crate::labels::service::parse_backup_plan;
use crate::plan::node_suitability::{SchedulerFilters, node_display_name};
use crate::plan::standbys::automatic_failover::{
    AutomaticFailover, automatic_failover_obstacle, decide_automatic_failover,
};
use crate::plan::standbys::placement::standby_node_problem;
use crate::plan::volumes::move_targets::hypothetical_next_task;
use crate::plan::volumes::placement::{VolumePlacement, decide_volume_placement};
use crate::standbys::{
    FAILOVER_JOB, failover_copy, failover_obstacle, find_standby_of_record, format_seconds, is_needed_for_quorum,
    is_primary_lost, is_witness_away, lost_time, service_policy, standby_policy, standby_records, standby_risks,
    standbys_of_service,
};
use crate::store::Store;
use crate::volumes::keeps_replicas_together;
use skep_model::Timestamp;
use skep_model::node::NodeState;
use skep_model::service::{Service, ServiceMode};
use skep_model::standby::{LeaseState, Standby};
use skep_model::volume::Volume;
use skep_model::volume_mounts::SlotVolumeMounts;
use std::time::Duration;

/// Maximum number of standbys that are described.
const LISTED_MAX: usize = 10;

/// Warns if a service asks for a standby, but too few nodes could run its tasks.
pub(super) fn too_few_nodes_warning(store: &Store, service: &Service) -> Option<String> {
    service_policy(service)?;
    let filters = SchedulerFilters::for_task(store, &hypothetical_next_task(service, 1));
    let name = &service.spec.name;
    let nodes = store.nodes().filter(|node| filters.is_node_eligible(node)).count() as u64;
    if nodes < 2 {
        return Some(format!(
            "service {name} has no standby until a second node can run it: add a node, or loosen its constraints."
        ));
    }
    let ServiceMode::Replicated { replicas } = service.spec.mode else { return None };
    let names = |slot| SlotVolumeMounts::for_service_spec(&service.spec, slot).data_root_volume_names();
    let has_namesakes = !keeps_replicas_together(&service.spec) && !names(1).is_disjoint(&names(2));
    (nodes / 2 < replicas && has_namesakes).then(|| {
        format!(
            "some replicas of service {name} have no standby: their volumes have the same name, so each needs two \
             nodes of its own. Add nodes, or put {{{{.Task.Slot}}}} in the name."
        )
    })
}

/// Warns if the loss of one node would stop a service with automatic failover.
pub(super) fn single_point_warning(store: &Store, service: &Service) -> Option<String> {
    service_policy(service)?.automatic_max_age?;
    let task = hypothetical_next_task(service, 1);
    let filters = SchedulerFilters::for_task(store, &task);
    let eligible = store.nodes().filter(|node| filters.is_node_eligible(node));
    let (needed, others): (Vec<_>, Vec<_>) = eligible.partition(|node| is_needed_for_quorum(store, node));
    let name = &service.spec.name;
    let host = node_display_name(needed.first().filter(|_| needed.len() + others.len() >= 2)?);
    if others.len() < 2 {
        return Some(format!(
            "node {host} is a single point of failure for service {name}: the swarm has no leader without it, so while \
             it is away the task is frozen or does not fail over. Run three managers or two workers, or set --failover \
             manual."
        ));
    }
    let (host, when) = match decide_volume_placement(store, service, &task) {
        VolumePlacement::At { node, .. } if is_needed_for_quorum(store, &node) => {
            (node_display_name(&node).to_owned(), "because it has the volumes")
        }
        VolumePlacement::Anywhere { .. } => (host.to_owned(), "if the task starts there"),
        _ => return None,
    };
    Some(format!(
        "node {host} is a single point of failure for service {name} {when}: the swarm has no leader without it, so \
         nothing fails over. Run three managers, or add the constraint node.role==worker."
    ))
}

/// Warns that backups in a directory do not fail over with their service.
pub(super) fn local_backups_warning(service: &Service) -> Option<String> {
    service_policy(service)?;
    let plan = parse_backup_plan(&service.spec.labels).ok()?.filter(|plan| plan.has_directory_destination())?;
    Some(format!(
        "the backups of service {} stay behind in a failover, unless {} is the same file system on every node: use a \
         bucket, or mount one.",
        service.spec.name, plan.to
    ))
}

/// Whether a failover of this volume is in progress, or will begin without a user.
pub(super) fn is_failover_expected(store: &Store, record: &Volume, now: Timestamp) -> bool {
    find_standby_of_record(store, record).is_some_and(|standby| {
        let is_allowed = decide_automatic_failover(store, standby, now) == AutomaticFailover::Allowed;
        (standby.failover.is_some() || is_allowed) && !standby.errors.contains_key(FAILOVER_JOB)
    })
}

pub(super) fn explain_standbys(store: &Store, service: &Service, now: Timestamp) -> Vec<String> {
    let standbys = standbys_of_service(store, service).into_iter().filter(|standby| !standby.unwanted_since.is_set());
    standbys.take(LISTED_MAX).flat_map(|standby| explain_standby(store, service, standby, now)).collect()
}

fn explain_standby(store: &Store, service: &Service, standby: &Standby, now: Timestamp) -> Vec<String> {
    let names = standby.volumes.keys().cloned().collect::<Vec<_>>().join(", ");
    let is_ambiguous =
        store.standbys().any(|other| other.id != standby.id && other.volumes.keys().eq(standby.volumes.keys()));
    let subject = match store.node(standby.primary.as_str()).filter(|_| is_ambiguous) {
        Some(primary) => format!("standby of {names} from node {}", node_display_name(primary)),
        None => format!("standby of {names}"),
    };
    let mut facts: Vec<String> = describe_copy(store, standby, now).into_iter().collect();
    if let Some(node) = store.node(standby.node.as_str()).filter(|_| standby.snapshot.is_none()) {
        facts.push(format!("the first copy to node {} is not complete", node_display_name(node)));
    }
    facts.extend(standby_node_problem(store, standby));
    facts.extend(standby_risks(store, standby));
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
    if standby.failover.is_some() && is_witness_away(store, standby) {
        lines.push(format!(
            "{subject}: the failover waits for the node that renews the lease. If the volumes' node is off: skep volume \
             failover {}",
            service.spec.name
        ));
    } else if standby.failover.is_some() && standby.errors.contains_key(FAILOVER_JOB) {
        lines.push(format!("{subject}: the failover is retried until it completes or the volumes' node returns"));
    } else if standby.failover.is_some() {
        lines.push(format!("{subject}: a failover is in progress, and needs no action"));
    } else if is_primary_lost(store, standby) {
        lines.extend(explain_lost_primary(store, service, standby, now));
    }
    lines
}

fn describe_copy(store: &Store, standby: &Standby, now: Timestamp) -> Option<String> {
    let (node, snapshot) = failover_copy(store, standby)?;
    let host = node_display_name(node);
    let age = format_seconds(now.duration_since(snapshot.taken_at));
    let failover = describe_failover_mode(store, standby, now);
    if node.id != standby.node || snapshot.interval_ms == 0 {
        return Some(format!("on node {host}, {age} old, not updated there now; failover is {failover}"));
    }
    Some(format!(
        "on node {host}, {age} old, updated every {} with a pause of {} ms; failover is {failover}",
        format_seconds(Duration::from_millis(snapshot.interval_ms)),
        snapshot.pause_ms
    ))
}

fn describe_failover_mode(store: &Store, standby: &Standby, now: Timestamp) -> String {
    if standby.failover.is_some() {
        return "in progress".into();
    }
    match (standby.lease, automatic_failover_obstacle(store, standby, now)) {
        _ if failover_obstacle(store, standby).is_some() => "not possible now".into(),
        // The lease stays as it is while the volumes' node is down, whatever the settings say.
        _ if standby_policy(store, standby).is_none_or(|policy| policy.automatic_max_age.is_none()) => "manual".into(),
        (LeaseState::Absent | LeaseState::Releasing, _) => "manual".into(),
        (LeaseState::Requested, _) => "manual until the lease is set up".into(),
        (LeaseState::Enforced, Some(reason)) => format!("manual, because {reason}"),
        (LeaseState::Enforced, None) if standby.awaits_image => "delayed until the node has the image".into(),
        (LeaseState::Enforced, None) => "automatic".into(),
    }
}

fn explain_lost_primary(store: &Store, service: &Service, standby: &Standby, now: Timestamp) -> Vec<String> {
    let (None, Some((_, snapshot))) = (failover_obstacle(store, standby), failover_copy(store, standby)) else {
        return failover_obstacle(store, standby).map(|reason| format!("no failover: {reason}")).into_iter().collect();
    };
    let automatic = match decide_automatic_failover(store, standby, now) {
        AutomaticFailover::NotNeeded => None,
        AutomaticFailover::Refused(reason) => Some(format!("no automatic failover: {reason}")),
        AutomaticFailover::Allowed if standby.errors.contains_key(FAILOVER_JOB) => {
            Some("the automatic failover has not begun, and is tried again".into())
        }
        AutomaticFailover::Allowed if standby.runs_until <= now => {
            return vec!["the automatic failover is about to begin, and needs no action".into()];
        }
        AutomaticFailover::Allowed => Some("the automatic failover waits while the node still holds its lease".into()),
    };
    let manual = format!(
        "to go on with the standby and lose the writes after {} ({}): skep volume failover {}",
        format_time(snapshot.taken_at),
        format_seconds(lost_time(store, standby, snapshot.taken_at, now)),
        service.spec.name
    );
    let is_down = store.node(standby.primary.as_str()).is_none_or(|node| node.status.state == NodeState::Down);
    let is_running = is_down && standby.runs_until > now;
    let running = is_running.then(|| {
        "the standby's node still reaches the machine, so its task may run: start skep there, or repair its connection \
         to the managers, to keep all data"
            .to_owned()
    });
    running.into_iter().chain(automatic).chain([manual]).collect()
}

fn format_time(at: Timestamp) -> String {
    at.to_chrono().format("%Y-%m-%d %H:%M:%S UTC").to_string()
}
