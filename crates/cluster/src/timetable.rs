//! Times in cron's notation, in a time zone.

use croner::Cron;
use jiff::tz::{TimeZone, TimeZoneDatabase};
use skep_model::Timestamp;
use std::sync::LazyLock;
use std::time::Duration;

/// Longer than any pattern that lists each minute of the hour.
const PATTERN_LENGTH_MAX: usize = 1024;

static ZONES: LazyLock<TimeZoneDatabase> = LazyLock::new(TimeZoneDatabase::bundled);

/// A checked pattern.
///
/// When daylight saving skips a fixed time, its run comes right after the gap; when it repeats one, the run comes
/// once. Patterns with `*` for the hour follow elapsed time through both.
#[derive(Debug, Clone)]
pub struct Timetable(Times);

#[derive(Debug, Clone)]
enum Times {
    Cron(Box<Cron>, TimeZone),
    /// Seconds between two times, counted from the epoch.
    Every(i64),
}

impl Timetable {
    /// Reads five fields, six with seconds first, `@daily` and its kin, or `@every 90m`. A prefix `CRON_TZ=ZONE`
    /// outweighs `zone`; without both it is UTC.
    ///
    /// # Errors
    /// The reason, for the user.
    pub fn parse(pattern: &str, zone: &str) -> Result<Self, String> {
        if pattern.len() > PATTERN_LENGTH_MAX {
            return Err(format!("a schedule has at most {PATTERN_LENGTH_MAX} characters"));
        }
        let pattern = pattern.trim().trim_matches(['"', '\'']);
        let prefixed = ["CRON_TZ=", "TZ="].iter().find_map(|prefix| pattern.strip_prefix(prefix)?.split_once(' '));
        let (zone, pattern) = prefixed.unwrap_or((zone, pattern));
        let zone = match zone {
            "" => TimeZone::UTC,
            name => ZONES.get(name).map_err(|_| format!("{name:?} is no time zone: name one such as Europe/Berlin"))?,
        };
        if let Some(span) = pattern.strip_prefix("@every ") {
            let seconds = skep_units::duration::parse(span.trim()).and_then(|span| i64::try_from(span.as_secs()).ok());
            let seconds = seconds.filter(|seconds| *seconds > 0);
            return seconds
                .map(|seconds| Self(Times::Every(seconds)))
                .ok_or_else(|| format!("{span:?} is not 1s or more"));
        }
        let advice = "write minute, hour, day, month and weekday, as in \"0 3 * * *\"";
        let cron = pattern.parse::<Cron>().map_err(|error| format!("{pattern:?}: {error}; {advice}"))?;
        Ok(Self(Times::Cron(Box::new(cron), zone)))
    }

    /// Returns the first time later than `at`; `None` if there is none, as for the 30th of February.
    pub fn after(&self, at: Timestamp) -> Option<Timestamp> {
        let seconds = match &self.0 {
            Times::Every(period) => (at.as_secs() / period + 1).checked_mul(*period)?,
            Times::Cron(cron, zone) => {
                let from = jiff::Timestamp::from_second(at.as_secs()).ok()?.to_zoned_datetime(zone.clone());
                cron.find_next_occurrence(&from, false).ok()?.timestamp().as_second()
            }
        };
        Some(Timestamp(0).plus(Duration::from_secs(u64::try_from(seconds).ok()?))).filter(|next| *next > at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(pattern: &str, zone: &str, from: &str, count: usize) -> Vec<String> {
        let timetable = Timetable::parse(pattern, zone).unwrap();
        let all = std::iter::successors(Timestamp::parse_rfc3339(from), |at| timetable.after(*at));
        all.skip(1).take(count).map(Timestamp::to_rfc3339).collect()
    }

    #[test]
    fn a_fixed_time_runs_once_on_both_days_of_daylight_saving() {
        let spring = times("30 2 * * *", "Europe/Berlin", "2027-03-26T12:00:00Z", 3);
        assert_eq!(spring, ["2027-03-27T01:30:00Z", "2027-03-28T01:00:00Z", "2027-03-29T00:30:00Z"]);
        let autumn = times("30 2 * * *", "Europe/Berlin", "2027-10-29T12:00:00Z", 3);
        assert_eq!(autumn, ["2027-10-30T00:30:00Z", "2027-10-31T00:30:00Z", "2027-11-01T01:30:00Z"]);
        // A leader that comes in the repeated hour.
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
            let next = Timetable::parse(&pattern, "Europe/Berlin").ok().and_then(|times| times.after(Timestamp(at)));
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
        assert!(Timetable::parse("daily", "").unwrap_err().contains("0 3 * * *"));
        assert!(Timetable::parse("@daily", "Berlin").unwrap_err().contains("Europe/Berlin"));
        assert!(Timetable::parse("@every 1ms", "").is_err());
    }
}
