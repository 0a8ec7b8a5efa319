//! Formats times, IDs and long strings the way Docker does.

use chrono::{DateTime, Local, SecondsFormat, Utc};
use skep_units::duration;
pub(crate) use skep_units::text::{short_id, truncate_with_ellipsis};
use std::time::Duration;

/// Formats an age in seconds in words. A negative age counts as zero.
fn format_age(seconds: i64) -> String {
    duration::format_human_readable(Duration::from_secs(seconds.try_into().unwrap_or(0)))
}

/// Formats an RFC 3339 time like `2 minutes ago`. Returns an empty string for an unset time.
pub(crate) fn format_time_ago(text: &str, now: DateTime<Utc>) -> String {
    match DateTime::parse_from_rfc3339(text) {
        Ok(at) if at.timestamp() > 0 => format!("{} ago", format_age((now - at.with_timezone(&Utc)).num_seconds())),
        _ => String::new(),
    }
}

/// Formats an RFC 3339 time like `2026-11-24 04:05:32.043089871 +0000 utc`.
pub(crate) fn format_pretty_timestamp(text: &str) -> String {
    match DateTime::parse_from_rfc3339(text) {
        Ok(at) => at.with_timezone(&Utc).format("%Y-%m-%d %H:%M:%S%.f +0000 utc").to_string(),
        Err(_) => text.to_owned(),
    }
}

/// Formats an RFC 3339 time like `2026-11-24 04:05:32.5 +0000 UTC`, as lists show it.
pub(crate) fn format_go_time(text: &str) -> String {
    DateTime::parse_from_rfc3339(text).map_or_else(|_| text.to_owned(), |at| skep_gotemplate::format_go_time(&at))
}

/// Formats Unix seconds in Go's default time format, in the local time zone.
pub(crate) fn unix_seconds_to_go_time(at: i64) -> String {
    let at = DateTime::from_timestamp(at, 0).unwrap_or_default().with_timezone(&Local);
    skep_gotemplate::format_go_time(&at.fixed_offset())
}

/// Formats Unix seconds like `2026-11-24T04:05:32Z`, in the local time zone.
pub(crate) fn unix_seconds_to_rfc3339(at: i64) -> String {
    let at = DateTime::from_timestamp(at, 0).unwrap_or_default().with_timezone(&Local);
    at.to_rfc3339_opts(SecondsFormat::Secs, true)
}

/// Formats Unix seconds like `2 minutes ago`.
pub(crate) fn format_unix_time_ago(at: i64, now: DateTime<Utc>) -> String {
    if at <= 0 { "N/A".into() } else { format!("{} ago", format_age(now.timestamp() - at)) }
}
