//! Lets another user write to a file through its POSIX ACL, which takes nothing from its owner.

use rustix::fs::{XattrFlags, getxattr, setxattr};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;

const XATTR: &str = "system.posix_acl_access";
const VERSION: [u8; 4] = 2_u32.to_le_bytes();
const XATTR_BYTES_MAX: usize = 4096;
const TAG_USER: u16 = 0x02;
/// The tags and ids of the entries that stand for the mode.
const OWNER: (u16, u32) = (0x01, u32::MAX);
const GROUP: (u16, u32) = (0x04, u32::MAX);
const MASK: (u16, u32) = (0x10, u32::MAX);
const OTHERS: (u16, u32) = (0x20, u32::MAX);

/// Gives `uid` the permissions of the owner. Does nothing on a file system without ACLs.
pub(super) fn add_user(path: &Path, mode: u32, uid: u32) -> io::Result<()> {
    let [owner, group, others] = [6, 3, 0].map(|shift| ((mode >> shift) & 0o7) as u16);
    let mut entries = BTreeMap::from([(OWNER, owner), (GROUP, group), (OTHERS, others)]);
    let mut buffer = [0; XATTR_BYTES_MAX];
    let present = match getxattr(path, XATTR, &mut buffer[..]) {
        Ok(length) => &buffer[..length],
        Err(Errno::NODATA) => &VERSION[..],
        Err(Errno::OPNOTSUPP | Errno::RANGE) => return Ok(()),
        Err(errno) => return Err(errno.into()),
    };
    for [tag, _, permissions, _, id @ ..] in present.get(VERSION.len()..).unwrap_or_default().as_chunks::<8>().0 {
        entries.insert((u16::from(*tag), u32::from_le_bytes(*id)), u16::from(*permissions));
    }
    entries.extend([((TAG_USER, uid), owner), (MASK, owner | group)]);
    let mut wanted = VERSION.to_vec();
    for ((tag, id), permissions) in entries {
        wanted.extend([&tag.to_le_bytes()[..], &permissions.to_le_bytes(), &id.to_le_bytes()].concat());
    }
    if wanted != present {
        setxattr(path, XATTR, &wanted, XattrFlags::empty())?;
    }
    Ok(())
}
