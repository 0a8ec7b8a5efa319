//! Detects a database that has silently lost its latest writes.
//!
//! sled treats a truncated file as valid and continues with older pages. That is worse than failing, because the lost
//! writes were already acknowledged.
//!
//! Each batch of writes therefore gets a sequence number, which is stored in the database's last table and, once
//! durable, in a separate file. If the table's number is behind the file's, the database is reported as damaged. This
//! protects all records of that table, provided that it fits into one sled page.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

const FILE: &str = "newest";
const MODE: u32 = 0o600;
/// The database key that stores the sequence number of the last batch of writes. It sorts before all other keys.
const KEY: &[u8] = b"\0batch";

/// Numbers the batches of writes to a database, so that the loss of the latest batch can be detected when the database
/// is opened.
pub(crate) struct WriteBatchCounter {
    file: File,
    table: sled::Tree,
    newest: u64,
}

impl WriteBatchCounter {
    /// Compares the batch number in the table with the one in the file. Returns `None` if the latest batch is missing
    /// from the database.
    pub(crate) fn open(path: &Path, table: sled::Tree) -> io::Result<Option<Self>> {
        let file =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(MODE).open(path.join(FILE))?;
        let inside = table.get(KEY)?.and_then(|bytes| decode_batch_number(&bytes)).unwrap_or(0);
        let mut bytes = [0; 16];
        // The file has no valid number if an older version created the database, or if power failed before it was
        // written.
        let beside = file
            .read_exact_at(&mut bytes, 0)
            .ok()
            .and_then(|()| decode_batch_number_with_checksum(&bytes))
            .unwrap_or(0);
        Ok((inside >= beside).then_some(Self { file, table, newest: inside }))
    }

    /// Assigns the next number to the batch about to be written.
    pub(crate) fn begin_batch(&mut self) -> io::Result<()> {
        self.newest += 1;
        self.table.insert(KEY, &self.newest.to_be_bytes())?;
        Ok(())
    }

    /// Writes the current batch's sequence number to a separate file, against which the database is checked when it is
    /// next opened. Call this once the batch is durable. The file is not synced, because an outdated number in it never
    /// causes a false alarm; at worst a lost write goes undetected.
    pub(crate) fn mark_batch_durable(&self) -> io::Result<()> {
        self.file.write_all_at(&[self.newest.to_be_bytes(), (!self.newest).to_be_bytes()].concat(), 0)
    }
}

fn decode_batch_number(bytes: &[u8]) -> Option<u64> {
    bytes.try_into().ok().map(u64::from_be_bytes)
}

/// Decodes a number followed by its bitwise complement, or returns `None` if they do not match.
fn decode_batch_number_with_checksum(bytes: &[u8; 16]) -> Option<u64> {
    let (first, second) = bytes.split_at(8);
    let value = decode_batch_number(first)?;
    (decode_batch_number(second)? == !value).then_some(value)
}
