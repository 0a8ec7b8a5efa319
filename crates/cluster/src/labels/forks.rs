//! Parses the settings of forks and drills.

use super::lookup::{non_empty_label, parse_choice_label};
use crate::cron_schedule::CronSchedule;
use skep_model::fork::{Replacements, parse_allowed_destinations};
use skep_model::service::{ServiceMode, ServiceSpec};
use skep_settings::{BACKUP_DRILL, FORK_ALLOW, FORK_ORDER, FORK_REPLACE, FORK_SKIP, SCHEDULE_ZONE, STOPPED_REPLICAS};
use std::collections::BTreeMap;

type Labels = BTreeMap<String, String>;

pub(crate) fn validate_fork_labels(labels: &Labels) -> Result<(), String> {
    parse_choice_label(labels, FORK_SKIP, &[("true", true), ("false", false)])?;
    Replacements::parse(non_empty_label(labels, FORK_REPLACE).unwrap_or_default())?;
    parse_allowed_destinations(non_empty_label(labels, FORK_ALLOW).unwrap_or_default())?;
    parse_drill_schedule(labels).map(drop)
}

pub(crate) fn parse_drill_schedule(labels: &Labels) -> Result<Option<CronSchedule>, String> {
    let zone = non_empty_label(labels, SCHEDULE_ZONE).unwrap_or_default();
    let parsed = non_empty_label(labels, BACKUP_DRILL).map(|pattern| CronSchedule::parse(pattern, zone));
    parsed.transpose().map_err(|reason| format!("label {BACKUP_DRILL}: {reason}"))
}

/// Returns the turn of a service that sleeps and wakes with its fork.
pub(crate) fn wake_order(spec: &ServiceSpec) -> Option<u32> {
    let ServiceMode::Replicated { replicas } = spec.mode else { return None };
    let is_stopped = replicas == 0 && spec.labels.contains_key(STOPPED_REPLICAS);
    non_empty_label(&spec.labels, FORK_ORDER).filter(|_| !is_stopped)?.parse().ok()
}
