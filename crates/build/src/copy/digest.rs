//! Computes the content digest used in the cache key of `COPY` and `ADD`.

use super::owner;
use super::source::{ResolvedCopySource, SourceEntry, SourceFileType, SourceTree};
use crate::error::BuildResult;
use sha2::{Digest, Sha256};
use std::collections::HashMap;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Hashes the names, types, permissions, owners and contents of the files to copy. Timestamps are ignored, so that
/// files which were merely touched still hit the build cache.
pub(crate) fn compute_content_digest(tree: &SourceTree, items: &[ResolvedCopySource]) -> BuildResult<String> {
    let mut hasher = ContentHasher { sum: Sha256::new(), seen: HashMap::new() };
    for item in items {
        match item {
            ResolvedCopySource::Directory(entries) => hasher.hash_directory(tree, entries)?,
            ResolvedCopySource::OtherDirectory { tree, entries } => hasher.hash_directory(tree, entries)?,
            ResolvedCopySource::OtherArchive { tree, entry } => hasher.hash_entry(tree, entry, Path::new(""))?,
            ResolvedCopySource::File { name, entry } | ResolvedCopySource::Archive { name, entry } => {
                hasher.hash_entry(tree, entry, Path::new(name))?;
            }
            ResolvedCopySource::Other { tree, name, entry } => hasher.hash_entry(tree, entry, Path::new(name))?,
            ResolvedCopySource::Inline { name, content } => {
                hasher.hash_field(b"inline");
                hasher.hash_field(name.as_bytes());
                hasher.hash_field(content.as_bytes());
            }
        }
        hasher.hash_field(b"end");
    }
    let kind = match items {
        [ResolvedCopySource::Directory(_) | ResolvedCopySource::OtherDirectory { .. }] => "dir",
        [_] => "file",
        _ => "multi",
    };
    Ok(format!("{kind}:{}", hex::encode(hasher.sum.finalize())))
}

struct ContentHasher {
    sum: Sha256,
    /// The first name seen for each hard-linked file, by device and inode.
    seen: HashMap<(u64, u64), PathBuf>,
}

impl ContentHasher {
    fn hash_directory(&mut self, tree: &SourceTree, entries: &[SourceEntry]) -> BuildResult<()> {
        entries.iter().try_for_each(|entry| self.hash_entry(tree, entry, &entry.target))
    }

    fn hash_entry(&mut self, tree: &SourceTree, entry: &SourceEntry, name: &Path) -> BuildResult<()> {
        self.hash_field(name.as_os_str().as_bytes());
        self.hash_field(&entry.mode.to_le_bytes());
        // Omit a root owner, so that existing digests of root's files stay valid.
        if entry.owner != owner::ROOT {
            self.hash_field(format!("{}:{}", entry.owner.uid, entry.owner.gid).as_bytes());
        }
        if let Some(first) = entry.shared.and_then(|file| self.seen.get(&file)).cloned() {
            self.hash_field(b"one file with");
            self.hash_field(first.as_os_str().as_bytes());
            return Ok(());
        }
        self.seen.extend(entry.shared.map(|file| (file, name.to_owned())));
        match &entry.kind {
            SourceFileType::Directory => self.hash_field(b"directory"),
            SourceFileType::File => self.hash_field(tree.hash_file(&entry.source)?.as_ref()),
            SourceFileType::Link(target) => self.hash_field(target.as_bytes()),
            SourceFileType::Fifo => self.hash_field(b"fifo"),
            SourceFileType::Device(is_character, number) => {
                self.hash_field(if *is_character { b"character" } else { b"block" });
                self.hash_field(&number.to_le_bytes());
            }
        }
        Ok(())
    }

    /// Hashes a length-prefixed field, so that different field lists never produce the same bytes.
    fn hash_field(&mut self, bytes: &[u8]) {
        self.sum.update((bytes.len() as u64).to_le_bytes());
        self.sum.update(bytes);
    }
}
