//! Alerts: the problems of a swarm that need a person, and the decision when to report them.

mod jobs;
mod ledger;
mod nodes;
mod reboots;
mod releases;
mod routes;
mod services;
#[cfg(test)]
mod tests;
mod volumes;

use crate::bind_mounts::stack_of;
use crate::plan::diagnose_service;
use crate::store::Store;
pub use ledger::{AlertTimes, record_in_ledger};
pub use nodes::node_subjects;
pub use routes::observe_outages;
use skep_model::Timestamp;
use skep_model::alerts::AlertLedger;
use skep_model::id::ServiceId;
use skep_model::task::HEALTH_OUTPUT_SEPARATOR;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How many lines of `service why` an alert quotes.
const CAUSES_MAX: usize = 2;
const CAUSE_LENGTH_MAX: usize = 400;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AlertKind {
    DeployFailed,
    CrashLoop,
    BelowReplicas,
    CannotRestart,
    JobFailed,
    JobStuck,
    RouteFailing,
    TunnelBroken,
    TunnelNarrow,
    TunnelUnencrypted,
    DnsRecords,
    NodeLost,
    QuorumAtRisk,
    DiskFull,
    BackupFailed,
    BackupOverdue,
    DrillFailed,
    StandbyUnusable,
    StandbySlow,
    Failover,
    StaleDirectory,
    Certificate,
}

impl AlertKind {
    /// Returns the name that users see, and that the ledger stores.
    pub fn name(self) -> &'static str {
        match self {
            Self::DeployFailed => "deploy-failed",
            Self::CrashLoop => "crash-loop",
            Self::BelowReplicas => "below-replicas",
            Self::CannotRestart => "cannot-restart",
            Self::JobFailed => "job-failed",
            Self::JobStuck => "job-stuck",
            Self::RouteFailing => "route-failing",
            Self::TunnelBroken => "tunnel-broken",
            Self::TunnelNarrow => "tunnel-narrow",
            Self::TunnelUnencrypted => "tunnel-unencrypted",
            Self::DnsRecords => "dns-records",
            Self::NodeLost => "node-lost",
            Self::QuorumAtRisk => "quorum-at-risk",
            Self::DiskFull => "disk-full",
            Self::BackupFailed => "backup-failed",
            Self::BackupOverdue => "backup-overdue",
            Self::DrillFailed => "drill-failed",
            Self::StandbyUnusable => "standby-unusable",
            Self::StandbySlow => "standby-slow",
            Self::Failover => "failover",
            Self::StaleDirectory => "stale-directory",
            Self::Certificate => "certificate",
        }
    }

    /// Whether those who deploy a stack can act on it. The other kinds need an administrator.
    fn is_for_team(self) -> bool {
        matches!(
            self,
            Self::DeployFailed
                | Self::CrashLoop
                | Self::BelowReplicas
                | Self::CannotRestart
                | Self::JobFailed
                | Self::JobStuck
                | Self::RouteFailing
        )
    }

    /// Returns the key that identifies the alert of this kind about `subject`.
    pub fn key(self, subject: &str) -> String {
        format!("{}/{subject}", self.name())
    }
}

/// A problem that exists now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Alert {
    pub kind: AlertKind,
    /// Such as `service web`.
    pub subject: String,
    /// A sentence that stays true for as long as the problem lasts.
    pub title: String,
    pub cause: String,
    /// What to run next.
    pub command: String,
    /// How long the problem must last before it is reported.
    pub delay: Duration,
    /// Whether routine work, such as a reboot, explains the problem. Its delay begins when that no longer holds.
    pub is_expected: bool,
    /// Tells a problem from an earlier one of the same subject, such as the previous failed deploy. Unset for a state.
    pub occurred_at: Timestamp,
    /// The service whose diagnosis [`explain`] adds to the cause. That runs the planners, so it is not done in advance.
    pub diagnosed: Option<ServiceId>,
}

impl Alert {
    /// Creates an alert without a delay. Its title is the subject followed by `predicate`.
    pub fn new(kind: AlertKind, subject: String, predicate: &str, cause: String, command: String) -> Self {
        let title = format!("{subject} {predicate}");
        Self {
            kind,
            subject,
            title,
            cause,
            command,
            delay: Duration::ZERO,
            is_expected: false,
            occurred_at: Timestamp::NEVER,
            diagnosed: None,
        }
    }
}

/// The problems of a swarm at one instant.
#[derive(Debug, Clone, Default)]
pub struct Observation {
    /// By key.
    pub alerts: BTreeMap<String, Alert>,
    /// The keys of alerts that may or may not apply, as during an update. They are neither raised nor resolved.
    pub undecided: BTreeSet<String>,
    /// The subject of every service, job, stack and node, with its stack or an empty name.
    subjects: BTreeMap<String, String>,
    /// The subjects in forks. Things are meant to break there.
    unwatched: BTreeSet<String>,
}

impl Observation {
    pub fn add(&mut self, alert: Alert) {
        if !self.unwatched.contains(&alert.subject) {
            self.alerts.insert(alert.kind.key(&alert.subject), alert);
        }
    }

    /// Returns the stack that the subject of an alert belongs to, or an empty name.
    pub fn stack_of(&self, subject: &str) -> &str {
        self.subjects.get(subject).map_or("", String::as_str)
    }

    fn is_removed(&self, subject: &str) -> bool {
        matches!(subject.split_once(' '), Some(("service" | "job" | "stack" | "node", _)))
            && !self.subjects.contains_key(subject)
    }

    pub fn leave_undecided(&mut self, kind: AlertKind, subject: &str) {
        self.undecided.insert(kind.key(subject));
    }

    /// Returns the alerts, and the reported lack of replicas of each service whose update has yet to show whether it helps.
    pub fn with_reported_undecided(&self, ledger: &AlertLedger) -> BTreeMap<String, Alert> {
        let mut all = self.alerts.clone();
        for subject in self.subjects.keys() {
            let key = AlertKind::BelowReplicas.key(subject);
            let is_open = self.undecided.contains(&key) && ledger.reported_at(&key).is_some();
            if is_open && !self.alerts.contains_key(&AlertKind::CrashLoop.key(subject)) {
                let command = format!("skep service why {}", subject.trim_start_matches("service "));
                let cause = "its tasks are being replaced".to_owned();
                all.insert(
                    key,
                    Alert::new(AlertKind::BelowReplicas, subject.clone(), "lacks replicas", cause, command),
                );
            }
        }
        all
    }
}

/// Finds the problems that the store shows.
pub fn observe(store: &Store, now: Timestamp) -> Observation {
    let mut found = Observation::default();
    found.unwatched.extend(store.forks().map(|(name, _)| format!("stack {name}")));
    for service in store.services().filter(|service| store.fork_of(&service.spec.labels).is_some()) {
        found.unwatched.extend([services::subject(service), jobs::subject(service)]);
    }
    nodes::observe_nodes(store, now, &mut found);
    let in_releases = releases::observe_releases(store, now, &mut found);
    for service in store.services().filter(|service| !service.pending_delete) {
        services::observe_service(store, service, in_releases.contains(&service.id), now, &mut found);
        routes::observe_settings(store, service, &mut found);
        let stack = stack_of(&service.spec);
        for subject in [services::subject(service), jobs::subject(service), format!("stack {stack}")] {
            found.subjects.insert(subject, stack.to_owned());
        }
        volumes::observe_bind_mounts(store, service, &mut found);
        volumes::observe_excluded_data(store, service, &mut found);
        volumes::observe_backups(store, service, now, &mut found);
        volumes::observe_drill(store, service, &mut found);
    }
    volumes::observe_standbys(store, now, &mut found);
    reboots::expect_consequences(store, now, &mut found);
    found
}

/// Returns an alert with its complete cause, in one line of limited length.
pub fn explain(store: &Store, alert: &Alert, now: Timestamp) -> Alert {
    let mut parts = vec![alert.cause.clone()];
    if let Some(service) = alert.diagnosed.as_ref().and_then(|id| store.service(id.as_str())) {
        let mut diagnosis = diagnose_service(store, service, now);
        // A failing backup or certificate order is not why tasks fail, and would displace the real cause.
        diagnosis
            .causes
            .retain(|line| line.split_once(": ").is_none_or(|(topic, _)| !service.troubles.contains_key(topic)));
        let of_tasks = diagnosis.tasks.into_iter().map(|task| format!("{}: {}", task.name, task.reason));
        let lines = if diagnosis.causes.is_empty() { of_tasks.collect() } else { diagnosis.causes };
        // The title says so already.
        let repeated = if alert.kind == AlertKind::CrashLoop { "crash loop: " } else { "" };
        parts.extend(lines.iter().take(CAUSES_MAX).map(|line| line.strip_prefix(repeated).unwrap_or(line).to_owned()));
    }
    // The output of a health check belongs to the user's program, and must not leave the swarm.
    let parts = parts.iter().filter_map(|part| part.split(HEALTH_OUTPUT_SEPARATOR).next());
    let joined = parts.filter(|part| !part.is_empty()).collect::<Vec<_>>().join("; ");
    let printable = joined.chars().map(|character| if character.is_control() { ' ' } else { character });
    Alert { cause: printable.take(CAUSE_LENGTH_MAX).collect(), ..alert.clone() }
}

fn format_time(at: Timestamp) -> String {
    at.to_chrono().format("%Y-%m-%d %H:%M:%S UTC").to_string()
}
