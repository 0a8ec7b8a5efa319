//! Finds and decodes blobs: the chunks of files and the listings of directories. The library would send one request to
//! the storage for each.

use crate::cipher::Cipher;
use crate::error::{RepositoryError, Result};
use rustic_core::{Id, IndexedFullStatus, PackedId, Repository};
use std::ops::Range;

pub(crate) type IndexedRepository = Repository<IndexedFullStatus>;

#[derive(Debug, Clone)]
pub(crate) struct BlobLocation {
    pub(crate) pack: Id,
    pub(crate) range: Range<u64>,
    pub(crate) plain_bytes: u32,
    is_compressed: bool,
}

impl BlobLocation {
    pub(crate) fn find(repository: &IndexedRepository, id: &impl PackedId) -> Result<Self> {
        let unlisted = |_| RepositoryError::Damaged("its index lacks data of that backup".into());
        let entry = repository.get_index_entry(id).map_err(unlisted)?;
        let start = u64::from(entry.location.offset);
        Ok(Self {
            pack: *entry.pack,
            range: start..start + u64::from(entry.location.length),
            plain_bytes: entry.data_length(),
            is_compressed: entry.location.uncompressed_length.is_some(),
        })
    }

    /// Returns the blob from a `part` of its pack that begins at `offset`, if that part has all of it.
    pub(crate) fn cut_from<'a>(&self, part: &'a [u8], offset: u64) -> Option<&'a [u8]> {
        let position = |in_pack: u64| usize::try_from(in_pack.checked_sub(offset)?).ok();
        part.get(position(self.range.start)?..position(self.range.end)?)
    }
}

pub(crate) struct BlobDecoder {
    cipher: Cipher,
    decompressor: zstd::bulk::Decompressor<'static>,
}

impl BlobDecoder {
    pub(crate) fn new(repository: &IndexedRepository) -> Result<Self> {
        Ok(Self { cipher: Cipher::new(&repository.key()), decompressor: zstd::bulk::Decompressor::new()? })
    }

    /// Returns the content of a blob, from a `part` of its pack that begins at `offset`.
    pub(crate) fn decode(&mut self, blob: &BlobLocation, part: &[u8], offset: u64) -> Result<Vec<u8>> {
        let damaged = |reason: &str| RepositoryError::Damaged(format!("some of its data {reason}"));
        let stored = blob.cut_from(part, offset).ok_or_else(|| damaged("is truncated"))?;
        let mut plain = self.cipher.decrypt(stored).ok_or_else(|| damaged("fails authentication"))?;
        if blob.is_compressed {
            let decompressed = self.decompressor.decompress(&plain, blob.plain_bytes as usize);
            plain = decompressed.map_err(|error| damaged(&format!("cannot be decompressed: {error}")))?;
        }
        if plain.len() == blob.plain_bytes as usize { Ok(plain) } else { Err(damaged("has the wrong size")) }
    }
}
