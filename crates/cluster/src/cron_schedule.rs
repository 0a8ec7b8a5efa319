//! Cron schedules with time zones.

mod cron_syntax;

use croner::Cron;
use jiff::tz::{TimeZone, TimeZoneDatabase};
use skep_model::Timestamp;
use skep_model::feature_level::FeatureLevel;
use std::sync::LazyLock;
use std::time::Duration;

/// Maximum pattern length, enough to list every minute of the hour.
const PATTERN_LENGTH_MAX: usize = 1024;

/// The first skep version that accepts the extended cron syntax, which [`cron_syntax::rewrite_to_plain_cron`] rewrites.
const EXTENDED_SYNTAX_LEVEL: FeatureLevel = FeatureLevel(0, 4);

static ZONES: LazyLock<TimeZoneDatabase> = LazyLock::new(TimeZoneDatabase::bundled);

/// A parsed cron pattern.
///
/// If a daylight saving change skips a scheduled time, the job runs right after the gap. If the change repeats a
/// scheduled time, the job runs only once. Patterns with `*` for the hour keep their regular interval through both
/// changes.
#[derive(Debug, Clone)]
pub struct CronSchedule(CronOrInterval);

#[derive(Debug, Clone)]
enum CronOrInterval {
    Cron(Box<Cron>, TimeZone),
    /// A fixed interval in seconds, aligned to the Unix epoch.
    Every(i64),
}

impl CronSchedule {
    /// Parses a cron pattern: five fields, six fields with seconds first, a descriptor such as `@daily`, or an interval
    /// such as `@every 90m`. The time zone comes from a `CRON_TZ=ZONE` prefix, else from `zone`, and is UTC by default.
    /// A new pattern from a user must also pass [`CronSchedule::validate_new_pattern`].
    ///
    /// # Errors
    /// The pattern or zone is invalid. The message is for the user.
    pub fn parse(pattern: &str, zone: &str) -> Result<Self, String> {
        if pattern.len() > PATTERN_LENGTH_MAX {
            return Err(format!("a schedule has at most {PATTERN_LENGTH_MAX} characters"));
        }
        // Stored patterns keep their meaning, because only those that were not readable are rewritten.
        Self::parse_v0_3_syntax(pattern, zone)
            .or_else(|_| Self::parse_v0_3_syntax(&cron_syntax::rewrite_to_plain_cron(pattern), zone))
    }

    /// Validates a cron pattern that a user submits. This is stricter than parsing, so that patterns that are already
    /// stored keep running.
    ///
    /// # Errors
    /// The pattern is malformed, or would run at other times than it appears to.
    pub(crate) fn validate_new_pattern(pattern: &str, zone: &str) -> Result<(), String> {
        let timetable = Self::parse(pattern, zone)?;
        cron_syntax::reject_misleading_pattern(pattern)?;
        match timetable.next_run_after(Timestamp(0)) {
            Some(_) => Ok(()),
            None => Err(format!("{pattern:?} names no time that will come: check its day and month")),
        }
    }

    /// Returns the oldest `major.minor` version of skep that can parse this cron pattern.
    pub(crate) fn min_version_for_pattern(pattern: &str) -> FeatureLevel {
        let is_rewritten = Self::parse_v0_3_syntax(pattern, "").is_err() && Self::parse(pattern, "").is_ok();
        if is_rewritten { EXTENDED_SYNTAX_LEVEL } else { FeatureLevel::INVENTORIES }
    }

    /// Parses a cron pattern, accepting only the syntax that skep 0.3 accepts.
    fn parse_v0_3_syntax(pattern: &str, zone: &str) -> Result<Self, String> {
        let pattern = pattern.trim().trim_matches(['"', '\'']);
        let prefixed = ["CRON_TZ=", "TZ="].iter().find_map(|prefix| pattern.strip_prefix(prefix)?.split_once(' '));
        let (zone, pattern) = prefixed.unwrap_or((zone, pattern));
        let zone = match zone {
            "" => TimeZone::UTC,
            name => {
                ZONES.get(name).map_err(|_| format!("{name:?} is not a time zone: name one such as Europe/Berlin"))?
            }
        };
        if let Some(span) = pattern.strip_prefix("@every ") {
            let seconds = skep_units::duration::parse(span.trim()).and_then(|span| i64::try_from(span.as_secs()).ok());
            let seconds = seconds.filter(|seconds| *seconds > 0);
            return seconds.map(|seconds| Self(CronOrInterval::Every(seconds))).ok_or_else(|| {
                format!("{span:?} is not a duration of 1s or more: write one such as 90s, 1h30m or 1d")
            });
        }
        let advice = "write minute, hour, day, month and weekday, as in \"0 3 * * *\"";
        let unreadable = |reason: String| format!("{pattern:?}: {}; {advice}", reason.trim_end_matches('.'));
        let cron = pattern.parse::<Cron>().map_err(|error| unreadable(error.to_string()))?;
        Ok(Self(CronOrInterval::Cron(Box::new(cron), zone)))
    }

    /// Returns the first scheduled time after `at`, or `None` if there is none, as for February 30.
    pub fn next_run_after(&self, at: Timestamp) -> Option<Timestamp> {
        let seconds = match &self.0 {
            CronOrInterval::Every(period) => (at.as_secs() / period + 1).checked_mul(*period)?,
            CronOrInterval::Cron(cron, zone) => {
                let from = jiff::Timestamp::from_second(at.as_secs()).ok()?.to_zoned_datetime(zone.clone());
                cron.find_next_occurrence(&from, false).ok()?.timestamp().as_second()
            }
        };
        Some(Timestamp(0).saturating_add(Duration::from_secs(u64::try_from(seconds).ok()?))).filter(|next| *next > at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(pattern: &str, zone: &str, from: &str, count: usize) -> Vec<String> {
        let timetable = CronSchedule::parse(pattern, zone).unwrap();
        let all = std::iter::successors(Timestamp::parse_rfc3339(from), |at| timetable.next_run_after(*at));
        all.skip(1).take(count).map(Timestamp::to_rfc3339).collect()
    }

    #[test]
    fn a_fixed_time_runs_once_on_both_days_of_daylight_saving() {
        let spring = times("30 2 * * *", "Europe/Berlin", "2027-03-26T12:00:00Z", 3);
        assert_eq!(spring, ["2027-03-27T01:30:00Z", "2027-03-28T01:00:00Z", "2027-03-29T00:30:00Z"]);
        let autumn = times("30 2 * * *", "Europe/Berlin", "2027-10-29T12:00:00Z", 3);
        assert_eq!(autumn, ["2027-10-30T00:30:00Z", "2027-10-31T00:30:00Z", "2027-11-01T01:30:00Z"]);
        // A leader that takes over during the repeated hour.
        assert_eq!(times("30 2 * * *", "Europe/Berlin", "2027-10-31T01:10:00Z", 1), ["2027-11-01T01:30:00Z"]);
    }

    #[test]
    fn an_hourly_job_runs_in_every_elapsed_hour() {
        let autumn = times("0 * * * *", "Europe/Berlin", "2027-10-30T23:30:00Z", 3);
        assert_eq!(autumn, ["2027-10-31T00:00:00Z", "2027-10-31T01:00:00Z", "2027-10-31T02:00:00Z"]);
        let spring = times("0 * * * *", "Europe/Berlin", "2027-03-27T23:30:00Z", 3);
        assert_eq!(spring, ["2027-03-28T00:00:00Z", "2027-03-28T01:00:00Z", "2027-03-28T02:00:00Z"]);
    }

    proptest::proptest! {
        #[test]
        fn any_pattern_is_refused_or_leads_forward(
            pattern in "(([*?L#W,/-]|[0-9]{1,2}|mon|jan){1,3} ){4,5}[*0-7]|@every [0-9]{1,20}[smh]|\\PC*",
            at in 0..i64::MAX,
        ) {
            let next = CronSchedule::parse(&pattern, "Europe/Berlin").ok().and_then(|times| times.next_run_after(Timestamp(at)));
            assert!(next.is_none_or(|next| next > Timestamp(at)));
        }
    }

    #[test]
    fn the_notations_of_crontab_and_swarm_cronjob_are_read() {
        for (pattern, first) in [
            ("@daily", "2027-01-02T00:00:00Z"),
            ("*/15 * * * * *", "2027-01-01T10:00:15Z"),
            ("@every 1h", "2027-01-01T11:00:00Z"),
            ("\"0 3 * * mon\"", "2027-01-04T03:00:00Z"),
            ("CRON_TZ=Asia/Tokyo 0 0 * * *", "2027-01-01T15:00:00Z"),
        ] {
            assert_eq!(times(pattern, "", "2027-01-01T10:00:00.5Z", 1), [first], "{pattern}");
        }
        assert_eq!(times("0 0 30 2 *", "", "2027-01-01T10:00:00Z", 1), [""; 0]);
        assert!(CronSchedule::parse("daily", "").unwrap_err().contains("0 3 * * *"));
        assert!(CronSchedule::parse("@daily", "Berlin").unwrap_err().contains("Europe/Berlin"));
        assert!(CronSchedule::parse("@every 1ms", "").is_err());
    }

    #[test]
    fn the_spellings_of_robfig_cron_are_read() {
        // The first of January 2027 is a Friday.
        for (pattern, first, second) in [
            ("0/30 * * * * *", "01T10:00:30", "01T10:01:00"),
            ("5/20,7 * * * *", "01T10:05:00", "01T10:07:00"),
            ("? 0/30 ? ? ? ?", "01T10:00:01", "01T10:00:02"),
            ("0 0 12 ? JAN Mon-Fri", "01T12:00:00", "04T12:00:00"),
            ("0 0 * * mon/2", "04T00:00:00", "06T00:00:00"),
            ("0 0 1/10 jan/6 *", "11T00:00:00", "21T00:00:00"),
            ("@every 1d", "02T00:00:00", "03T00:00:00"),
            ("'@every 1h30m'", "01T10:30:00", "01T12:00:00"),
            ("@midnight", "02T00:00:00", "03T00:00:00"),
            ("\" TZ=Asia/Tokyo\t@daily \"", "01T15:00:00", "02T15:00:00"),
            ("CRON_TZ=\"Asia/Tokyo\"  '0 0/12 * * *'", "01T15:00:00", "02T03:00:00"),
            ("\\\"0 3 * * *\\\"", "02T03:00:00", "03T03:00:00"),
        ] {
            let expected = [first, second].map(|time| format!("2027-01-{time}Z"));
            assert_eq!(times(pattern, "", "2027-01-01T10:00:00.5Z", 2), expected, "{pattern}");
            assert_eq!(CronSchedule::validate_new_pattern(pattern, ""), Ok(()), "{pattern}");
        }
        assert_eq!(
            ["*/30 * * * *", "0/30 * * * *"].map(CronSchedule::min_version_for_pattern),
            [FeatureLevel(0, 3), FeatureLevel(0, 4)]
        );
    }

    #[test]
    fn a_pattern_that_would_not_do_what_it_says_is_refused_but_still_read() {
        for (pattern, advice) in [
            ("*/90 * * * *", "@every 90m"),
            ("0/120 * * * * *", "@every 120s"),
            ("TZ=UTC 0 0-23/36 * * *", "@every 36h"),
            ("0 0 */45 * *", "@every 45d"),
            ("0 0 1 */18 *", "12"),
            ("0 0 * * */14", "@every 14d"),
            ("@every 1500ms", "whole seconds"),
            ("0 0 31 2 *", "no time that will come"),
        ] {
            assert!(CronSchedule::validate_new_pattern(pattern, "").unwrap_err().contains(advice), "{pattern}");
            assert!(CronSchedule::parse(pattern, "").is_ok(), "{pattern}");
        }
        for pattern in ["*/60 * * * *", "0 */24 * * *", "*/45 * * * *"] {
            assert_eq!(CronSchedule::validate_new_pattern(pattern, ""), Ok(()), "{pattern}");
        }
    }
}
