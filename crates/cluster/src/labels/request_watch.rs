//! Parses the label that lengthens the watch of a release's requests, or turns it off.

use crate::labels::lookup::parse_label;
use skep_model::service::Service;
use skep_settings::REQUEST_WATCH;
use std::collections::BTreeMap;
use std::time::Duration;

const HOLD_SUSPICIOUS_MAX: Duration = Duration::from_secs(30);
const LENGTH_MAX: Duration = Duration::from_secs(3600);

/// Returns the least time for which requests are watched, which is zero by default, or `None` if the watch is off.
///
/// # Errors
/// The label is malformed.
pub(crate) fn parse_watch_length(labels: &BTreeMap<String, String>) -> Result<Option<Duration>, String> {
    let parse = |value: &str| match value {
        // Some YAML tools rewrite `off` as `false`.
        "off" | "false" => Some(Duration::ZERO),
        _ => skep_units::duration::parse(value).filter(|length| *length <= LENGTH_MAX),
    };
    Ok(match parse_label(labels, REQUEST_WATCH, "off, or a time of up to 1h, such as 2m", parse)? {
        None => Some(Duration::ZERO),
        Some(length) if length.is_zero() => None,
        Some(length) => Some(length),
    })
}

/// Returns the longest hold of a watch for which the user has asked for `length`.
pub(crate) fn hold_max(length: Duration) -> Duration {
    length.max(HOLD_SUSPICIOUS_MAX)
}

pub(crate) fn watch_length(service: &Service) -> Option<Duration> {
    parse_watch_length(&service.spec.labels).ok().flatten()
}
