//! Reads the archive of a mount. A limited identity can write one, so it is not trusted.

use super::Owner;
use skep_model::project_paths::{CHOSEN_OWNER, CONTENT, FILES_BYTES_MAX, FILES_COUNT_MAX, OF_CHECKOUT};
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};
use tar::EntryType;

/// Leaves room for the headers, the long name and the padding of each file.
const TAR_BYTES_MAX: u64 = FILES_BYTES_MAX + FILES_COUNT_MAX as u64 * 4096;

/// By path. A directory sorts before its content.
pub(super) type Entries = BTreeMap<PathBuf, Entry>;

#[derive(Clone)]
pub(super) struct Entry {
    pub(super) content: Content,
    pub(super) mode: u32,
    pub(super) owner: Owner,
    /// See [`OF_CHECKOUT`].
    pub(super) is_of_checkout: bool,
    /// See [`CHOSEN_OWNER`].
    pub(super) has_chosen_owner: bool,
}

impl Entry {
    pub(super) const fn new(content: Content, mode: u32, owner: Owner) -> Self {
        Self { content, mode, owner, is_of_checkout: false, has_chosen_owner: false }
    }

    pub(super) const fn is_directory(&self) -> bool {
        matches!(self.content, Content::Directory)
    }
}

#[derive(Clone)]
pub(super) enum Content {
    Directory,
    File(Vec<u8>),
    Symlink(PathBuf),
}

/// Returns the entries with their paths below `base`.
pub(super) fn read_entries(archive: &[u8], base: &Path) -> io::Result<Entries> {
    let mut entries = Entries::new();
    for entry in tar::Archive::new(flate2::read::GzDecoder::new(archive).take(TAR_BYTES_MAX)).entries()? {
        let mut entry = entry?;
        let name = entry.path()?.into_owned();
        let inside = name.strip_prefix(CONTENT).map_err(|_| malformed())?;
        let is_root = inside.as_os_str().is_empty();
        let is_plain = inside.components().all(|part| matches!(part, Component::Normal(_)));
        if !is_plain || entries.len() > 2 * FILES_COUNT_MAX {
            return Err(malformed());
        }
        let content = match entry.header().entry_type() {
            EntryType::Directory => Content::Directory,
            // The host would follow a link that is the source of the mount.
            EntryType::Symlink if !is_root => Content::Symlink(entry.link_name()?.ok_or_else(malformed)?.into_owned()),
            EntryType::Regular => {
                let mut bytes = Vec::new();
                entry.read_to_end(&mut bytes)?;
                Content::File(bytes)
            }
            _ => return Err(malformed()),
        };
        let header = entry.header();
        let owner = Owner { uid: to_id(header.uid()?)?, gid: to_id(header.gid()?)? };
        let path = base.components().chain(inside.components()).collect();
        let is_of_checkout = header.username_bytes() == Some(OF_CHECKOUT.as_bytes());
        let has_chosen_owner = header.groupname_bytes() == Some(CHOSEN_OWNER.as_bytes());
        let allowed_bits = if matches!(content, Content::Directory) { 0o3777 } else { 0o1777 };
        entries.insert(
            path,
            Entry { content, mode: header.mode()? & allowed_bits, owner, is_of_checkout, has_chosen_owner },
        );
    }
    Ok(entries)
}

fn to_id(number: u64) -> io::Result<u32> {
    u32::try_from(number).ok().filter(|id| *id != u32::MAX).ok_or_else(malformed)
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the archive of the project's files is malformed")
}
