//! Decides which backups expire, for every source and destination. Nothing here deletes: the destinations do, after
//! they have tried to write a backup. In a repository, `skep_restic` applies the [`RetentionPolicy`].

use crate::CHECK_TOPIC;
use crate::messages::NodeBackupRequest;
use crate::series::{VolumeBackupSeries, format_backup_timestamp};
use skep_engine::Engine;
use skep_manager::VolumeBackupPlan;
use skep_model::Timestamp;
use skep_model::service::Service;
use skep_restic::RetentionPolicy;
use std::collections::BTreeSet;

/// Returns which backups a restic repository keeps.
pub(crate) fn retention_policy(plan: &VolumeBackupPlan) -> RetentionPolicy {
    let periods = plan.repository.as_ref().map(|plan| (plan.keep_daily, plan.keep_weekly, plan.keep_monthly));
    let (daily, weekly, monthly) = periods.unwrap_or_default();
    RetentionPolicy { last: plan.keep, daily, weekly, monthly }
}

/// Returns which backups of its series a repository keeps once `backup` is written. Limited identities have their own
/// series, without daily, weekly or monthly backups.
pub(crate) fn policy_after_volume_backup(plan: &VolumeBackupPlan, backup: &NodeBackupRequest) -> RetentionPolicy {
    if backup.is_of_identity {
        return RetentionPolicy { last: plan.keep, ..RetentionPolicy::default() };
    }
    retention_policy(plan)
}

/// Returns `None`, so that nothing expires, if the swarm's new backup lacks images. An earlier backup may be the only
/// one that has them.
pub(crate) fn policy_after_swarm_backup(
    plan: &VolumeBackupPlan,
    missing_image_warnings: &[String],
) -> Option<RetentionPolicy> {
    missing_image_warnings.is_empty().then(|| retention_policy(plan))
}

/// Whether a service's repository may be cleaned up after a failed backup. If its check has failed, the oldest backups
/// may be the only whole ones.
pub(crate) fn may_free_space_after_failure(service: &Service) -> bool {
    !service.troubles.contains_key(CHECK_TOPIC)
}

/// Returns how many tars of each volume remain, counting that of `backup` even if it was not written. After a failure,
/// only backups beyond a lowered limit go, which makes room in a full destination for the next attempt.
#[must_use]
pub fn tars_to_keep(backup: &NodeBackupRequest, is_written: bool) -> usize {
    if is_written { backup.keep } else { backup.keep.saturating_add(1) }
}

impl NodeBackupRequest {
    /// Returns, for each volume, the time range in which old backups are allowed to be deleted. The range starts no
    /// earlier than the volume's last restore, so backups from before the restore are kept.
    ///
    /// This is computed on the volume's node and not on the leader. The leader learns of a restore only from the node's
    /// next report, and a backup could run before that.
    #[must_use]
    pub fn series_since_restore(&self, engine: &Engine) -> Vec<VolumeBackupSeries> {
        let adjust = |series: &VolumeBackupSeries| {
            let restored_at =
                engine.find_volume_on_this_host(&series.volume).map_or(Timestamp::NEVER, |volume| volume.restored_at);
            VolumeBackupSeries { since: series.since.max(restored_at), ..series.clone() }
        };
        self.series.iter().map(adjust).collect()
    }
}

impl VolumeBackupSeries {
    /// Counts the files that a failed backup has left without those of the replica's other volumes. They are kept beyond
    /// the limit, or they would push out the complete backups. `file_names` has the files of `all` its series.
    #[must_use]
    pub fn count_incomplete(&self, all: &[Self], file_names: &[String]) -> usize {
        let times = |series: &Self| -> BTreeSet<&str> {
            file_names.iter().filter_map(|name| series.timestamp_in_file_name(name)).collect()
        };
        let others: Vec<BTreeSet<&str>> = all.iter().map(times).collect();
        // A volume that was added later is missing from no earlier backup.
        let lacks =
            |other: &BTreeSet<&str>, time: &str| other.first().is_some_and(|it| *it < time) && !other.contains(time);
        times(self).into_iter().filter(|time| others.iter().any(|other| lacks(other, time))).count()
    }

    /// Selects the files to remove so that `keep` backups remain, including the one just written at time `at`. Files
    /// of a later time are neither removed nor counted, because it is unknown which of the two clocks was wrong.
    pub fn expired_files<'a>(
        &self,
        file_names: impl IntoIterator<Item = &'a str>,
        at: Timestamp,
        keep: usize,
    ) -> BTreeSet<&'a str> {
        let since = format_backup_timestamp(self.since);
        let newest = format_backup_timestamp(at);
        let is_rotated = |name: &&str| {
            self.timestamp_in_file_name(name).is_some_and(|time| time > since.as_str() && time < newest.as_str())
        };
        let others: BTreeSet<&str> = file_names.into_iter().filter(is_rotated).collect();
        others.into_iter().rev().skip(keep.saturating_sub(1)).collect()
    }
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
    fn the_halves_of_failed_backups_are_counted_and_the_time_before_a_new_volume_is_not() {
        let all = ["db.1.data", "db.1.wal"].map(|name| VolumeBackupSeries { name: name.into(), ..Default::default() });
        let mut names = Vec::from_iter((1..=5).map(|number| all[0].file_name(day(number))));
        names.extend([2, 3].map(|number| all[1].file_name(day(number))));
        assert_eq!(all.each_ref().map(|series| series.count_incomplete(&all, &names)), [2, 0]);
    }

    #[test]
    fn backups_from_the_future_are_neither_removed_nor_counted() {
        assert!(expired_days(Timestamp::NEVER, 1, 2).is_empty());
        assert_eq!(expired_days(Timestamp::NEVER, 4, 2), [1, 2]);
    }
}
