//! Decides whether `latest` or a time may mean a backup that a listing lacks. After a volume has moved, its backups can
//! be in the directories of several nodes, and a bucket may list a new object only after a while.

use skep_model::{Error, Result, Timestamp};
use skep_restic::{Backup, BackupSelector};
use std::collections::BTreeMap;

/// What is known about a service's backups besides those of one listing.
#[derive(Debug, Default)]
pub(crate) struct UnlistedBackups {
    pub(crate) other_nodes: Vec<OtherNode>,
    pub(crate) absent_nodes: Vec<AbsentNode>,
    pub(crate) is_bucket: bool,
    /// Whether the service has written backups to the listed repository.
    pub(crate) is_known_repository: bool,
    pub(crate) is_replicated_job: bool,
    /// Unset if the service has been created again, and has made no backup since.
    pub(crate) last_backup_at: Timestamp,
    /// The time of each replica's last backup to a directory. Its volumes keep that when the service is removed.
    pub(crate) last_backups_by_replica: BTreeMap<String, Timestamp>,
}

/// A node that has listed the backups in its own directory.
#[derive(Debug)]
pub(crate) struct OtherNode {
    pub(crate) hostname: String,
    pub(crate) backups: Vec<Backup>,
}

/// A node that has written backups to a directory, and is down, removed or unreadable.
#[derive(Debug)]
pub(crate) struct AbsentNode {
    pub(crate) hostname: String,
    /// Whether its repository is neither the one that was listed, nor a copy of it.
    pub(crate) has_own_repository: bool,
}

impl UnlistedBackups {
    /// Fails if `selector` may mean a later backup than `chosen`, which is one of `listed`. With `volume`, only the
    /// backups of that volume count.
    pub(crate) fn require_best_choice(
        &self,
        listed: &[Backup],
        chosen: &Backup,
        selector: &BackupSelector,
        volume: Option<&str>,
    ) -> Result<()> {
        let mut reasons = self.describe_nodes_with(|other| {
            self.is_same_replica(&other.replica, &chosen.replica) && is_better_choice(other, chosen, selector, volume)
        });
        reasons.extend(match selector {
            BackupSelector::Latest => self.describe_last_backup(listed),
            BackupSelector::NotAfter(second) => self.describe_gap(listed, chosen, *second),
            BackupSelector::IdPrefix(_) => None,
        });
        if reasons.is_empty() {
            reasons.extend(self.describe_missing_backup(listed, &chosen.replica, selector));
        }
        if reasons.is_empty() {
            return Ok(());
        }
        let reasons = reasons.join("; ");
        Err(Error::conflict(format!(
            "{reasons}; for the one of {}, give its ID {:.8}",
            format_time(chosen.time),
            chosen.id
        )))
    }

    /// Says where a replica of `listed` has, or may have, a later backup. `listed` has the oldest first.
    pub(crate) fn describe_later_backups(&self, listed: &[Backup]) -> Vec<String> {
        let mut messages = self.describe_nodes_with(|other| {
            let newest = listed.iter().rfind(|backup| self.is_same_replica(&backup.replica, &other.replica));
            newest.map_or(listed.is_empty(), |newest| other.time > newest.time)
        });
        messages.extend(self.describe_last_backup(listed));
        messages
    }

    /// Returns a message for each other node that has a backup for which `is_later` holds.
    fn describe_nodes_with(&self, is_later: impl Fn(&Backup) -> bool) -> Vec<String> {
        let nodes = self.other_nodes.iter().filter(|node| node.backups.iter().any(&is_later));
        let hosts = nodes.map(|node| &node.hostname);
        hosts.map(|host| format!("node {host} has a later backup: list or restore it with --node {host}")).collect()
    }

    /// Says where the service's last backup may be, if no node has listed it.
    fn describe_last_backup(&self, listed: &[Backup]) -> Option<String> {
        if !self.last_backup_at.is_set() {
            return self.describe_absent_nodes("a later backup", |_| true);
        }
        let elsewhere = self.other_nodes.iter().flat_map(|node| &node.backups);
        if listed.iter().chain(elsewhere).any(|backup| self.is_last(backup)) {
            return None;
        }
        let time = format_time(self.last_backup_at);
        if self.is_bucket {
            return Some(format!(
                "the bucket does not list the backup of {time}, which was removed or may appear later"
            ));
        }
        let lost = format!("the repository lacks the last backup, of {time}: it was removed, or this is an older copy");
        self.describe_absent_nodes(&format!("the last backup, of {time},"), |_| true)
            .or_else(|| self.is_known_repository.then_some(lost))
    }

    /// Says where a backup may be that is later than `chosen`, but not later than `second`, and that no node has listed.
    fn describe_gap(&self, listed: &[Backup], chosen: &Backup, second: i64) -> Option<String> {
        if chosen.time.as_secs() == second || self.is_last(chosen) {
            return None;
        }
        let may_mean_last = match self.is_bucket {
            true => self.last_backup_at.as_secs() <= second,
            // A node with a copy of the repository may have added any number of backups to it.
            false => listed.iter().all(|backup| backup.time.as_secs() < second),
        };
        let last = self.describe_last_backup(listed).filter(|_| may_mean_last);
        // Nodes that share a directory must not block each other's restores. A copy looks the same, and gets a warning.
        last.or_else(|| {
            self.describe_absent_nodes("a backup that is closer to that time", |node| node.has_own_repository)
        })
    }

    /// Says that no node has listed the last backup of `replica`, if `selector` asks for more than they have.
    fn describe_missing_backup(&self, listed: &[Backup], replica: &str, selector: &BackupSelector) -> Option<String> {
        let (_, at) = self.last_backups_by_replica.iter().find(|(name, _)| self.is_same_replica(name, replica))?;
        let all = listed.iter().chain(self.other_nodes.iter().flat_map(|node| &node.backups));
        let own = all.filter(|backup| self.is_same_replica(&backup.replica, replica));
        let newest = own.map(|backup| backup.time).max()?;
        let wants_later = match selector {
            BackupSelector::Latest => true,
            BackupSelector::NotAfter(second) => newest.as_secs() < *second,
            BackupSelector::IdPrefix(_) => false,
        };
        (wants_later && newest < *at).then(|| {
            format!(
                "the repository lacks the last backup of {replica}, of {}: it was removed, or written to another \
                 destination",
                format_time(*at)
            )
        })
    }

    /// Names the nodes that have, or may have, backups which `listed` lacks.
    pub(crate) fn describe_all(&self, listed: &[Backup]) -> Vec<String> {
        let is_unlisted = |backup: &Backup| listed.iter().all(|known| known.id != backup.id);
        let nodes = self.other_nodes.iter().filter(|node| node.backups.iter().any(is_unlisted));
        let hosts = nodes.map(|node| &node.hostname);
        hosts
            .map(|host| format!("node {host} has other backups: list or restore them with --node {host}"))
            .chain(self.describe_absent_nodes("other backups", |_| true))
            .collect()
    }

    fn describe_absent_nodes(&self, what: &str, counts: impl Fn(&AbsentNode) -> bool) -> Option<String> {
        let nodes = self.absent_nodes.iter().filter(|node| counts(node));
        let hosts = Vec::from_iter(nodes.map(|node| node.hostname.as_str())).join(" or ");
        (!hosts.is_empty()).then(|| format!("{what} may be on node {hosts}, which is down, removed or unreadable"))
    }

    /// The first replica of a job has no number, and is named after the node that it is on at the time.
    fn is_same_replica(&self, one: &str, other: &str) -> bool {
        let has_no_number =
            |replica: &str| replica.rsplit_once('.').is_some_and(|(_, end)| end.parse::<u64>().is_err());
        one == other || (self.is_replicated_job && has_no_number(one) && has_no_number(other))
    }

    fn is_last(&self, backup: &Backup) -> bool {
        self.last_backup_at.is_set() && backup.time >= self.last_backup_at
    }
}

/// Whether `other` is a later backup than `chosen`, and `selector` allows it.
fn is_better_choice(other: &Backup, chosen: &Backup, selector: &BackupSelector, volume: Option<&str>) -> bool {
    let is_allowed = match selector {
        BackupSelector::Latest => true,
        BackupSelector::NotAfter(second) => other.time.as_secs() <= *second,
        BackupSelector::IdPrefix(_) => false,
    };
    let has_volume = volume.is_none_or(|volume| other.volumes.iter().any(|name| name == volume));
    is_allowed && has_volume && other.time > chosen.time
}

fn format_time(time: Timestamp) -> String {
    time.to_chrono().format("%F %T UTC").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repository::BackupListing;

    fn backup(day: u32) -> Backup {
        let time = Timestamp::parse_rfc3339(&format!("2027-01-{day:02}T03:00:00Z")).unwrap();
        let id = format!("{day:02}abcdef");
        Backup { id, time, replica: "db.1".into(), volumes: vec!["data".into()], ..Backup::default() }
    }

    /// The listing has backups of the 2nd and the 6th.
    fn listing(unlisted: UnlistedBackups) -> BackupListing {
        BackupListing { backups: vec![backup(2), backup(6)], is_readable: true, unlisted, ..BackupListing::default() }
    }

    fn on_other_node(backup: Backup) -> UnlistedBackups {
        let other_nodes = vec![OtherNode { hostname: "h2".into(), backups: vec![backup] }];
        UnlistedBackups { other_nodes, ..UnlistedBackups::default() }
    }

    fn with_absent_node(has_own_repository: bool, last_backup_at: Timestamp) -> UnlistedBackups {
        let absent_nodes = vec![AbsentNode { hostname: "h2".into(), has_own_repository }];
        UnlistedBackups { absent_nodes, last_backup_at, ..UnlistedBackups::default() }
    }

    /// Returns which of these are refused: `latest`, the 3rd, 5th, 7th and 9th, the first backup's second, and its ID.
    fn refused_choices(unlisted: UnlistedBackups) -> Vec<&'static str> {
        let listing = listing(unlisted);
        let choices = [
            ("latest", "latest"),
            ("3rd", "2027-01-03"),
            ("5th", "2027-01-05"),
            ("7th", "2027-01-07"),
            ("9th", "2027-01-09"),
            ("second", "2027-01-02T03:00:00Z"),
            ("id", "02abcdef"),
        ];
        choices.into_iter().filter(|(_, wanted)| listing.select(wanted).is_err()).map(|(name, _)| name).collect()
    }

    #[test]
    fn only_a_later_backup_that_the_user_may_mean_stops_a_restore() {
        assert_eq!(refused_choices(on_other_node(backup(4))), ["5th"]);
        assert_eq!(refused_choices(on_other_node(backup(8))), ["latest", "9th"]);
        assert_eq!(refused_choices(on_other_node(backup(6))), [""; 0], "nodes may mount the same directory");
        assert_eq!(refused_choices(on_other_node(Backup { replica: "db.2".into(), ..backup(8) })), [""; 0]);
        let of_other_volume = on_other_node(Backup { volumes: vec!["wal".into()], ..backup(8) });
        assert!(of_other_volume.require_best_choice(&[], &backup(6), &BackupSelector::Latest, Some("data")).is_ok());
    }

    #[test]
    fn a_listing_lacks_a_later_backup_only_of_its_own_replicas() {
        let count = |other, listed: &[Backup]| on_other_node(other).describe_later_backups(listed).len();
        assert_eq!(count(backup(8), &[backup(6)]), 1);
        assert_eq!(count(backup(4), &[backup(2), backup(6)]), 0);
        assert_eq!(count(backup(4), &[]), 1);
        assert_eq!(count(Backup { replica: "db.2".into(), ..backup(8) }, &[backup(6)]), 0);
    }

    #[test]
    fn a_job_is_the_same_replica_on_every_node_and_a_global_service_is_not() {
        let of = |replica: &str, day| Backup { replica: replica.into(), ..backup(day) };
        for (is_replicated_job, other, is_refused) in
            [(true, "db.n2", true), (true, "db.1", false), (false, "db.n2", false)]
        {
            let unlisted = UnlistedBackups { is_replicated_job, ..on_other_node(of(other, 8)) };
            let outcome = unlisted.require_best_choice(&[], &of("db.n1", 6), &BackupSelector::Latest, Some("data"));
            assert_eq!(outcome.is_err(), is_refused, "{is_replicated_job} {other}");
        }
    }

    #[test]
    fn a_refusal_names_the_other_node_and_the_id_of_the_older_backup() {
        let listing = listing(on_other_node(backup(4)));
        let refusal = listing.select("2027-01-05").unwrap_err().message;
        assert!(refusal.contains("--node h2") && refusal.ends_with("give its ID 02abcdef"), "{refusal}");
        for wanted in ["04abcdef", "2027-01-01"] {
            assert!(listing.select(wanted).unwrap_err().message.contains("--node h2"), "{wanted}");
        }
    }

    #[test]
    fn an_absent_node_with_its_own_repository_may_have_any_backup_up_to_the_last() {
        assert_eq!(refused_choices(with_absent_node(true, backup(6).time)), ["3rd", "5th"]);
        assert_eq!(refused_choices(with_absent_node(true, backup(8).time)), ["latest", "3rd", "5th", "7th", "9th"]);
    }

    #[test]
    fn an_absent_node_with_the_listed_repository_stops_a_restore_only_if_the_last_backup_is_missing() {
        assert_eq!(refused_choices(with_absent_node(false, backup(6).time)), [""; 0]);
        let warnings = with_absent_node(false, backup(6).time).describe_all(&[backup(6)]);
        assert_eq!(warnings, ["other backups may be on node h2, which is down, removed or unreadable"]);
        assert_eq!(refused_choices(with_absent_node(false, backup(8).time)), ["latest", "7th", "9th"]);
    }

    #[test]
    fn a_service_that_was_created_again_may_have_its_last_backup_on_an_absent_node() {
        assert_eq!(refused_choices(with_absent_node(true, Timestamp::NEVER)), ["latest", "3rd", "5th", "7th", "9th"]);
        assert_eq!(refused_choices(with_absent_node(false, Timestamp::NEVER)), ["latest", "7th", "9th"]);
    }

    #[test]
    fn a_directory_that_has_lost_the_last_backup_has_no_latest_one() {
        let directory = |is_known_repository, day| UnlistedBackups {
            is_known_repository,
            last_backup_at: backup(day).time,
            ..UnlistedBackups::default()
        };
        assert_eq!(refused_choices(directory(true, 8)), ["latest", "7th", "9th"]);
        assert_eq!(refused_choices(directory(true, 6)), [""; 0]);
        assert_eq!(refused_choices(directory(false, 8)), [""; 0], "another repository is restored from as it is");
    }

    #[test]
    fn a_replica_has_no_latest_backup_if_its_own_last_one_is_missing() {
        let expecting = |replica: &str, day| UnlistedBackups {
            last_backups_by_replica: [(replica.to_owned(), backup(day).time)].into(),
            ..UnlistedBackups::default()
        };
        assert_eq!(refused_choices(expecting("db.1", 8)), ["latest", "7th", "9th"]);
        assert_eq!(refused_choices(expecting("db.1", 6)), [""; 0]);
        assert_eq!(refused_choices(expecting("db.2", 8)), [""; 0]);
    }

    #[test]
    fn a_bucket_may_lack_only_the_last_backup() {
        let bucket = |last_backup_at| UnlistedBackups { is_bucket: true, last_backup_at, ..UnlistedBackups::default() };
        assert_eq!(refused_choices(bucket(backup(8).time)), ["latest", "9th"]);
        assert_eq!(refused_choices(bucket(backup(6).time)), [""; 0]);
        assert_eq!(refused_choices(bucket(backup(1).time)), [""; 0], "it may have expired since");
        assert_eq!(refused_choices(bucket(Timestamp::NEVER)), [""; 0]);
    }
}
