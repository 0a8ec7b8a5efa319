//! Whiteouts, which mark files of lower layers as deleted. A layer's tar represents them as names that start with
//! `.wh.`. Overlayfs represents them as character devices 0/0 and as an xattr on opaque directories.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};

/// The xattr that makes a directory hide its content in lower layers.
pub(crate) const OPAQUE_XATTR: &str = "trusted.overlay.opaque";
/// The prefix of overlayfs's own xattrs, which are never copied from or to a layer's tar.
pub(crate) const OVERLAY_XATTR_PREFIX: &[u8] = b"trusted.overlay.";

const PREFIX: &[u8] = b".wh.";
const METADATA_PREFIX: &[u8] = b".wh..wh.";
/// The tar entry name that makes its directory opaque.
pub(crate) const OPAQUE_NAME: &str = ".wh..wh..opq";

/// The kind of whiteout that a `.wh.` file name in a layer's tar stands for.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum WhiteoutKind<'a> {
    /// The containing directory is opaque.
    Opaque,
    /// The given name is deleted from lower layers.
    Whiteout(&'a OsStr),
    /// Internal aufs metadata, which is ignored.
    Metadata,
    /// A whiteout of an empty name, `.` or `..`.
    Illegal,
}

/// Classifies a tar entry's file name. Returns `None` if it is not a whiteout.
pub(crate) fn classify_whiteout(name: &OsStr) -> Option<WhiteoutKind<'_>> {
    let bytes = name.as_bytes();
    if bytes == OPAQUE_NAME.as_bytes() {
        return Some(WhiteoutKind::Opaque);
    }
    if bytes.starts_with(METADATA_PREFIX) {
        return Some(WhiteoutKind::Metadata);
    }
    Some(match bytes.strip_prefix(PREFIX)? {
        b"" | b"." | b".." => WhiteoutKind::Illegal,
        hidden => WhiteoutKind::Whiteout(OsStr::from_bytes(hidden)),
    })
}

/// Returns the tar entry name that deletes `hidden`.
pub(crate) fn whiteout_name(hidden: &OsStr) -> OsString {
    OsString::from_vec([PREFIX, hidden.as_bytes()].concat())
}

/// Whether an xattr should be copied with a file. Overlayfs's own xattrs are excluded because they would change how
/// layers are merged, and security labels because they are specific to a host.
pub(crate) fn is_portable_xattr(name: &[u8]) -> bool {
    let starts = |prefix: &[u8]| name.starts_with(prefix);
    let known =
        starts(b"user.") || starts(b"trusted.") || starts(b"system.posix_acl_") || name == b"security.capability";
    known && !starts(OVERLAY_XATTR_PREFIX) && !name.contains(&0)
}

/// Whether an xattr is one of overlayfs's own. In a volume such xattrs count as user data, for example when it holds
/// the layers of Docker-in-Docker.
pub(crate) fn is_overlay_xattr(name: &[u8]) -> bool {
    name.starts_with(OVERLAY_XATTR_PREFIX) && !name.contains(&0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(name: &str, expect: Option<WhiteoutKind<'_>>) {
        assert_eq!(classify_whiteout(OsStr::new(name)), expect, "{name}");
    }

    #[test]
    fn names_that_mean_deletion() {
        check(".wh.x", Some(WhiteoutKind::Whiteout(OsStr::new("x"))));
        check(".wh..wh..opq", Some(WhiteoutKind::Opaque));
        check(".wh..wh.plnk", Some(WhiteoutKind::Metadata));
        check(".wh...", Some(WhiteoutKind::Illegal));
        check(".wh.", Some(WhiteoutKind::Illegal));
        check(".wha", None);
        assert_eq!(whiteout_name(OsStr::new("x")), ".wh.x");
    }

    #[test]
    fn overlay_attributes_do_not_travel() {
        assert!(is_portable_xattr(b"user.x"));
        assert!(is_portable_xattr(b"security.capability"));
        assert!(!is_portable_xattr(b"trusted.overlay.redirect"));
        assert!(!is_portable_xattr(b"security.selinux"));
    }
}
