//! Parses and formats durations like Go's `time` package and Docker's tables.

use std::time::Duration;

const SECOND: u64 = 1_000_000_000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
/// Maximum number of fractional digits that can affect the result, for units up to a week.
const FRACTION_DIGITS_MAX: usize = 18;

/// Parses `1h2m3.5s`, `100ms` or `0`. Rejects a sign, and durations beyond Go's limit of 292 years.
pub fn parse(text: &str) -> Option<Duration> {
    parse_ns(text).map(|nanoseconds| Duration::from_nanos(nanoseconds.unsigned_abs()))
}

/// Parses a duration like [`parse`], but returns nanoseconds, as the Engine API uses.
pub fn parse_ns(text: &str) -> Option<i64> {
    parse_and_sum_components(text, go_unit_to_nanos)
}

/// Parses a duration like [`parse_ns`], and also accepts the days (`d`) and weeks (`w`) of Compose files.
pub fn parse_ns_with_days(text: &str) -> Option<i64> {
    parse_and_sum_components(text, |name| match name {
        "d" => Some(24 * HOUR),
        "w" => Some(7 * 24 * HOUR),
        _ => go_unit_to_nanos(name),
    })
}

fn go_unit_to_nanos(name: &str) -> Option<u64> {
    match name {
        "ns" => Some(1),
        // The micro sign, and the Greek letter.
        "us" | "\u{b5}s" | "\u{3bc}s" => Some(1_000),
        "ms" => Some(1_000_000),
        "s" => Some(SECOND),
        "m" => Some(MINUTE),
        "h" => Some(HOUR),
        _ => None,
    }
}

fn parse_and_sum_components(text: &str, unit_of: fn(&str) -> Option<u64>) -> Option<i64> {
    if text == "0" {
        return Some(0);
    }
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut rest = text;
    let mut total = 0_i64;
    loop {
        let (number, after) = rest.split_at(rest.find(|c| !is_numeric(c))?);
        let (unit, after) = after.split_at(after.find(is_numeric).unwrap_or(after.len()));
        total = total.checked_add(decimal_to_nanos(number, unit_of(unit)?)?)?;
        if after.is_empty() {
            return Some(total);
        }
        rest = after;
    }
}

/// Converts a decimal such as `4.35` to nanoseconds, where `unit` is the number of nanoseconds per unit. Uses integer
/// arithmetic, because in floating point `4.35s` would come out one nanosecond short.
fn decimal_to_nanos(number: &str, unit: u64) -> Option<i64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let fraction = &fraction[..fraction.len().min(FRACTION_DIGITS_MAX)];
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    (digits.checked_mul(unit.into())? / 10_u128.pow(fraction.len() as u32)).try_into().ok()
}

/// Formats nanoseconds as Go does: `1h0m0s`, `1.5s`, `-500ms`.
pub fn format_go_duration(nanoseconds: i64) -> String {
    let sign = if nanoseconds < 0 { "-" } else { "" };
    let length = nanoseconds.unsigned_abs();
    let seconds = format!("{}.{:09}", length % MINUTE / SECOND, length % SECOND);
    let seconds = seconds.trim_end_matches('0').trim_end_matches('.');
    match length {
        0 => "0s".into(),
        1..MINUTE => format!("{sign}{:?}", Duration::from_nanos(length)),
        MINUTE..HOUR => format!("{sign}{}m{seconds}s", length / MINUTE),
        _ => format!("{sign}{}h{}m{seconds}s", length / HOUR, length % HOUR / MINUTE),
    }
}

/// Formats a duration as `docker ps` does: `5 minutes`, `About an hour`.
pub fn format_human_readable(duration: Duration) -> String {
    let seconds = duration.as_secs();
    // Hours are rounded; the other units are truncated.
    let hours = seconds.saturating_add(1800) / 3600;
    match (seconds, hours / 24) {
        (0, _) => "Less than a second".into(),
        (1, _) => "1 second".into(),
        (2..60, _) => format!("{seconds} seconds"),
        (60..120, _) => "About a minute".into(),
        (120..3600, _) => format!("{} minutes", seconds / 60),
        _ if hours == 1 => "About an hour".into(),
        (_, ..2) => format!("{hours} hours"),
        (_, days @ 2..14) => format!("{days} days"),
        (_, days @ 14..60) => format!("{} weeks", days / 7),
        (_, days @ 60..730) => format!("{} months", days / 30),
        (_, days) => format!("{} years", days / 365),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_durations_parse_to_the_nanosecond() {
        for printed in ["0s", "7ns", "1.5µs", "500ms", "4.35s", "1m10s", "1m0.001s", "1h0m0s", "26h2m3.5s"] {
            assert_eq!(format_go_duration(parse_ns(printed).unwrap()), printed);
        }
        assert_eq!(format_go_duration(i64::MIN), "-2562047h47m16.854775808s");
        assert_eq!(parse("1.5h.5s"), Some(Duration::from_millis(5_400_500)));
        assert_eq!(parse("0"), Some(Duration::ZERO));
        assert_eq!(parse_ns_with_days("1w1d"), parse_ns("192h"));
    }

    #[test]
    fn other_text_is_refused() {
        for bad in ["", "5", "s", ".s", "1.2.3s", "-1s", "1 s", "1d", "1s5", "2562048h", "1é"] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn tables_round_hours_only() {
        let words = [0, 119, 3599, 5399, 5400, 48 * 3600, 14 * 86_400, 60 * 86_400, 730 * 86_400];
        let expected =
            "Less than a second,About a minute,59 minutes,About an hour,2 hours,2 days,2 weeks,2 months,2 years";
        assert_eq!(words.map(Duration::from_secs).map(format_human_readable).join(","), expected);
    }
}
