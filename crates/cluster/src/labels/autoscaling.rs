//! Parses the labels that ask for autoscaling.

use crate::labels::lookup::{non_empty_label, parse_label, parse_label_or_default};
use skep_settings::{
    AUTOSCALE_CPU, AUTOSCALE_DELAY, AUTOSCALE_MAX, AUTOSCALE_MIN, AUTOSCALE_REQUESTS, AUTOSCALING_SETTINGS,
};
use std::collections::BTreeMap;
use std::time::Duration;

const REPLICAS_MAX: u64 = 10_000;
const DELAY_MIN: Duration = Duration::from_secs(5);
const DELAY_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// A service's settings for autoscaling.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AutoscalePolicy {
    pub min: u64,
    pub max: u64,
    /// The CPU usage per replica, in percent of its limit, of its reservation, or else of one CPU.
    pub cpu_percent: Option<u64>,
    /// The concurrent requests per replica.
    pub requests: Option<u64>,
    /// How long the load must stay low before replicas are removed.
    pub delay: Duration,
}

impl AutoscalePolicy {
    pub(crate) fn describe(&self) -> String {
        let cpu = self.cpu_percent.map(|percent| format!("{percent}% CPU"));
        let requests = self.requests.map(|count| format!("{count} concurrent requests"));
        let targets = cpu.into_iter().chain(requests).collect::<Vec<_>>().join(" and ");
        let targets = if targets.is_empty() { targets } else { format!(", for at most {targets} per replica") };
        format!("autoscaled between {} and {} replicas{targets}", self.min, self.max)
    }
}

/// Parses a service's autoscaling settings, or returns `None` if it has none.
///
/// # Errors
/// A label is malformed or missing, or the labels contradict each other.
pub(crate) fn parse_policy(labels: &BTreeMap<String, String>) -> Result<Option<AutoscalePolicy>, String> {
    if AUTOSCALING_SETTINGS.iter().all(|setting| non_empty_label(labels, setting.label).is_none()) {
        return Ok(None);
    }
    let count = |key, least: u64| {
        let parse = |value: &str| value.parse().ok().filter(|count| (least..=REPLICAS_MAX).contains(count));
        parse_label_or_default(labels, key, &format!("a whole number from {least} to {REPLICAS_MAX}"), parse)
    };
    let optional_count = |key| non_empty_label(labels, key).map(|_| count(key, 1)).transpose();
    let percent = |value: &str| value.trim_end_matches('%').trim().parse().ok().filter(|it| (1..=100).contains(it));
    let duration = |value: &str| skep_units::duration::parse(value).filter(|it| (DELAY_MIN..=DELAY_MAX).contains(it));
    let min = count(AUTOSCALE_MIN, 0)?;
    let cpu_percent = parse_label(labels, AUTOSCALE_CPU, "a percentage from 1% to 100%", percent)?;
    let requests = optional_count(AUTOSCALE_REQUESTS)?;
    let delay = parse_label_or_default(labels, AUTOSCALE_DELAY, "a time from 5s to 168h, such as 10m", duration)?;
    let has_target = cpu_percent.is_some() || requests.is_some();
    let max = match optional_count(AUTOSCALE_MAX)? {
        Some(max) => max,
        None if min == 0 && !has_target => 1,
        None => {
            return Err(format!("label {AUTOSCALE_MAX} is missing: give the most replicas that the service may have"));
        }
    };
    if min > max {
        return Err(format!("label {AUTOSCALE_MIN}: {min} is more than the {AUTOSCALE_MAX} of {max}"));
    }
    if max > min.max(1) && !has_target {
        return Err(format!(
            "label {AUTOSCALE_MAX} needs a target: set {AUTOSCALE_CPU}, such as 70%, or {AUTOSCALE_REQUESTS}, \
             such as 20"
        ));
    }
    Ok(Some(AutoscalePolicy { min, max, cpu_percent, requests, delay }))
}
