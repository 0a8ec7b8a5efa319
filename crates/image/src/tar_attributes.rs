//! Validates a tar entry's metadata (owner, mode, time and extended attributes) and applies it to open files.

use super::whiteout;
use rustix::fd::{AsFd, BorrowedFd};
use rustix::fs::{Gid, Mode, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStringExt;

pub const DEFAULT_ACL_XATTR: &str = "system.posix_acl_default";
const PAX_XATTR_PREFIX: &[u8] = b"SCHILY.xattr.";

/// Validated metadata from an entry's header and extensions.
pub struct TarEntryAttributes {
    pub mode: Mode,
    pub uid: Uid,
    pub gid: Gid,
    pub modified: Timespec,
    pub(crate) xattrs: Vec<(OsString, Vec<u8>)>,
    /// A directory's default ACL.
    pub(crate) default_acl: Option<Vec<u8>>,
}

pub fn parse_attributes(header: &tar::Header, extended: &[(Vec<u8>, Vec<u8>)]) -> io::Result<TarEntryAttributes> {
    let id = |value: u64, what: &str| {
        // The all-ones id means "leave unchanged" to chown.
        u32::try_from(value).ok().filter(|v| *v != u32::MAX).ok_or_else(|| io::Error::other(format!("{what} {value}")))
    };
    let fields = header.as_old();
    let mode = Mode::from_raw_mode(read_numeric_field(&fields.mode, || header.mode().map(u64::from))? as u32 & 0o7777);
    let uid = Uid::from_raw(id(read_numeric_field(&fields.uid, || header.uid())?, "illegal user id")?);
    let gid = Gid::from_raw(id(read_numeric_field(&fields.gid, || header.gid())?, "illegal group id")?);
    let seconds = read_numeric_field(&fields.mtime, || header.mtime())?;
    // GNU tar writes times before 1970 as negative numbers, which are read as huge ones.
    let mut modified = Timespec { tv_sec: i64::try_from(seconds).unwrap_or(0), tv_nsec: 0 };
    let mut xattrs = Vec::new();
    let mut default_acl = None;
    for (key, value) in extended {
        if key == b"mtime" {
            modified = parse_pax_timestamp(value).ok_or_else(|| io::Error::other("illegal mtime"))?;
        } else if let Some(name) = key.strip_prefix(PAX_XATTR_PREFIX) {
            if name == DEFAULT_ACL_XATTR.as_bytes() {
                default_acl = Some(value.clone());
            } else if whiteout::is_portable_xattr(name) {
                xattrs.push((OsString::from_vec(name.to_vec()), value.clone()));
            } else {
                tracing::debug!(name = %String::from_utf8_lossy(name), "skipping an extended attribute of a layer");
            }
        }
    }
    Ok(TarEntryAttributes { mode, uid, gid, modified, xattrs, default_acl })
}

/// Reads a numeric header field. An empty field counts as zero, as in other tar readers.
pub(crate) fn read_numeric_field(field: &[u8], read: impl FnOnce() -> io::Result<u64>) -> io::Result<u64> {
    if field.iter().all(|byte| matches!(byte, 0 | b' ')) { Ok(0) } else { read() }
}

/// Parses a pax timestamp: seconds since the epoch with an optional fraction.
fn parse_pax_timestamp(text: &[u8]) -> Option<Timespec> {
    let text = std::str::from_utf8(text).ok()?;
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let tv_sec: i64 = seconds.parse().ok()?;
    if fraction.len() > 64 || !fraction.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let nanoseconds: i64 = format!("{fraction:0<9}")[..9].parse().ok()?;
    // The fraction of a negative time is subtracted.
    Some(if seconds.starts_with('-') && nanoseconds > 0 {
        Timespec { tv_sec: tv_sec.checked_sub(1)?, tv_nsec: 1_000_000_000 - nanoseconds }
    } else {
        Timespec { tv_sec, tv_nsec: nanoseconds }
    })
}

/// Sets owner, mode and xattrs. The owner comes first, because `chown` clears setuid bits and file capabilities.
pub fn apply_attributes(fd: BorrowedFd<'_>, attributes: &TarEntryAttributes) -> io::Result<()> {
    rustix::fs::fchown(fd, Some(attributes.uid), Some(attributes.gid))?;
    rustix::fs::fchmod(fd, attributes.mode)?;
    attributes.xattrs.iter().try_for_each(|(name, value)| set_xattr(fd, name, value))
}

pub(crate) fn set_xattr(fd: BorrowedFd<'_>, name: &OsStr, value: &[u8]) -> io::Result<()> {
    match rustix::fs::fsetxattr(fd, name, value, XattrFlags::empty()) {
        Ok(()) => Ok(()),
        // The file system does not support this attribute. Docker continues too.
        Err(Errno::NOTSUP) => {
            tracing::warn!(name = %name.display(), "extended attribute not supported here");
            Ok(())
        }
        Err(e) => Err(e.into()),
    }
}

pub fn mtime_to_timestamps(modified: Timespec) -> Timestamps {
    Timestamps { last_access: modified, last_modification: modified }
}

pub fn set_file_times(fd: impl AsFd, modified: Timespec) -> io::Result<()> {
    Ok(rustix::fs::futimens(fd, &mtime_to_timestamps(modified))?)
}

/// Returns an entry's type. The oldest format of tar marks a directory only by a slash at the end of its name.
pub fn entry_type(entry: &tar::Entry<'_, impl std::io::Read>) -> tar::EntryType {
    let is_old_directory = entry.header().as_old().linkflag == [0] && entry.path_bytes().ends_with(b"/");
    if is_old_directory { tar::EntryType::Directory } else { entry.header().entry_type() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_of_pax_headers() {
        let check = |text: &str, expect: Option<(i64, i64)>| {
            let time = parse_pax_timestamp(text.as_bytes()).map(|t| (t.tv_sec, t.tv_nsec));
            assert_eq!(time, expect, "{text}");
        };
        check("1.5", Some((1, 500_000_000)));
        check("1.1234567891", Some((1, 123_456_789)));
        check("7", Some((7, 0)));
        check("-1.5", Some((-2, 500_000_000)));
        check("x", None);
        check("1.x", None);
    }
}
