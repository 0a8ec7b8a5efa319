//! Converts between the modes of Unix and those of Go's `io/fs`, which restic stores.

use rustix::fs::FileType;

const PERMISSIONS: u32 = 0o777;
/// Setuid, setgid and sticky, each as the bit of Unix and that of Go.
const SPECIAL_BITS: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];

pub(crate) fn to_go_mode(mode: u32) -> u32 {
    let kind = match FileType::from_raw_mode(mode) {
        FileType::Directory => 1 << 31,
        FileType::Symlink => 1 << 27,
        FileType::BlockDevice => 1 << 26,
        FileType::CharacterDevice => (1 << 26) | (1 << 21),
        FileType::Fifo => 1 << 25,
        FileType::RegularFile | FileType::Socket | FileType::Unknown => 0,
    };
    let special: u32 = SPECIAL_BITS.iter().filter(|(unix, _)| mode & unix != 0).map(|(_, go)| go).sum();
    kind | special | (mode & PERMISSIONS)
}

/// Returns the bits that `chmod` sets.
pub(crate) fn to_unix_permissions(go_mode: u32) -> u32 {
    let special: u32 = SPECIAL_BITS.iter().filter(|(_, go)| go_mode & go != 0).map(|(unix, _)| unix).sum();
    special | (go_mode & PERMISSIONS)
}
