//! Decides which backups have expired.

use crate::backup_list::Backup;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// How many backups to keep. A backup stays if any of the rules keeps it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RetentionPolicy {
    pub last: usize,
    /// The number of days whose last backup stays. Only days with a backup count, and they begin at midnight UTC.
    pub daily: usize,
    /// The same for weeks, which begin on Monday.
    pub weekly: usize,
    pub monthly: usize,
}

impl RetentionPolicy {
    /// Selects the backups that are too many even without a new one, in the series that `swarm` has last written to for
    /// each replica. `backups` must be sorted by time. Those of identities have a policy of their own.
    pub(crate) fn exceeding<'a>(&self, backups: &'a [Backup], swarm: &str) -> Vec<&'a Backup> {
        let own = backups.iter().filter(|backup| backup.swarm.as_deref() == Some(swarm) && !backup.is_of_identity());
        let newest: BTreeMap<&str, &Backup> = own.map(|backup| (backup.replica.as_str(), backup)).collect();
        newest.into_values().flat_map(|backup| self.expired(backups, backup)).collect()
    }

    /// Selects the backups that expire now that `written` exists. Only those of the same swarm, replica, volumes and
    /// series are counted or removed, so the backups of an empty replacement never push out those of the earlier volume.
    pub(crate) fn expired<'a>(&self, backups: &'a [Backup], written: &'a Backup) -> Vec<&'a Backup> {
        let is_predecessor = |backup: &&Backup| {
            (&backup.replica, &backup.volumes, &backup.series) == (&written.replica, &written.volumes, &written.series)
                && backup.swarm == written.swarm
                && backup.id != written.id
        };
        let mut series: Vec<&Backup> = backups.iter().filter(is_predecessor).collect();
        series.sort_by_key(|backup| Reverse(backup.time));
        // The new backup counts as the newest even if the clock was set back.
        series.insert(0, written);
        let mut is_kept: Vec<bool> = (0..series.len()).map(|position| position < self.last.max(1)).collect();
        for (count, format) in [(self.daily, "%F"), (self.weekly, "%G-%V"), (self.monthly, "%Y-%m")] {
            let period =
                |(position, backup): (usize, &&Backup)| (position, backup.time.to_chrono().format(format).to_string());
            let mut last_of_periods: Vec<(usize, String)> = series.iter().enumerate().map(period).collect();
            last_of_periods.dedup_by(|older, newer| older.1 == newer.1);
            for (position, _) in last_of_periods.into_iter().take(count) {
                is_kept[position] = true;
            }
        }
        series.into_iter().zip(is_kept).filter(|(_, is_kept)| !is_kept).map(|(backup, _)| backup).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::Timestamp;
    use std::time::Duration;

    /// Returns the backup that is made `number` times twelve hours after the start of Friday, 1 January 2027.
    fn backup(number: u64) -> Backup {
        let start = Timestamp::parse_rfc3339("2027-01-01T03:00:00Z").unwrap();
        let time = start.saturating_add(Duration::from_secs(number * 12 * 3600));
        Backup { id: time.to_chrono().format("%m-%d %H").to_string(), time, ..Backup::default() }
    }

    #[test]
    fn the_last_backup_of_each_day_week_and_month_survives_every_round() {
        let policy = RetentionPolicy { last: 2, daily: 3, weekly: 3, monthly: 3 };
        let mut backups = Vec::new();
        for written in (0..2 * 100).map(backup) {
            backups.push(written.clone());
            let expired: Vec<Backup> = policy.expired(&backups, &written).into_iter().cloned().collect();
            backups.retain(|backup| !expired.contains(backup));
        }
        let kept: Vec<&str> = backups.iter().map(|backup| backup.id.as_str()).collect();
        let expected = ["02-28 15", "03-28 15", "03-31 15", "04-04 15", "04-08 15", "04-09 15", "04-10 03", "04-10 15"];
        assert_eq!(kept, expected);
    }

    #[test]
    fn backups_of_other_replicas_volumes_and_series_are_neither_removed_nor_counted() {
        let backups = [
            backup(0),
            backup(1),
            Backup { replica: "db.2".into(), ..backup(2) },
            Backup { volumes: vec!["wal".into()], ..backup(3) },
            Backup { series: Some("earlier".into()), ..backup(4) },
            backup(5),
        ];
        let policy = RetentionPolicy { last: 2, ..RetentionPolicy::default() };
        assert_eq!(policy.expired(&backups, &backups[5]), [&backups[0]]);
    }

    #[test]
    fn without_a_new_backup_only_the_swarms_present_series_is_cut_to_size() {
        let of = |number, swarm: &str, series: &str| Backup {
            swarm: Some(swarm.into()),
            series: Some(series.into()),
            ..backup(number)
        };
        let backups = [
            of(0, "own", "earlier"),
            of(1, "own", "earlier"),
            of(2, "own", "present"),
            of(3, "other", "present"),
            of(4, "own", "present"),
            of(5, "own", "present=identity"),
            of(6, "own", "present=identity"),
        ];
        assert_eq!(RetentionPolicy { last: 1, ..RetentionPolicy::default() }.exceeding(&backups, "own"), [&backups[2]]);
        assert!(RetentionPolicy { last: 2, ..RetentionPolicy::default() }.exceeding(&backups, "own").is_empty());
    }

    #[test]
    fn the_backup_just_written_stays_also_when_the_clock_was_set_back() {
        let backups = [backup(0), backup(1), backup(2)];
        assert_eq!(RetentionPolicy::default().expired(&backups, &backups[0]), [&backups[2], &backups[1]]);
    }
}
