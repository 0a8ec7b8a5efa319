//! Alerts about backups, bind mounts, standbys and failovers.

use super::services::subject;
use super::{Alert, AlertKind, Observation, format_time};
use crate::backups::volume_plan::{CHECK_TOPIC, DESTINATION_TOPIC, FAILURE_TOPIC};
use crate::labels::service::parse_backup_plan;
use crate::plan::{find_stale_directory, is_held_on_excluded_node, standby_node_problem};
use crate::standbys::{
    failover_copy, format_seconds, is_primary_lost, slow_interval_risk, standby_policy, standby_records,
};
use crate::store::Store;
use crate::volumes::{backup_volumes_grouped_by_slot, removed_backup_node};
use skep_model::Timestamp;
use skep_model::service::Service;
use skep_model::standby::Standby;
use skep_model::volume::Volume;
use std::time::Duration;

/// The first retries of a backup or a standby's update come within this time, and often succeed.
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// A backup is overdue when it is late by its schedule's period, within these bounds.
const LATENESS_MIN: Duration = Duration::from_secs(60);
const LATENESS_MAX: Duration = Duration::from_secs(6 * 3600);
/// A standby lags when it has missed this many updates, and is older than that by the margin.
const MISSED_UPDATES_MAX: u32 = 3;
const LAG_MARGIN: Duration = Duration::from_secs(60);
const STANDBY_PROBLEM_DELAY: Duration = Duration::from_secs(300);
const SLOW_STANDBY_DELAY: Duration = Duration::from_secs(60);
/// Long enough to relabel several nodes, or for a move to begin.
const EXCLUDED_DATA_DELAY: Duration = Duration::from_secs(60);
const FAILOVER_LISTED_FOR: Duration = Duration::from_secs(24 * 3600);

pub(super) fn observe_backups(store: &Store, service: &Service, now: Timestamp, found: &mut Observation) {
    let (Ok(Some(plan)), Some(status)) = (parse_backup_plan(&service.spec.labels), &service.backup) else { return };
    let command = format!("skep service backup {}", service.spec.name);
    let topics = [FAILURE_TOPIC, CHECK_TOPIC, DESTINATION_TOPIC];
    if let Some((topic, reason)) = topics.iter().find_map(|topic| service.troubles.get_key_value(*topic)) {
        let cause = format!("{topic}: {}", without_command_output(reason));
        let alert = Alert::new(AlertKind::BackupFailed, subject(service), "has a failing backup", cause, command);
        found.add(Alert { delay: RETRY_DELAY, ..alert });
        return found.leave_undecided(AlertKind::BackupOverdue, &subject(service));
    }
    let replicas = backup_volumes_grouped_by_slot(store, service);
    let mut records = replicas.iter().flat_map(|replica| &replica.volumes);
    if let Some(node) = records.find_map(|record| removed_backup_node(store, record)) {
        let cause = format!("its last backup is on node {node}, which has left the swarm");
        let alert = Alert::new(AlertKind::BackupOverdue, subject(service), "needs a new backup", cause, command);
        return found.add(Alert { delay: RETRY_DELAY, ..alert });
    }
    let Some(due) = plan.timetable.next_run_after(status.tried_at) else { return };
    let period = plan.timetable.next_run_after(due).map_or(LATENESS_MAX, |next| next.duration_since(due));
    if now.duration_since(due) > period.clamp(LATENESS_MIN, LATENESS_MAX) {
        let cause = format!("the backup that was due at {} has not finished", format_time(due));
        let command = format!("skep service why {}", service.spec.name);
        let alert = Alert::new(AlertKind::BackupOverdue, subject(service), "has an overdue backup", cause, command);
        // A swarm that was switched off gets time to catch up.
        found.add(Alert { delay: RETRY_DELAY, ..alert });
    }
}

/// Cuts off what a failed backup command has printed, which may be rows of a dump.
fn without_command_output(reason: &str) -> &str {
    let exit = reason.find(" ended with exit code ");
    exit.and_then(|exit| Some(&reason[..exit + reason[exit..].find(':')?])).unwrap_or(reason)
}

pub(super) fn observe_bind_mounts(store: &Store, service: &Service, found: &mut Observation) {
    let Some(cause) = find_stale_directory(store, service) else { return };
    let command = format!("skep service why {}", service.spec.name);
    let alert = Alert::new(AlertKind::StaleDirectory, subject(service), "may have stale data", cause, command);
    found.add(Alert { delay: RETRY_DELAY, ..alert });
}

/// Such a service looks healthy until its next crash or reboot, which may be months after the change that caused this.
pub(super) fn observe_excluded_data(store: &Store, service: &Service, found: &mut Observation) {
    let mut tasks = store.tasks_of_service(service.id.as_str());
    let Some(task) = tasks.find(|task| is_held_on_excluded_node(store, service, task)) else { return };
    let Some(node) = store.node(task.node_id.as_str()) else { return };
    let cause = format!(
        "{} has its data on node {}, which no longer meets its constraints: change those, or the node's role or labels",
        task.slot_name(),
        node.description.hostname
    );
    let command = format!("skep service why {}", service.spec.name);
    let alert = Alert::new(AlertKind::CannotRestart, subject(service), "could not start again", cause, command);
    found.add(Alert { delay: EXCLUDED_DATA_DELAY, ..alert });
}

pub(super) fn observe_standbys(store: &Store, now: Timestamp, found: &mut Observation) {
    for standby in store.standbys().filter(|standby| !standby.unwanted_since.is_set()) {
        let Some(record) = standby_records(store, standby).into_iter().next() else { continue };
        let subject = replica_subject(record);
        let is_in_trouble = standby.failover.is_some() || is_primary_lost(store, standby);
        if let Some(cause) = slow_interval_risk(store, standby).filter(|_| !is_in_trouble) {
            let predicate = "has a standby that is updated too rarely";
            let alert = Alert::new(AlertKind::StandbySlow, subject.clone(), predicate, cause, why_command(record));
            found.add(Alert { delay: SLOW_STANDBY_DELAY, ..alert });
        }
        match standby_problem(store, standby, now).filter(|_| !is_in_trouble) {
            Some((cause, delay)) => {
                let predicate = "has no usable standby";
                let alert = Alert::new(AlertKind::StandbyUnusable, subject, predicate, cause, why_command(record));
                found.add(Alert { delay, ..alert });
            }
            None if is_in_trouble || standby.snapshot.is_none() => {
                found.leave_undecided(AlertKind::StandbyUnusable, &subject);
            }
            None => {}
        }
    }
    for record in store.volumes() {
        let recent = record.last_failover.as_ref().filter(|last| now.duration_since(last.at) < FAILOVER_LISTED_FOR);
        let Some(failover) = recent else { continue };
        let cause = format!(
            "it has left node {}, and the writes after {} are lost ({})",
            failover.from_hostname,
            format_time(failover.snapshot_at),
            format_seconds(Duration::from_millis(failover.lost_ms))
        );
        let predicate = "has failed over to its standby";
        let alert = Alert::new(AlertKind::Failover, replica_subject(record), predicate, cause, why_command(record));
        found.add(Alert { occurred_at: failover.at, ..alert });
    }
}

/// Returns what is wrong with a standby, and how long that may last before it is reported.
fn standby_problem(store: &Store, standby: &Standby, now: Timestamp) -> Option<(String, Duration)> {
    let error = standby.errors.iter().next().map(|(job, error)| format!("{job} failed: {error}"));
    let problem = standby_node_problem(store, standby).or(error);
    let max_age = standby_policy(store, standby).and_then(|policy| policy.automatic_max_age).unwrap_or(Duration::MAX);
    let lag = failover_copy(store, standby).and_then(|(node, snapshot)| {
        let missed = Duration::from_millis(snapshot.interval_ms).saturating_mul(MISSED_UPDATES_MAX);
        // A previous copy misses its updates for as long as the first copy to the new node takes.
        let allowed = if node.id == standby.node { missed.saturating_add(LAG_MARGIN) } else { Duration::MAX };
        Some(now.duration_since(snapshot.taken_at)).filter(|age| *age > allowed.min(max_age))
    });
    match lag {
        Some(age) => {
            let reason = problem.unwrap_or_else(|| "an update is slow".into());
            Some((format!("it is {} old: {reason}", format_seconds(age)), RETRY_DELAY))
        }
        None => problem.map(|problem| (problem, STANDBY_PROBLEM_DELAY)),
    }
}

fn replica_subject(record: &Volume) -> String {
    format!("replica {}", record.last_user)
}

fn why_command(record: &Volume) -> String {
    let service = record.last_user.rsplit_once('.').map_or(record.last_user.as_str(), |(service, _slot)| service);
    format!("skep service why {service}")
}

/// Reports a stack with scheduled drills until one succeeds.
pub(super) fn observe_drill(store: &Store, service: &Service, found: &mut Observation) {
    let is_scheduled = matches!(crate::labels::forks::parse_drill_schedule(&service.spec.labels), Ok(Some(_)));
    let Some(drill) = crate::forks::last_drill(store, service).filter(|_| is_scheduled) else { return };
    // The other lines have what tasks have printed, which must not leave the swarm.
    let Some(cause) = drill.failure.lines().next() else { return };
    let subject = format!("stack {}", crate::bind_mounts::stack_of(&service.spec));
    let command = format!("skep service why {}", service.spec.name);
    found.add(Alert::new(AlertKind::DrillFailed, subject, "has failed its backup drill", cause.into(), command));
}
