//! Reads the listings of directories. Those of neighbouring directories lie side by side in a pack, so one request
//! brings many.

use crate::blobs::{BlobDecoder, BlobLocation, IndexedRepository};
use crate::connection::Connection;
use crate::error::{RepositoryError, Result};
use bytes::Bytes;
use rustic_core::repofile::{Node, Tree};
use rustic_core::{Id, TreeId};
use std::collections::VecDeque;

const BLOCK_BYTES: u64 = 4 << 20;
const CACHE_BYTES_MAX: usize = 48 << 20;

pub(crate) struct TreeReader<'a> {
    repository: &'a IndexedRepository,
    connection: &'a Connection,
    decoder: BlobDecoder,
    /// The most recently used comes first.
    blocks: VecDeque<Block>,
    cached_bytes: usize,
}

struct Block {
    pack: Id,
    offset: u64,
    content: Bytes,
}

impl<'a> TreeReader<'a> {
    pub(crate) fn new(repository: &'a IndexedRepository, connection: &'a Connection) -> Result<Self> {
        Ok(Self {
            repository,
            connection,
            decoder: BlobDecoder::new(repository)?,
            blocks: VecDeque::new(),
            cached_bytes: 0,
        })
    }

    pub(crate) fn read(&mut self, id: &TreeId) -> Result<Vec<Node>> {
        let blob = BlobLocation::find(self.repository, id)?;
        let has_blob = |block: &Block| block.pack == blob.pack && blob.cut_from(&block.content, block.offset).is_some();
        let cached = self.blocks.iter().position(has_blob).and_then(|index| self.blocks.remove(index));
        let block = cached.map_or_else(|| self.download(&blob), Ok)?;
        let json = self.decoder.decode(&blob, &block.content, block.offset)?;
        self.blocks.push_front(block);
        while self.cached_bytes > CACHE_BYTES_MAX
            && let Some(oldest) = self.blocks.pop_back()
        {
            self.cached_bytes -= oldest.content.len();
        }
        // The parser's message could quote the names of files.
        let malformed = |_| RepositoryError::Damaged("the listing of a directory is malformed".into());
        Ok(serde_json::from_slice::<Tree>(&json).map_err(malformed)?.nodes)
    }

    fn download(&mut self, blob: &BlobLocation) -> Result<Block> {
        let offset = blob.range.start - blob.range.start % BLOCK_BYTES;
        let range = offset..blob.range.end.next_multiple_of(BLOCK_BYTES);
        let content = self.connection.read_pack(&blob.pack, range, blob.range.end)?;
        self.cached_bytes += content.len();
        Ok(Block { pack: blob.pack, offset, content })
    }
}
