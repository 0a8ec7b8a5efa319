//! Finds out what the target lacks when the source does not know, as after a restart of the source's daemon.

use super::protocol::{DescribedFile, Reply, VolumeHeader, malformed, read_message, write_message};
use super::stored_mirror::StoredMirror;
use crate::volume::snapshot::SnapshotBuilder;
use crate::volume::snapshot::changed_blocks::RemoteFile;
use crate::volume::snapshot::file_content::{for_each_data_range, next_data_offset, split_range};
use crate::volume::snapshot::listing::Kind;
use sha2::{Digest, Sha256};
use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// The amount of content that one digest covers.
const CHUNK_BYTES: u64 = 32 << 10;
const CHUNKS_PER_MESSAGE: u64 = 128;

/// Sends the digests of all files of the target's last round.
pub(super) fn describe_files(mirror: &StoredMirror, out: &mut impl Write) -> io::Result<()> {
    let mut described = HashSet::new();
    let mut buffer = vec![0; CHUNK_BYTES as usize];
    mirror.for_each_file(|volume, path, key| {
        if !described.insert(key) {
            return Ok(());
        }
        let file = File::open(mirror.file_path(key))?;
        let size = file.metadata()?.len();
        write_message(out, &Reply::File(DescribedFile { volume: volume.to_owned(), path, key, size }))?;
        let mut offset = next_data_offset(&file, 0, size)?;
        while offset < size {
            let start = offset - offset % CHUNK_BYTES;
            let end = size.min(start + CHUNK_BYTES * CHUNKS_PER_MESSAGE);
            let digests = split_range(start..end, CHUNK_BYTES).map(|chunk| digest(&file, chunk, &mut buffer));
            write_message(out, &Reply::Digests(start, digests.collect::<io::Result<_>>()?))?;
            // The source hashes meanwhile, and must not take the silence for a dead peer.
            out.flush()?;
            offset = next_data_offset(&file, end, size)?;
        }
        Ok(())
    })?;
    write_message(out, &Reply::Described)
}

/// The first 128 bits of the chunk's SHA-256.
fn digest(file: &File, chunk: Range<u64>, buffer: &mut [u8]) -> io::Result<(u64, u64)> {
    let content = &mut buffer[..(chunk.end - chunk.start) as usize];
    file.read_exact_at(content, chunk.start)?;
    let digest = Sha256::digest(content);
    let word = |bytes: &[u8]| bytes.iter().fold(0, |word, byte| word << 8 | u64::from(*byte));
    Ok((word(&digest[..8]), word(&digest[8..16])))
}

/// Reads the target's description, which begins with `first`, and records for each copy in `snapshot` how it differs
/// from the target's file at the same path. Returns the greatest key that the target uses.
pub(super) fn compare_files(
    snapshot: &mut SnapshotBuilder,
    volumes: &[VolumeHeader],
    first: Reply,
    from: &mut impl Read,
) -> io::Result<u64> {
    let SnapshotBuilder { copies, listings, .. } = snapshot;
    for key in copies.keys() {
        copies.copy_mut(key)?.remote = None;
    }
    let mut keys_by_path = HashMap::new();
    for (volume, listing) in volumes.iter().zip(listings.iter()) {
        for entry in &listing.0 {
            if let Kind::File(key) = entry.kind {
                keys_by_path.insert((volume.name.as_str(), entry.path.as_slice()), key);
            }
        }
    }
    let mut key_max = 0;
    let mut reply = first;
    loop {
        let described = match reply {
            Reply::File(described) => described,
            Reply::Described => return Ok(key_max),
            _ => return Err(malformed("the description of a file was expected")),
        };
        key_max = key_max.max(described.key);
        let key = keys_by_path.get(&(described.volume.as_str(), described.path.as_slice())).copied();
        let mut comparison = match key {
            Some(key) if copies.copy_mut(key)?.remote.is_none() => {
                Some(Comparison::new(File::open(copies.copy_path(key)?)?, &described)?)
            }
            _ => None,
        };
        reply = loop {
            match (read_message(from)?, &mut comparison) {
                (Reply::Digests(offset, digests), Some(comparison)) => comparison.compare(offset, &digests)?,
                (Reply::Digests(..), None) => {}
                (next, _) => break next,
            }
        };
        if let Some((key, comparison)) = key.zip(comparison) {
            copies.copy_mut(key)?.remote = Some(comparison.finish()?);
        }
    }
}

/// The comparison of one file with the digests of the target's version.
struct Comparison {
    file: File,
    size: u64,
    remote: RemoteFile,
    compared_until: u64,
    buffer: Vec<u8>,
}

impl Comparison {
    fn new(file: File, described: &DescribedFile) -> io::Result<Self> {
        let size = file.metadata()?.len();
        let shrunk_to = size.min(described.size);
        let remote = RemoteFile { shrunk_to, ..RemoteFile::unchanged(described.key, described.size) };
        Ok(Self { file, size, remote, compared_until: 0, buffer: vec![0; CHUNK_BYTES as usize] })
    }

    fn compare(&mut self, offset: u64, digests: &[(u64, u64)]) -> io::Result<()> {
        self.mark_data_until(offset.min(self.size))?;
        for (chunk, expected) in split_range(offset..self.size, CHUNK_BYTES).zip(digests) {
            self.compared_until = chunk.end;
            if digest(&self.file, chunk.clone(), &mut self.buffer)? != *expected {
                self.remote.changed.mark(chunk);
            }
        }
        Ok(())
    }

    /// The target has a hole from the end of the last comparison until `end`.
    fn mark_data_until(&mut self, end: u64) -> io::Result<()> {
        for_each_data_range(&self.file, self.compared_until..end, |range| {
            self.remote.changed.mark(range);
            Ok(())
        })?;
        self.compared_until = self.compared_until.max(end);
        Ok(())
    }

    fn finish(mut self) -> io::Result<RemoteFile> {
        self.mark_data_until(self.size)?;
        Ok(self.remote)
    }
}
