//! The messages of a round. Each is a length-prefixed frame of MessagePack.
//!
//! 1. The source sends the number of the last round that the target has confirmed, or 0.
//! 2. The target responds with [`Reply::HasBase`] if that is its last round. Otherwise it describes all its files by
//!    digests, from which the source works out what the target lacks.
//! 3. The source sends [`Record`]s in one zstd frame, ending with [`Record::Commit`].
//! 4. The target responds with [`Reply::Committed`] once the round is durable.
//!
//! The target stores the same records in its journal and its listing, so their format is part of the data root.

use crate::volume::snapshot::listing::Entry;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_framing::blocking::{read_frame, write_frame};
use skep_model::Timestamp;
use std::collections::BTreeMap;
use std::io::{self, BufRead, Read, Write};

/// Maximum size of a message. The largest is an entry with many extended attributes.
const FRAME_BYTES_MAX: u64 = 8 << 20;
/// Maximum number of bytes after a [`Record::Data`].
pub(super) const DATA_BYTES_MAX: usize = 256 << 10;
pub(super) const BUFFER_BYTES: usize = 256 << 10;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Record {
    /// Begins a file that the target does not have.
    NewFile(FileHeader),
    /// Begins the changes to a file that the target has.
    ChangedFile(FileHeader),
    /// Is followed by the content of this part of the file.
    Data(Span),
    Hole(Span),
    /// Begins the listing of a volume. A round without listings keeps the previous ones.
    Volume(VolumeHeader),
    Entry(Entry),
    Commit(Commit),
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct FileHeader {
    pub(super) key: u64,
    pub(super) size: u64,
    /// The file is cut off here before it gets its new size.
    pub(super) shrunk_to: u64,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Span {
    pub(super) offset: u64,
    pub(super) length: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct VolumeHeader {
    pub(crate) name: String,
    /// Identifies the copy on the source node.
    pub(crate) created: Timestamp,
    pub(crate) labels: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Commit {
    pub(super) round: u64,
    /// Whether the round shows the volumes at one instant.
    pub(super) is_consistent: bool,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Reply {
    HasBase,
    /// Begins the description of a file that the target has.
    File(DescribedFile),
    /// The digests of consecutive chunks of the file, from an offset on. Chunks that are holes are left out.
    Digests(u64, Vec<(u64, u64)>),
    /// Ends the description of all files.
    Described,
    Committed,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct DescribedFile {
    pub(super) volume: String,
    pub(super) path: Vec<u8>,
    pub(super) key: u64,
    pub(super) size: u64,
}

pub(super) fn write_message(out: &mut impl Write, message: &impl Serialize) -> io::Result<()> {
    write_frame(out, &rmp_serde::to_vec_named(message).map_err(io::Error::other)?)
}

pub(super) fn read_message<T: DeserializeOwned>(from: &mut impl Read) -> io::Result<T> {
    rmp_serde::from_slice(&read_frame(from, FRAME_BYTES_MAX)?).map_err(|error| malformed(&error.to_string()))
}

/// Reads the next record of a file, or returns `None` at its end.
pub(super) fn read_stored_record(from: &mut impl BufRead) -> io::Result<Option<Record>> {
    if from.fill_buf()?.is_empty() { Ok(None) } else { read_message(from).map(Some) }
}

/// Reads the content that follows a [`Record::Data`].
pub(super) fn read_data<'a>(from: &mut impl Read, span: Span, buffer: &'a mut [u8]) -> io::Result<&'a [u8]> {
    let data = usize::try_from(span.length).ok().and_then(|length| buffer.get_mut(..length));
    let data = data.ok_or_else(|| malformed("a block is too large"))?;
    from.read_exact(data)?;
    Ok(data)
}

pub(super) fn malformed(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("malformed data: {reason}"))
}
