//! Reads large files in the order of their packs, so that each pack takes one request. In the order of the files, each
//! chunk could take one: a backup reads several files at once, and later backups replace single chunks.

use crate::blobs::{BlobDecoder, BlobLocation};
use crate::connection::Connection;
use crate::error::Result;
use crate::read_ahead::{Piece, ReadAhead};
use rustic_core::Id;
use rustic_core::repofile::Node;
use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The read-ahead sees enough smaller files at once to join their chunks.
const LARGE_FILE_BYTES_MIN: u64 = 4 << 20;

/// Takes a path, an offset in that file, and the content there.
pub(crate) type WriteAt<'a> = &'a mut dyn FnMut(&Path, u64, &[u8]) -> io::Result<()>;

/// The content that a volume's tar has left out: there these files are empty.
#[derive(Default)]
#[must_use]
pub struct LargeFiles {
    paths: Vec<PathBuf>,
    /// The chunks of each pack. The packs are in the order in which they are first needed.
    packs: Vec<Vec<(BlobLocation, Destination)>>,
    pack_numbers: HashMap<Id, usize>,
}

#[derive(Clone, Copy, Default)]
struct Destination {
    file: usize,
    offset: u64,
}

impl LargeFiles {
    pub(crate) fn takes(node: &Node) -> bool {
        // The kernel removes this attribute at each write.
        let has_capabilities = node.meta.extended_attributes.iter().any(|xattr| xattr.name == "security.capability");
        node.meta.size >= LARGE_FILE_BYTES_MIN && !has_capabilities
    }

    pub(crate) fn add(&mut self, path: PathBuf, chunks: Vec<BlobLocation>) {
        let mut destination = Destination { file: self.paths.len(), offset: 0 };
        self.paths.push(path);
        for chunk in chunks {
            let number = *self.pack_numbers.entry(chunk.pack).or_insert_with(|| {
                self.packs.push(Vec::new());
                self.packs.len() - 1
            });
            let bytes = u64::from(chunk.plain_bytes);
            self.packs[number].push((chunk, destination));
            destination.offset += bytes;
        }
    }

    pub(crate) fn read(mut self, connection: &Arc<Connection>, decoder: BlobDecoder, write: WriteAt<'_>) -> Result<()> {
        for chunks in &mut self.packs {
            chunks.sort_by_key(|(chunk, _)| chunk.range.start);
        }
        let chunks = self.packs.into_iter().flatten();
        let pieces = chunks.flat_map(|(chunk, destination)| [Piece::Other(destination), Piece::Chunk(chunk)]);
        let mut pieces = ReadAhead::new(pieces.map(Ok), connection, decoder)?;
        let mut next = Destination::default();
        while let Some(piece) = pieces.next_piece()? {
            match piece {
                Piece::Other(destination) => next = destination,
                Piece::Chunk(content) => write(&self.paths[next.file], next.offset, &content)?,
            }
        }
        Ok(())
    }
}
