//! Parses the labels that ask for autoscaling.

use crate::label_lookup::{non_empty_label, parse_label};
use std::collections::BTreeMap;
use std::time::Duration;

const MIN: &str = "skep.autoscale-min";
const MAX: &str = "skep.autoscale-max";
const CPU: &str = "skep.autoscale-cpu";
const REQUESTS: &str = "skep.autoscale-requests";
const DELAY: &str = "skep.autoscale-delay";
pub(crate) const LABELS: [&str; 5] = [MIN, MAX, CPU, REQUESTS, DELAY];

const REPLICAS_MAX: u64 = 10_000;
const DELAY_DEFAULT: Duration = Duration::from_secs(300);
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
    if LABELS.iter().all(|key| non_empty_label(labels, key).is_none()) {
        return Ok(None);
    }
    let count = |key, least: u64| {
        let parse = |value: &str| value.parse().ok().filter(|count| (least..=REPLICAS_MAX).contains(count));
        parse_label(labels, key, &format!("a whole number from {least} to {REPLICAS_MAX}"), parse)
    };
    let percent = |value: &str| value.trim_end_matches('%').trim().parse().ok().filter(|it| (1..=100).contains(it));
    let duration = |value: &str| skep_units::duration::parse(value).filter(|it| (DELAY_MIN..=DELAY_MAX).contains(it));
    let min = count(MIN, 0)?.unwrap_or(1);
    let cpu_percent = parse_label(labels, CPU, "a percentage from 1% to 100%", percent)?;
    let requests = count(REQUESTS, 1)?;
    let delay = parse_label(labels, DELAY, "a time from 5s to 168h, such as 10m", duration)?.unwrap_or(DELAY_DEFAULT);
    let has_target = cpu_percent.is_some() || requests.is_some();
    let max = match count(MAX, 1)? {
        Some(max) => max,
        None if min == 0 && !has_target => 1,
        None => return Err(format!("label {MAX} is missing: give the most replicas that the service may have")),
    };
    if min > max {
        return Err(format!("label {MIN}: {min} is more than the {MAX} of {max}"));
    }
    if max > min.max(1) && !has_target {
        return Err(format!("label {MAX} needs a target: set {CPU}, such as 70%, or {REQUESTS}, such as 20"));
    }
    Ok(Some(AutoscalePolicy { min, max, cpu_percent, requests, delay }))
}
