//! Which backups expire: the policy for a repository, and the naming and rotation of tars.

use serde::{Deserialize, Serialize};
use skep_manager::VolumeBackupPlan;
use skep_model::Timestamp;
use skep_restic::RetentionPolicy;
use std::collections::BTreeSet;

const EXTENSION: &str = ".tar.zst";
/// The timestamp format in backup names, where `0` matches any digit. These timestamps sort lexicographically.
const TIME_PATTERN: &str = "00000000T000000Z";

/// Returns which backups a restic repository keeps.
pub(crate) fn retention_policy(plan: &VolumeBackupPlan) -> RetentionPolicy {
    let periods = plan.repository.as_ref().map(|plan| (plan.keep_daily, plan.keep_weekly, plan.keep_monthly));
    let (daily, weekly, monthly) = periods.unwrap_or_default();
    RetentionPolicy { last: plan.keep, daily, weekly, monthly }
}

/// The successive backups of one volume of one service replica.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct VolumeBackupSeries {
    pub volume: String,
    /// The name that the backup files start with, made of the service, replica number and volume, such as `db.1.data`.
    pub name: String,
    /// The time at which this series of backups begins. Older backup files with the same name prefix hold a previous
    /// volume's data, so they are neither deleted nor counted towards the number to keep. File names record only whole
    /// seconds, so a backup from the same second as `since` counts as older.
    pub since: Timestamp,
}

impl VolumeBackupSeries {
    /// Returns the prefix shared by all file names of the series.
    #[must_use]
    pub fn file_name_prefix(&self) -> String {
        format!("{}@", self.name)
    }

    #[must_use]
    pub fn file_name(&self, at: Timestamp) -> String {
        format!("{}{}{EXTENSION}", self.file_name_prefix(), format_backup_timestamp(at))
    }

    /// Whether a file is a backup of this series.
    #[must_use]
    pub fn includes_file(&self, file_name: &str) -> bool {
        self.timestamp_in_file_name(file_name).is_some()
    }

    /// Selects the files to remove so that `keep` backups remain, including the one just written at time `at`.
    pub fn expired_files<'a>(
        &self,
        file_names: impl IntoIterator<Item = &'a str>,
        at: Timestamp,
        keep: usize,
    ) -> BTreeSet<&'a str> {
        let since = format_backup_timestamp(self.since);
        let newest = format_backup_timestamp(at);
        let is_rotated =
            |name: &&str| self.timestamp_in_file_name(name).is_some_and(|time| time > since.as_str() && time != newest);
        let others: BTreeSet<&str> = file_names.into_iter().filter(is_rotated).collect();
        others.into_iter().rev().skip(keep.saturating_sub(1)).collect()
    }

    /// Whether a file is a backup of any volume of the replica whose names begin with `prefix`, such as `db.1.`.
    #[must_use]
    pub fn is_file_of_replica(file_name: &str, prefix: &str) -> bool {
        file_name.starts_with(prefix) && file_name.ends_with(EXTENSION)
    }

    fn timestamp_in_file_name<'a>(&self, file_name: &'a str) -> Option<&'a str> {
        let time = file_name.strip_prefix(&self.file_name_prefix())?.strip_suffix(EXTENSION)?;
        let fits = |(byte, wanted): (u8, u8)| if wanted == b'0' { byte.is_ascii_digit() } else { byte == wanted };
        (time.len() == TIME_PATTERN.len() && time.bytes().zip(TIME_PATTERN.bytes()).all(fits)).then_some(time)
    }
}

fn format_backup_timestamp(at: Timestamp) -> String {
    at.to_chrono().format("%Y%m%dT%H%M%SZ").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn day(number: u32) -> Timestamp {
        Timestamp::parse_rfc3339(&format!("2027-01-{number:02}T03:00:00.5Z")).unwrap()
    }

    /// Given backups for days 1 to 6, returns the days that expire after the backup of day `newest`.
    fn expired_days(since: Timestamp, newest: u32, keep: usize) -> Vec<u32> {
        let series = VolumeBackupSeries { name: "db.1.data".into(), since, ..VolumeBackupSeries::default() };
        let names: Vec<String> = (1..=6).map(|number| series.file_name(day(number))).collect();
        let expired = series.expired_files(names.iter().map(String::as_str), day(newest), keep);
        (1..=6).filter(|number| expired.contains(series.file_name(day(*number)).as_str())).collect()
    }

    #[test]
    fn backups_of_an_earlier_volume_are_neither_removed_nor_counted() {
        assert_eq!(expired_days(Timestamp::NEVER, 6, 2), [1, 2, 3, 4]);
        assert_eq!(expired_days(day(2), 6, 2), [3, 4]);
        assert_eq!(expired_days(day(3), 6, 2), [4], "a backup of the same second may be the earlier volume's");
        assert!(expired_days(day(3), 6, 3).is_empty());
    }

    #[test]
    fn the_backup_just_written_stays_also_when_the_clock_was_set_back() {
        assert_eq!(expired_days(Timestamp::NEVER, 1, 2), [2, 3, 4, 5]);
    }

    #[test]
    fn only_names_that_a_backup_gets_belong_to_a_series() {
        let series = VolumeBackupSeries { name: "db.1.data".into(), ..VolumeBackupSeries::default() };
        assert_eq!(series.file_name(day(1)), "db.1.data@20270101T030000Z.tar.zst");
        assert!(series.includes_file("db.1.data@20270101T030000Z.tar.zst"));
        for other in [
            "db.1.data@before-the-crash.tar.zst",
            "db.1.data2@20270101T030000Z.tar.zst",
            "db.1.data@20270101T030000Z.tar.zst.partial",
        ] {
            assert!(!series.includes_file(other), "{other}");
        }
    }
}
