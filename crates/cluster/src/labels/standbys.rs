//! Parses the labels that ask for a standby and for automatic failover.

use crate::labels::lookup::{non_empty_label, parse_choice_label, parse_choice_or_default, parse_label_or_default};
pub(crate) use skep_settings::{FAILOVER, STANDBY};
use skep_settings::{FAILOVER_MAX_AGE, STANDBY_INTERVAL};
use std::collections::BTreeMap;
use std::time::Duration;

const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The age of a standby includes the time in which the swarm notices the loss of a node, 15 s by default.
const DETECTION_ALLOWANCE: Duration = Duration::from_secs(20);

/// A service's settings for its standby.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StandbyPolicy {
    /// The desired time between two snapshots.
    pub interval: Duration,
    /// If failover is automatic, the greatest age that the standby may have when the loss of the node is noticed.
    pub automatic_max_age: Option<Duration>,
}

impl StandbyPolicy {
    /// Returns the longest interval that slow pauses may cause. A standby that has missed one update is then still
    /// young enough for an automatic failover.
    pub fn interval_max(&self) -> Duration {
        let half_of = |max_age: Duration| max_age.saturating_sub(DETECTION_ALLOWANCE) / 2;
        self.automatic_max_age.map_or(Duration::MAX, half_of).max(self.interval)
    }
}

/// Parses a service's standby settings, or returns `None` if it has no standby.
///
/// # Errors
/// A label is malformed, or the labels contradict each other.
pub fn parse_standby_policy(labels: &BTreeMap<String, String>) -> Result<Option<StandbyPolicy>, String> {
    if non_empty_label(labels, STANDBY).is_none() && non_empty_label(labels, FAILOVER).is_none() {
        return Ok(None);
    }
    let has_standby = parse_choice_label(labels, STANDBY, &[("1", true), ("0", false)])?.unwrap_or(false);
    let is_automatic = parse_choice_or_default(labels, FAILOVER, &[("auto", true), ("manual", false)])?;
    if is_automatic && !has_standby {
        return Err(format!(
            "label {FAILOVER}: automatic failover needs a standby: set {STANDBY}=1, or {FAILOVER}=manual"
        ));
    }
    let duration = |key| {
        let parse = |value: &str| skep_units::duration::parse(value).filter(|duration| *duration >= INTERVAL_MIN);
        parse_label_or_default(labels, key, "a time of 1s or more, such as 30s or 5m", parse)
    };
    let interval = duration(STANDBY_INTERVAL)?;
    let max_age = duration(FAILOVER_MAX_AGE)?;
    let usual_age = interval.saturating_add(DETECTION_ALLOWANCE);
    if is_automatic && max_age < usual_age {
        return Err(format!(
            "label {FAILOVER_MAX_AGE}: {}s would prevent failovers to a healthy standby: set at least {}s, which is \
             the interval plus the time to notice a lost node",
            max_age.as_secs(),
            usual_age.as_secs()
        ));
    }
    Ok(has_standby.then(|| StandbyPolicy { interval, automatic_max_age: is_automatic.then_some(max_age) }))
}
