//! Forks: sealed stacks with a copy of another stack's data.

use crate::https_routing::HttpsRoute;
use crate::id::NodeId;
use crate::stored::{Stored, UnknownFields};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

/// Label of a volume, with the [`Fork::id`] of its fork. A node removes a volume for a fork only if it has this label.
pub const FORK_VOLUME_LABEL: &str = "skep-fork";
/// Swarm label with the domain below which the routes of forks get their names.
pub const FORK_DOMAIN_LABEL: &str = "skep.fork-domain";
/// The log drivers that send nothing away from the node.
pub const LOCAL_LOG_DRIVERS: [&str; 3] = ["json-file", "local", "none"];
/// Leaves room for the keys of services and secrets in their names.
pub const NAME_LENGTH_MAX: usize = 40;
/// Each gets a loopback address in the fork's containers.
const ALLOWED_MAX: usize = 200;

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Fork {
    /// Tells it from earlier forks of the same name.
    pub id: String,
    /// The name of the stack that it copies.
    pub source: String,
    pub purpose: ForkPurpose,
    pub phase: ForkPhase,
    pub is_from_backup: bool,
    /// The time of the snapshot, or of the oldest backup. Unset until the volumes are copied.
    pub data_at: Timestamp,
    pub expires_at: Timestamp,
    /// Empty if it has no routes.
    pub domain: String,
    /// The destinations that its tasks may reach, as `HOST:PORT`. They never change.
    pub allowed: Vec<String>,
    pub idle_timeout: Duration,
    /// When it was last seen in use. This lags by up to a quarter of `idle_timeout`, which saves writes.
    pub used_at: Timestamp,
    pub is_waking: bool,
    /// The nodes that may have got volumes before they could report them.
    pub nodes: BTreeSet<NodeId>,
    /// The versions of variables that have come from the source, by name.
    pub inherited_variables: BTreeMap<String, BTreeSet<u64>>,
    /// Whether its own variables outlast its removal, for the next fork of its name.
    pub keeps_variables: bool,
    /// Whether its source had `fork-scrub` when it was made.
    #[stored(sparse)]
    pub has_scrub: bool,
    #[stored(sparse)]
    pub drill_gaps: DrillGaps,
    pub unknown: UnknownFields,
}

impl Fork {
    /// Whether this version of a variable has come from the source.
    pub fn has_inherited(&self, variable: &str, version: u64) -> bool {
        self.inherited_variables.get(variable).is_some_and(|versions| versions.contains(&version))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum ForkPurpose {
    #[default]
    Preview,
    Rehearsal,
    Drill,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum ForkPhase {
    /// It may still hold personal data, so only administrators can reach it.
    #[default]
    Preparing,
    Ready,
    Removing,
}

/// How a drill or a rehearsal has ended. It is kept with the source.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct ForkOutcome {
    pub at: Timestamp,
    pub duration: Duration,
    /// Empty after a success. The first line has the cause, and only later ones have what tasks have printed.
    pub failure: String,
    #[stored(sparse)]
    pub drill_gaps: DrillGaps,
    pub unknown: UnknownFields,
}

/// What a drill does not prove, by the settings that the source's services had when it began.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct DrillGaps {
    /// The services whose restored data no health check and no command reads.
    pub unread: BTreeSet<String>,
    /// The services with more replicas than the one that is restored.
    pub partly_restored: BTreeSet<String>,
    pub unknown: UnknownFields,
}

impl DrillGaps {
    /// Returns a warning for each gap, with the name of its service.
    pub fn warnings(&self) -> impl Iterator<Item = (&String, String)> {
        let unread = |name| format!("nothing has read the restored data of service {name}: give it a drill-command");
        let partial = |name| format!("only the backup of one replica of service {name} was restored");
        let unread = self.unread.iter().map(move |name| (name, unread(name)));
        unread.chain(self.partly_restored.iter().map(move |name| (name, partial(name))))
    }
}

/// What a fork has in place of a way out; the value of `fork-replace`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Replacements {
    mounts: Vec<(String, MountReplacement)>,
    pub drops_privileges: bool,
    pub logs_locally: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MountReplacement {
    EmptyVolume,
    ReadOnly,
    Nothing,
}

impl Replacements {
    /// # Errors
    /// An entry is malformed.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut parsed = Self::default();
        for entry in text.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
            let (subject, value) = entry.rsplit_once('=').unwrap_or_default();
            let is_mount = subject.starts_with('/');
            match value {
                "none" if subject == "privileges" => parsed.drops_privileges = true,
                "local" if subject == "logging" => parsed.logs_locally = true,
                "empty" if is_mount => parsed.mounts.push((subject.into(), MountReplacement::EmptyVolume)),
                "read-only" if is_mount => parsed.mounts.push((subject.into(), MountReplacement::ReadOnly)),
                "none" if is_mount => parsed.mounts.push((subject.into(), MountReplacement::Nothing)),
                _ => {
                    return Err(format!(
                        "fork-replace: {entry:?} is not /TARGET=empty, /TARGET=read-only, /TARGET=none, \
                         privileges=none or logging=local"
                    ));
                }
            }
        }
        Ok(parsed)
    }

    pub fn of_mount(&self, target: &str) -> Option<MountReplacement> {
        self.mounts.iter().find(|(own, _)| Path::new(own) == Path::new(target)).map(|(_, replacement)| *replacement)
    }
}

/// Parses the value of `fork-allow` into entries of [`Fork::allowed`].
///
/// # Errors
/// An entry is malformed, or there are too many.
pub fn parse_allowed_destinations(text: &str) -> Result<Vec<String>, String> {
    let mut allowed = BTreeSet::new();
    for entry in text.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
        let parsed = HttpsRoute::parse(entry).ok().filter(|it| it.path.is_empty() && !it.is_wildcard());
        let Some(HttpsRoute { host, port, .. }) = parsed else {
            return Err(format!("fork-allow: {entry:?} is not a host name with a port, such as api.example.com:443"));
        };
        allowed.insert(format!("{host}:{port}"));
    }
    if allowed.len() > ALLOWED_MAX {
        return Err(format!("fork-allow: give at most {ALLOWED_MAX} destinations"));
    }
    Ok(allowed.into_iter().collect())
}

/// Whether the node's `path` is, or contains, a usual place of sockets and devices. A read-only mount does not stop a
/// connection to those.
pub fn is_place_of_sockets(path: &str) -> bool {
    let path = Path::new(path);
    let overlaps = |place: &&str| path.starts_with(place) || Path::new(place).starts_with(path);
    path.extension().is_some_and(|extension| extension == "sock" || extension == "socket")
        || path.iter().any(|part| part == "..")
        || ["/dev", "/proc", "/run", "/tmp", "/var/run", "/var/spool"].iter().any(overlaps)
}

/// Returns the fork to which a service, network, volume or secret would belong by its name. The name of a fork has no
/// underscore.
pub fn fork_in_name(name: &str) -> Option<&str> {
    name.split_once('_').map(|(fork, _)| fork)
}

/// Returns the name of the secret with the htpasswd file that protects the routes of `fork`.
pub fn password_secret_name(fork: &str) -> String {
    format!("{fork}_fork-password")
}

/// Returns a valid name for a fork of `source`, such as `shop-drill-3f2a`.
pub fn temporary_fork_name(source: &str, purpose: &str, random: u16) -> String {
    let suffix = format!("-{purpose}-{random:04x}");
    let words = source.split(|letter: char| !letter.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let mut name = words.collect::<Vec<_>>().join("-").to_ascii_lowercase();
    name.truncate(NAME_LENGTH_MAX - suffix.len());
    format!("{}{suffix}", name.trim_end_matches('-'))
}
