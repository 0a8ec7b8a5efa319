//! Resolves `--chown` names using the image's `/etc/passwd` and `/etc/group`.

use super::super::DockerfileDialect;
use super::super::error::{BuildError, BuildResult};
use skep_fs::detached_mounts::read_regular_file;

/// User and group id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileOwner {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

pub(crate) const ROOT: FileOwner = FileOwner { uid: 0, gid: 0 };

/// The index of the UID among the fields that follow the name in an `/etc/passwd` line. In an `/etc/group` line, the
/// GID has the same index.
const USER_ID: usize = 1;
const GROUP_ID: usize = 2;

/// Resolves a `--chown` value, `user[:group]`, to numeric IDs. If the group is omitted, `user` is also used as the
/// group. The exception is a user given by name when `rules` selects BuildKit's behaviour: the group is then that
/// user's primary group.
///
/// The calling thread must be chrooted into the image, because this reads `/etc/passwd` and `/etc/group`.
pub(crate) fn resolve_chown(chown: &str, rules: DockerfileDialect) -> BuildResult<FileOwner> {
    parse_chown(chown, rules, || read_passwd_or_group("/etc/passwd"), || read_passwd_or_group("/etc/group"))
        .map_err(BuildError::Instruction)
}

fn read_passwd_or_group(path: &str) -> String {
    // Opening a device node from the image could affect the host.
    if !std::fs::metadata(path).is_ok_and(|found| found.is_file()) {
        return String::new();
    }
    let opened = std::fs::File::open(path);
    // An unreadable file counts as empty; the lookup then reports the missing account.
    opened.and_then(read_regular_file).unwrap_or_default()
}

fn parse_chown(
    chown: &str,
    rules: DockerfileDialect,
    passwd: impl Fn() -> String,
    group: impl Fn() -> String,
) -> Result<FileOwner, String> {
    let (user, group_name) = chown.split_once(':').unwrap_or((chown, ""));
    let uid = parse_numeric_id(user)
        .or_else(|| find_id_by_name(&passwd(), user, USER_ID))
        .ok_or_else(|| format!("unable to convert uid/gid chown string to host mapping: can't find uid for user {user}: no such user: {user}"))?;
    let has_own_group = group_name.is_empty() && rules == DockerfileDialect::BuildKit;
    let group_name = if group_name.is_empty() { user } else { group_name };
    let gid = parse_numeric_id(group_name)
        .or_else(|| find_id_by_name(&passwd(), user, GROUP_ID).filter(|_| has_own_group))
        .or_else(|| find_id_by_name(&group(), group_name, USER_ID))
        .ok_or_else(|| format!("unable to convert uid/gid chown string to host mapping: can't find gid for group {group_name}: no such group: {group_name}"))?;
    Ok(FileOwner { uid, gid })
}

/// Parses a numeric ID. Rejects -1, which `chown` treats as "unchanged".
fn parse_numeric_id(text: &str) -> Option<u32> {
    text.parse().ok().filter(|id| *id != u32::MAX)
}

/// Finds the line for `name` in `text`, the content of a passwd or group file, and returns the UID or GID at the index
/// `field`.
fn find_id_by_name(text: &str, name: &str, field: usize) -> Option<u32> {
    text.lines().find_map(|line| {
        let mut fields = line.split(':');
        (fields.next() == Some(name)).then(|| fields.nth(field).and_then(parse_numeric_id)).flatten()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(chown: &str, expect: Result<(u32, u32), &str>) {
        let passwd = || "root:x:0:0:root:/:/bin/sh\napp:x:1000:1001::/:\n".to_owned();
        let group = || "root:x:0:\napp:x:1001:\nweb:x:33:app\n".to_owned();
        match (parse_chown(chown, DockerfileDialect::Classic, passwd, group), expect) {
            (Ok(owner), Ok(expect)) => assert_eq!((owner.uid, owner.gid), expect, "{chown}"),
            (Err(error), Err(part)) => assert!(error.contains(part), "{error}"),
            (got, _) => panic!("{chown}: {got:?}"),
        }
    }

    #[test]
    fn a_name_alone_stands_for_its_own_group_in_buildkit() {
        let passwd = || "app:x:55:66::/:\n".to_owned();
        let ids = |chown: &str| {
            parse_chown(chown, DockerfileDialect::BuildKit, passwd, String::new)
                .map(|owner| (owner.uid, owner.gid))
                .ok()
        };
        assert_eq!(
            [ids("app"), ids("app:7"), ids("5"), ids("app:app")],
            [Some((55, 66)), Some((55, 7)), Some((5, 5)), None]
        );
    }

    #[test]
    fn names_and_numbers() {
        check("app", Ok((1000, 1001)));
        check("app:web", Ok((1000, 33)));
        check("55", Ok((55, 55)));
        check("5:web", Ok((5, 33)));
        check("nobody", Err("no such user: nobody"));
        check("app:nope", Err("no such group: nope"));
        check("4294967295", Err("no such user"));
    }
}
