//! `--userns-remap`: finds the range of host IDs that container users are mapped to.

use anyhow::{Context, Result, ensure};
use nix::unistd::{Uid, User};
use skep_model::shim_protocol::UserNamespaceIdRange;
use std::fs::{self, OpenOptions};
use std::io::{ErrorKind, Write};
use std::path::Path;

/// The account that `--userns-remap=default` uses, as in dockerd.
const DEFAULT_NAME: &str = "dockremap";
/// The files that assign subordinate UID and GID ranges.
const SUBID_FILES: [&str; 2] = ["/etc/subuid", "/etc/subgid"];
/// The number of IDs in a newly reserved subordinate ID range. It covers the IDs 0 to 65535, which programs in
/// containers expect to exist.
const RANGE_SIZE: u32 = 65_536;
/// The lowest ID at which a new subordinate ID range may start, because lower IDs belong to regular and system users.
const RANGE_START_MIN: u32 = 100_000;

/// Returns the subordinate ID range for `NAME[:GROUP]`, `UID[:GROUP]` or `default`. For `default`, a range is reserved
/// if none exists.
///
/// # Errors
/// The host has no range for the user.
pub(crate) fn resolve_subid_range(wanted: &str) -> Result<UserNamespaceIdRange> {
    subid_range_from_files(wanted, SUBID_FILES.map(Path::new))
}

fn subid_range_from_files(wanted: &str, files: [&Path; 2]) -> Result<UserNamespaceIdRange> {
    let (user, group) = wanted.split_once(':').unwrap_or((wanted, wanted));
    let is_default = wanted == "default";
    let [user, group] = if is_default { [DEFAULT_NAME; 2] } else { [user, group] };
    let texts = files.map(|file| match fs::read_to_string(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
        read => read.with_context(|| file.display().to_string()),
    });
    let [users, groups] = texts;
    let users = users?;
    let groups = groups?;
    if is_default && find_user_range(&users, DEFAULT_NAME).is_none() && find_user_range(&groups, DEFAULT_NAME).is_none()
    {
        let first = parse_subid_ranges(&users)
            .chain(parse_subid_ranges(&groups))
            .map(|(_, range)| range.to_host_id(range.count));
        let range = UserNamespaceIdRange {
            first: first.max().unwrap_or(RANGE_START_MIN).max(RANGE_START_MIN),
            count: RANGE_SIZE,
        };
        for file in files {
            let mut file = OpenOptions::new().append(true).create(true).open(file)?;
            writeln!(file, "{DEFAULT_NAME}:{}:{}", range.first, range.count)?;
        }
        return Ok(range);
    }
    let missing = |name: &str, file: &Path| {
        let next = "add a line NAME:100000:65536 with numbers that no other line has";
        format!("--userns-remap {wanted}: {} has no range for {name}: {next}", file.display())
    };
    let range = find_user_range(&users, user).with_context(|| missing(user, files[0]))?;
    let of_group = find_user_range(&groups, group).with_context(|| missing(group, files[1]))?;
    ensure!(
        range == of_group,
        "--userns-remap {wanted}: the ranges in {} and {} differ; make them the same",
        files[0].display(),
        files[1].display()
    );
    Ok(range)
}

/// Finds a user's first range in a subuid or subgid file, which may list the user by name or by ID.
fn find_user_range(text: &str, name: &str) -> Option<UserNamespaceIdRange> {
    let by_number = name.parse().ok().and_then(|id| User::from_uid(Uid::from_raw(id)).ok().flatten());
    let other = match by_number {
        Some(user) => Some(user.name),
        None => User::from_name(name).ok().flatten().map(|user| user.uid.to_string()),
    };
    parse_subid_ranges(text)
        .find(|(owner, _)| *owner == name || Some(*owner) == other.as_deref())
        .map(|(_, range)| range)
}

fn parse_subid_ranges(text: &str) -> impl Iterator<Item = (&str, UserNamespaceIdRange)> {
    text.lines().filter_map(|line| {
        let mut fields = line.trim().split(':');
        let owner = fields.next()?;
        let first = fields.next()?.parse().ok()?;
        let count = fields.next()?.parse().ok()?;
        Some((owner, UserNamespaceIdRange { first, count }))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_those_of_the_machine() {
        let directory = tempfile::tempdir().unwrap();
        let files = ["subuid", "subgid"].map(|name| directory.path().join(name));
        let range = |wanted: &str| {
            subid_range_from_files(wanted, [&files[0], &files[1]]).map(|range| (range.first, range.count))
        };
        assert!(range("ann").unwrap_err().to_string().contains("has no range for ann"));
        assert_eq!(range("default").unwrap(), (100_000, 65_536));
        assert_eq!(range("default").unwrap(), (100_000, 65_536), "it is kept");
        files.iter().for_each(|file| fs::write(file, "bob:200000:65536\nann:300000:1000\n0:400000:65536\n").unwrap());
        assert_eq!(range("ann").unwrap(), (300_000, 1000));
        assert_eq!(range("bob:bob").unwrap(), (200_000, 65_536));
        assert_eq!(range("root").unwrap(), (400_000, 65_536), "by number");
        assert_eq!(range("default").unwrap(), (465_536, 65_536));
        assert!(range("bob:ann").unwrap_err().to_string().contains("differ"));
    }
}
