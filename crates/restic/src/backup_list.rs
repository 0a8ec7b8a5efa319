//! Describes the backups in a repository, and finds the one that a user means.

use crate::error::{RepositoryError, Result};
use chrono::{DateTime, NaiveDate, NaiveDateTime};
use rustic_core::repofile::SnapshotFile;
use serde::{Deserialize, Serialize};
use skep_model::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

/// The start of the tag that holds [`Backup::series`].
pub(crate) const SERIES_TAG: &str = "skep-series=";
/// The start of the tag that holds [`Backup::swarm`].
pub(crate) const SWARM_TAG: &str = "skep-swarm=";
/// Ends the series of the backups that limited identities have requested.
pub const IDENTITY_SERIES_SUFFIX: &str = "=identity";
/// Restic prints this many characters of an ID. Shorter ones could be taken for a year or a date.
const ID_LENGTH_MIN: usize = 8;

/// One backup of all volumes of a replica. Restic calls it a snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Backup {
    pub id: String,
    pub time: Timestamp,
    /// The replica's name, such as `db.1`. Restic shows it as the host.
    pub replica: String,
    pub volumes: Vec<String>,
    /// Tells the backups of a volume from those of an earlier volume of the same name. It is `None` if another program
    /// has made the backup.
    pub series: Option<String>,
    /// The [`swarm_tag`] of the swarm that has made the backup, if one has.
    pub swarm: Option<String>,
    /// The total size of the files.
    pub size_bytes: u64,
    /// What the backup has added to the repository, after deduplication and compression.
    pub added_bytes: u64,
}

/// Names a swarm in its backups. A restored swarm keeps its ID, so the time at which its backups were resumed follows.
#[must_use]
pub fn swarm_tag(id: &str, resumed_at: Timestamp) -> String {
    if resumed_at.is_set() { format!("{id}@{}", resumed_at.to_rfc3339()) } else { id.to_owned() }
}

fn split_swarm_tag(tag: &str) -> (&str, Timestamp) {
    let (id, resumed_at) = tag.split_once('@').unwrap_or((tag, ""));
    (id, Timestamp::parse_rfc3339(resumed_at).unwrap_or(Timestamp::NEVER))
}

impl Backup {
    #[must_use]
    pub fn is_of_identity(&self) -> bool {
        self.series.as_ref().is_some_and(|series| series.ends_with(IDENTITY_SERIES_SUFFIX))
    }

    /// Whether the swarm with this tag has made the backup, or has since replaced the swarm that did.
    #[must_use]
    pub fn belongs_to_swarm(&self, tag: &str) -> bool {
        let Some(own) = &self.swarm else { return false };
        let (id, resumed_at) = split_swarm_tag(tag);
        own == tag || (split_swarm_tag(own).0 == id && self.time < resumed_at)
    }

    fn describe(&self, swarm: &str) -> String {
        let id = self.id.get(..ID_LENGTH_MIN).unwrap_or(&self.id);
        format!("{id} (swarm {swarm}, {})", self.time.to_chrono().format("%Y-%m-%dT%H:%M:%SZ"))
    }

    pub(crate) fn from_snapshot(snapshot: &SnapshotFile) -> Self {
        let summary = snapshot.summary.as_ref();
        Self {
            id: snapshot.id.to_hex().as_str().to_owned(),
            time: Timestamp(i64::try_from(snapshot.time.timestamp().as_nanosecond()).unwrap_or(0)),
            replica: snapshot.hostname.clone(),
            volumes: snapshot.paths.iter().map(|path| path.trim_start_matches('/').to_owned()).collect(),
            series: snapshot.tags.iter().find_map(|tag| tag.strip_prefix(SERIES_TAG)).map(str::to_owned),
            swarm: snapshot.tags.iter().find_map(|tag| tag.strip_prefix(SWARM_TAG)).map(str::to_owned),
            size_bytes: summary.map_or(0, |summary| summary.total_bytes_processed),
            added_bytes: summary.map_or(0, |summary| summary.data_added_packed),
        }
    }
}

/// The backups in a repository.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackupList {
    /// The intact backups, oldest first.
    pub backups: Vec<Backup>,
    /// The paths of the files that should describe a backup, but cannot be read.
    pub damaged: Vec<String>,
}

impl BackupList {
    /// Finds the backup of `volume` that `selector` names. `replica` may be empty if only one replica has such backups.
    ///
    /// # Errors
    /// No backup matches, or the choice is ambiguous.
    pub fn select(&self, selector: &BackupSelector, volume: &str, replica: &str) -> Result<&Backup> {
        match self.damaged.first() {
            Some(path) if !matches!(selector, BackupSelector::IdPrefix(_)) => Err(RepositoryError::Selection(format!(
                "the file {path} is damaged, and may be the backup that you mean: give the ID of another one, such as \
                 {:.8}",
                self.backups.last().map_or("", |backup| &backup.id)
            ))),
            _ => select_backup(&self.backups, selector, volume, replica),
        }
    }

    pub fn warnings(&self) -> Vec<String> {
        self.damaged.iter().map(|path| RepositoryError::DamagedBackup(path.clone()).to_string()).collect()
    }

    pub(crate) fn into_intact(mut self) -> Result<Vec<Backup>> {
        self.damaged.pop().map_or(Ok(self.backups), |path| Err(RepositoryError::DamagedBackup(path)))
    }
}

/// Which backup to restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BackupSelector {
    Latest,
    IdPrefix(String),
    /// The newest backup up to and including this second of Unix time.
    NotAfter(i64),
}

impl FromStr for BackupSelector {
    type Err = RepositoryError;

    /// Reads `latest`, an ID, a date, which stands for its end, or a time. Without an offset, the zone is UTC.
    fn from_str(text: &str) -> Result<Self> {
        if text == "latest" {
            return Ok(Self::Latest);
        }
        if text.len() >= ID_LENGTH_MIN && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Ok(Self::IdPrefix(text.to_ascii_lowercase()));
        }
        let time = text.replacen(' ', "T", 1);
        let with_offset = DateTime::parse_from_rfc3339(&time).map(|time| time.naive_utc()).ok();
        let in_utc = |text: &str| NaiveDateTime::parse_from_str(text, "%Y-%m-%dT%H:%M:%S").ok();
        let end_of_day = || NaiveDate::parse_from_str(text, "%Y-%m-%d").ok()?.and_hms_opt(23, 59, 59);
        let time = with_offset.or_else(|| in_utc(&time)).or_else(|| in_utc(&format!("{time}:59"))).or_else(end_of_day);
        time.map(|time| Self::NotAfter(time.and_utc().timestamp())).ok_or_else(|| {
            RepositoryError::Selection(format!(
                "{text:?} names no backup: give latest, an ID of at least {ID_LENGTH_MIN} characters, a date such as \
                 2027-01-31, or a time such as 2027-01-31T03:00:00Z"
            ))
        })
    }
}

/// Finds the backup that `selector` names, for a restore of all its volumes.
///
/// # Errors
/// No backup matches, or the choice is ambiguous.
pub fn select_whole_backup<'a>(backups: &'a [Backup], selector: &BackupSelector) -> Result<&'a Backup> {
    let found = filter_by_id(backups, selector)?;
    if has_several_replicas(&found) {
        return refuse("several replicas have backups: give an ID that skep service backups lists".into());
    }
    select_by_time(&found, selector, "the service")
}

fn select_backup<'a>(
    backups: &'a [Backup],
    selector: &BackupSelector,
    volume: &str,
    replica: &str,
) -> Result<&'a Backup> {
    let mut found = filter_by_id(backups, selector)?;
    let volumes = join_distinct(found.iter().flat_map(|backup| &backup.volumes));
    found.retain(|backup| backup.volumes.iter().any(|name| name == volume));
    if found.is_empty() {
        return refuse(format!("there is no such backup of volume {volume}: give --source-volume, from [{volumes}]"));
    }
    let replicas = join_distinct(found.iter().map(|backup| &backup.replica));
    found.retain(|backup| replica.is_empty() || backup.replica == replica);
    if found.is_empty() {
        return refuse(format!("replica {replica} has no such backup of volume {volume}: choose from [{replicas}]"));
    }
    if has_several_replicas(&found) {
        return refuse(format!("several replicas have backups of volume {volume}: give --replica, from [{replicas}]"));
    }
    select_by_time(&found, selector, &format!("volume {volume}"))
}

/// Returns the one backup with the selector's ID, or all backups if the selector is not an ID.
fn filter_by_id<'a>(backups: &'a [Backup], selector: &BackupSelector) -> Result<Vec<&'a Backup>> {
    let BackupSelector::IdPrefix(prefix) = selector else { return Ok(backups.iter().collect()) };
    let found: Vec<&Backup> = backups.iter().filter(|backup| backup.id.starts_with(prefix)).collect();
    match found.len() {
        1 => Ok(found),
        count => refuse(format!("{count} backups have the ID {prefix}: skep service backups lists them")),
    }
}

fn has_several_replicas(backups: &[&Backup]) -> bool {
    backups.windows(2).any(|pair| pair[0].replica != pair[1].replica)
}

/// Returns the newest backup that `selector` allows. `subject` names what was backed up, for the errors.
fn select_by_time<'a>(found: &[&'a Backup], selector: &BackupSelector, subject: &str) -> Result<&'a Backup> {
    let Some(oldest) = found.iter().min_by_key(|backup| backup.time) else {
        return refuse(format!("{subject} has no backup: make one with skep service backup"));
    };
    let is_early_enough = |backup: &&&Backup| match selector {
        BackupSelector::NotAfter(second) => backup.time.as_secs() <= *second,
        BackupSelector::Latest | BackupSelector::IdPrefix(_) => true,
    };
    let mut candidates: Vec<&Backup> = found.iter().filter(is_early_enough).copied().collect();
    candidates.sort_by_key(|backup| backup.time);
    // The newest may be of a copy for testing, or of a new swarm that has started with empty volumes.
    let newest_of_swarm: BTreeMap<_, _> =
        candidates.iter().filter_map(|backup| Some((backup.swarm.as_ref()?, *backup))).collect();
    let has_all = |swarm: &&String| newest_of_swarm.values().all(|backup| backup.belongs_to_swarm(swarm));
    if newest_of_swarm.len() > 1 && !newest_of_swarm.keys().any(has_all) {
        let choices: Vec<String> = newest_of_swarm.iter().map(|(swarm, backup)| backup.describe(swarm)).collect();
        return refuse(format!(
            "several swarms have backups of {subject}: give an ID, such as {}",
            choices.join(" or ")
        ));
    }
    match candidates.pop() {
        Some(backup) => Ok(backup),
        None => refuse(format!(
            "the oldest backup of {subject} is from {}: give a later time",
            oldest.time.to_chrono().format("%Y-%m-%dT%H:%M:%SZ")
        )),
    }
}

fn refuse<T>(reason: String) -> Result<T> {
    Err(RepositoryError::Selection(reason))
}

fn join_distinct<'a>(names: impl Iterator<Item = &'a String>) -> String {
    Vec::from_iter(names.map(String::as_str).collect::<BTreeSet<_>>()).join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backup(id: &str, time: &str, replica: &str, volume: &str) -> Backup {
        let time = Timestamp::parse_rfc3339(time).unwrap();
        Backup { id: id.repeat(64), time, replica: replica.into(), volumes: vec![volume.into()], ..Backup::default() }
    }

    fn select(text: &str, volume: &str, replica: &str) -> String {
        let backups = [
            backup("b", "2027-01-02T03:00:00.7Z", "db.1", "data"),
            backup("a", "2027-01-01T03:00:00.7Z", "db.1", "data"),
            backup("c", "2027-01-03T03:00:00Z", "db.1", "wal"),
            backup("d", "2027-01-04T03:00:00Z", "db.2", "wal"),
        ];
        let found = text.parse().and_then(|selector| select_backup(&backups, &selector, volume, replica));
        found.map_or_else(|error| error.to_string(), |backup| backup.id[..1].to_owned())
    }

    #[test]
    fn a_time_selects_the_newest_backup_that_is_not_later() {
        for (text, id) in [
            ("latest", "b"),
            ("AAAAAAAA", "a"),
            ("2027-01-01", "a"),
            ("2027-01-02", "b"),
            ("2027-01-02T03:00:00Z", "b"),
            ("2027-01-02 02:59:59", "a"),
            ("2027-01-02 03:00", "b"),
            ("2027-01-02T03:30:00+01:00", "a"),
            ("9999-01-01", "b"),
        ] {
            assert_eq!(select(text, "data", ""), id, "{text}");
        }
        assert_eq!(select("latest", "wal", "db.1"), "c");
        assert_eq!(select("dddddddd", "wal", ""), "d");
    }

    #[test]
    fn a_restored_swarm_replaces_the_original_unless_that_goes_on() {
        let restored = swarm_tag("id", Timestamp::parse_rfc3339("2027-01-02T00:00:00Z").unwrap());
        let of = |id, time, swarm: &str| Backup { swarm: Some(swarm.into()), ..backup(id, time, "db.1", "data") };
        let backups = [
            of("a", "2027-01-01T03:00:00Z", "id"),
            of("b", "2027-01-03T03:00:00Z", &restored),
            of("c", "2027-01-02T03:00:00Z", "id"),
        ];
        assert_eq!(select_whole_backup(&backups[..2], &BackupSelector::Latest), Ok(&backups[1]));
        let refusal = select_whole_backup(&backups, &BackupSelector::Latest).unwrap_err();
        assert!(refusal.to_string().contains("several swarms"), "{refusal}");
        assert!(!backups[1].belongs_to_swarm("id"));
    }

    #[test]
    fn the_backups_of_two_swarms_are_told_apart_only_by_id() {
        let of = |id, time, swarm: &str| Backup { swarm: Some(swarm.into()), ..backup(id, time, "db.1", "data") };
        let backups = [of("a", "2027-01-01T03:00:00Z", "live"), of("b", "2027-01-02T03:00:00Z", "drill")];
        let select = |text: &str| select_backup(&backups, &text.parse().unwrap(), "data", "");
        assert!(select("latest").unwrap_err().to_string().contains("aaaaaaaa (swarm live, 2027-01-01T03:00:00Z)"));
        assert_eq!(select("2027-01-01"), Ok(&backups[0]));
        assert_eq!(select("bbbbbbbb"), Ok(&backups[1]));
        let whole = select_whole_backup(&backups, &BackupSelector::Latest);
        assert!(whole.unwrap_err().to_string().contains("several swarms"));
    }

    #[test]
    fn a_whole_backup_needs_an_id_if_several_replicas_have_one() {
        let backups = [
            backup("a", "2027-01-01T03:00:00Z", "db.1", "data"),
            backup("b", "2027-01-02T03:00:00Z", "db.1", "renamed"),
            backup("c", "2027-01-03T03:00:00Z", "db.2", "data"),
        ];
        let select = |count, text: &str| select_whole_backup(&backups[..count], &text.parse().unwrap()).ok();
        assert_eq!([select(2, "2027-01-01"), select(2, "latest"), select(3, "cccccccc")], backups.each_ref().map(Some));
        assert_eq!([select(3, "latest"), select(3, "dddddddd"), select(0, "latest")], [None; 3]);
    }

    #[test]
    fn a_choice_that_is_unclear_is_refused_with_the_alternatives() {
        for (text, volume, replica, reason) in [
            ("yesterday", "data", "", "give latest"),
            ("2027", "data", "", "give latest"),
            ("2026-12-31", "data", "", "is from 2027-01-01T03:00:00Z"),
            ("eeeeeeee", "data", "", "0 backups"),
            ("cccccccc", "data", "", "--source-volume, from [wal]"),
            ("latest", "wal", "", "--replica, from [db.1, db.2]"),
            ("latest", "data", "db.2", "choose from [db.1]"),
        ] {
            assert!(select(text, volume, replica).contains(reason), "{}", select(text, volume, replica));
        }
    }
}
