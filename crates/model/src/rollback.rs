//! The settings that protect a service's data. A rollback leaves the data as it is, so it leaves these too.

use crate::bind_mounts::{BIND_MOUNTS_LABEL, STAY, names_a_node};
use std::collections::BTreeMap;

type Labels = BTreeMap<String, String>;

/// The name of the setting that a rollback keeps if the service must stay on its new node.
pub const CONSTRAINTS: &str = "constraints";

const BACKUP: &str = "skep.backup";
const STANDBY: &str = "skep.standby";
const FAILOVER: &str = "skep.failover";
const FORK_SCRUB: &str = "skep.fork-scrub";

/// Gives the labels that a rollback restores the backups, the standby, the tie to bind mounts and the scrubbing of
/// forks that the service has at `present`. What it lacks at present comes back as it was. `can_have_standby` says
/// whether the restored spec has the volumes and networks that the present standby needs.
///
/// Returns the names of the settings in which the result differs from the earlier labels.
pub fn keep_data_protection(restored: &mut Labels, present: &Labels, can_have_standby: bool) -> Vec<&'static str> {
    let value = |key: &str| present.get(key).map_or("", |value| value.trim());
    let groups: [(&str, bool, &[&str]); 4] = [
        ("backups", !value(BACKUP).is_empty(), &[BACKUP]),
        ("standby", can_have_standby && value(STANDBY) == "1", &[STANDBY, FAILOVER]),
        ("bind-mounts", value(BIND_MOUNTS_LABEL) == STAY, &[BIND_MOUNTS_LABEL]),
        ("fork-scrub", !value(FORK_SCRUB).is_empty(), &[FORK_SCRUB]),
    ];
    let mut kept = Vec::new();
    for (name, is_in_use, prefixes) in groups {
        if is_in_use && copy_labels(restored, present, prefixes) {
            kept.push(name);
        }
    }
    kept
}

/// Replaces the labels that begin with one of the `prefixes`. Returns whether that has changed any.
fn copy_labels(to: &mut Labels, from: &Labels, prefixes: &[&str]) -> bool {
    let is_copied = |key: &str| prefixes.iter().any(|prefix| key.starts_with(prefix));
    let before = to.clone();
    to.retain(|key, _| !is_copied(key));
    for (key, value) in from.iter().filter(|(key, _)| is_copied(key)) {
        to.insert(key.clone(), value.clone());
    }
    *to != before
}

/// Whether the `restored` constraints could take a service that stays with its bind mounts back to an earlier node,
/// whose directories lack what it has written since. `labels` and `constraints` are its present ones.
pub fn returns_to_earlier_node(restored: &[String], labels: &Labels, constraints: &[String]) -> bool {
    labels.get(BIND_MOUNTS_LABEL).is_some_and(|value| value.trim() == STAY)
        && restored.iter().any(|constraint| names_a_node(constraint) && !constraints.contains(constraint))
}

/// Tells the user which settings a rollback of `service` has left as they were.
pub fn describe_kept_settings(service: &str, kept: &[&str]) -> Option<String> {
    let names = kept.join(" and ");
    let text = format!("service {service} keeps its present settings for {names}: a rollback does not undo them");
    (!kept.is_empty()).then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(text: &str) -> Labels {
        let pairs = text.split_whitespace().filter_map(|pair| pair.split_once('='));
        pairs.map(|(key, value)| (format!("skep.{key}"), value.to_owned())).collect()
    }

    fn restored(earlier: &str, present: &str, can_have_standby: bool) -> Labels {
        let mut restored = labels(earlier);
        keep_data_protection(&mut restored, &labels(present), can_have_standby);
        restored
    }

    #[test]
    fn a_rollback_lets_no_personal_data_into_forks() {
        let present = "fork-scrub=anonymise fork-scrub-needs=db";
        assert_eq!(restored("", present, true), labels(present));
    }

    #[test]
    fn present_protection_stays_whole_and_other_settings_go_back() {
        let protection = "backup=@daily backup-keep=30 standby=1 failover=auto bind-mounts=stay";
        let earlier = "https=old backup=@weekly backup-keep=1 backup-command=dump";
        let expected = labels(&format!("https=old {protection}"));
        assert_eq!(restored(earlier, &format!("https=new {protection}"), true), expected);
    }

    #[test]
    fn removed_protection_comes_back_and_an_impossible_standby_does_not_stay() {
        assert_eq!(restored("backup=@daily standby=1", "standby=0", true), labels("backup=@daily standby=1"));
        assert_eq!(restored("", "standby=1 failover=auto", false), labels(""));
    }
}
