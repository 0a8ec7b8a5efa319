//! Times and durations as Go prints them.

use crate::value::{StringerValue, Value};
use chrono::{DateTime, Datelike as _, FixedOffset, Local, SecondsFormat, Timelike as _};
use std::sync::Arc;

/// Converts RFC 3339 text to a time value that prints as in Go. Other text stays a string.
pub(crate) fn parse_time_value(text: &str) -> Value {
    DateTime::parse_from_rfc3339(text).map_or_else(
        |_| Value::new_string(text),
        |at| new_stringer_value(format_go_time(&at), Value::new_string(text), "time.Time"),
    )
}

fn new_stringer_value(text: String, plain: Value, kind: &'static str) -> Value {
    Value::Shown(Arc::new(StringerValue { text, plain, kind }))
}

/// Looks up a method of a time or duration value.
pub(crate) fn look_up_method(of: &Arc<StringerValue>, name: &str) -> Option<Value> {
    let of = Arc::clone(of);
    if name == "String" {
        return Some(Value::new_string(&of.text));
    }
    match &of.plain {
        Value::Int(nanoseconds) => look_up_duration_method(*nanoseconds, name),
        Value::Text(text) => look_up_time_method(DateTime::parse_from_rfc3339(text).ok()?, name),
        _ => None,
    }
}

#[expect(clippy::cast_precision_loss, reason = "Go's methods lose it too")]
fn look_up_duration_method(nanoseconds: i128, name: &str) -> Option<Value> {
    Some(match name {
        "Nanoseconds" => Value::Int(nanoseconds),
        "Milliseconds" => Value::Int(nanoseconds / 1_000_000),
        "Seconds" => Value::Float(nanoseconds as f64 / 1e9),
        "Minutes" => Value::Float(nanoseconds as f64 / 6e10),
        "Hours" => Value::Float(nanoseconds as f64 / 3.6e12),
        _ => return None,
    })
}

fn look_up_time_method(at: DateTime<FixedOffset>, name: &str) -> Option<Value> {
    Some(match name {
        "Unix" => Value::Int(at.timestamp().into()),
        "UnixNano" => Value::Int(at.timestamp_nanos_opt()?.into()),
        "Year" => Value::Int(at.year().into()),
        "Day" => Value::Int(at.day().into()),
        "UTC" => parse_time_value(&at.to_utc().to_rfc3339_opts(SecondsFormat::AutoSi, true)),
        "Local" => parse_time_value(&at.with_timezone(&Local).to_rfc3339_opts(SecondsFormat::AutoSi, true)),
        "Format" => Value::Method(Arc::new(move |arguments| match arguments {
            [Value::Text(layout)] => Ok(Value::from(format_with_layout(&at, layout))),
            _ => Err("wrong number of args for Format: want 1, a layout".into()),
        })),
        _ => return None,
    })
}

/// Formats a time with a Go layout string, such as `2006-01-02 15:04:05`.
fn format_with_layout(at: &DateTime<FixedOffset>, layout: &str) -> String {
    const PARTS: [(&str, &str); 23] = [
        ("January", "%B"),
        ("Jan", "%b"),
        ("Monday", "%A"),
        ("Mon", "%a"),
        ("MST", "%Z"),
        ("2006", "%Y"),
        ("-07:00", "%:z"),
        ("-0700", "%z"),
        ("Z07:00", "%:z"),
        (".000000000", "%.9f"),
        (".000000", "%.6f"),
        (".000", "%.3f"),
        (".999999999", "%.f"),
        ("01", "%m"),
        ("02", "%d"),
        ("03", "%I"),
        ("04", "%M"),
        ("05", "%S"),
        ("06", "%y"),
        ("15", "%H"),
        ("PM", "%p"),
        ("_2", "%e"),
        ("2", "%-d"),
    ];
    let mut out = String::new();
    let mut rest = layout;
    while let Some(first) = rest.chars().next() {
        let Some((sample, part)) = PARTS.iter().find(|(sample, _)| rest.starts_with(sample)) else {
            out.push(first);
            rest = &rest[first.len_utf8()..];
            continue;
        };
        rest = &rest[sample.len()..];
        match (*sample, at.offset().local_minus_utc()) {
            ("Z07:00", 0) => out.push('Z'),
            ("MST", 0) => out.push_str("UTC"),
            ("MST", _) => out.push_str(&at.format("%z").to_string()),
            _ => out.push_str(&at.format(part).to_string()),
        }
    }
    out
}

/// Formats a time as Go does: `2026-12-22 09:32:11.5 +0000 UTC`.
pub fn format_go_time(at: &DateTime<FixedOffset>) -> String {
    let nanoseconds = format!("{:09}", at.nanosecond());
    let fraction = match nanoseconds.trim_end_matches('0') {
        "" => String::new(),
        digits => format!(".{digits}"),
    };
    let zone = if at.offset().local_minus_utc() == 0 { "UTC".to_owned() } else { at.format("%z").to_string() };
    format!("{}{fraction} {} {zone}", at.format("%Y-%m-%d %H:%M:%S"), at.format("%z"))
}

/// Creates a duration value from nanoseconds, which prints as `1m30s`.
pub fn new_duration_value(nanoseconds: i64) -> Value {
    new_stringer_value(
        skep_units::duration::format_go_duration(nanoseconds),
        Value::Int(nanoseconds.into()),
        "time.Duration",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layouts_are_samples() {
        let at = DateTime::parse_from_rfc3339("2026-03-04T15:06:07.5Z").unwrap();
        assert_eq!(format_with_layout(&at, "2006-01-02T15:04:05Z07:00 Mon Jan _2"), "2026-03-04T15:06:07Z Wed Mar  4");
        assert_eq!(format_go_time(&at), "2026-03-04 15:06:07.5 +0000 UTC");
    }
}
