//! The target of a mirror: receives a round, and stores it atomically. Everything here blocks.

use super::protocol::{
    BUFFER_BYTES, Commit, DATA_BYTES_MAX, Record, Reply, Span, malformed, read_data, read_message, write_message,
};
use super::resync;
use super::stored_mirror::{FilesToSync, State, StoredMirror};
use crate::volume::snapshot::listing::{ENTRIES_MAX, Kind};
use skep_fs::disk_space::{DiskSpace, FreeSpaceGuard};
use skep_fs::writeback::start_writeback;
use skep_model::Timestamp;
use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The number of bytes to write to new files between requests to the kernel to start flushing them.
const WRITEBACK_BYTES: u64 = 8 << 20;

/// Receives the round numbered `round`, which shows the instant `taken_at`, into the mirror in `directory`. After a
/// failure, the mirror still shows its previous round.
pub(crate) fn receive_round(
    directory: &Path,
    round: u64,
    taken_at: Timestamp,
    stream: impl Read + Write,
) -> io::Result<()> {
    let (mut mirror, keys) = open_or_replace_damaged(directory)?;
    if round == 0 || round == mirror.state.round || round == mirror.state.listing {
        return Err(malformed("the round is not new"));
    }
    let received = receive_and_commit(&mut mirror, keys, (round, taken_at), stream);
    // This applies the new round, or frees the space of a failed one. The state is read again, because a failed commit
    // may have taken effect.
    let settled = StoredMirror::open(directory).and_then(|mirror| mirror.settle()).map(drop);
    received.and(settled)
}

fn open_or_replace_damaged(directory: &Path) -> io::Result<(StoredMirror, HashSet<u64>)> {
    let open = || {
        let mirror = StoredMirror::open(directory)?;
        if !mirror.state.promotion.is_empty() {
            return Err(io::Error::other("the copy has been made a volume"));
        }
        mirror.create_directories()?;
        let keys = mirror.settle()?;
        Ok((mirror, keys))
    };
    match open() {
        Err(error) if matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof) => {
            tracing::error!(directory = %directory.display(), %error, "a copy of volumes is damaged, and is made again");
            StoredMirror::remove(directory)?;
            open()
        }
        opened => opened,
    }
}

fn receive_and_commit(
    mirror: &mut StoredMirror,
    keys: HashSet<u64>,
    (round, taken_at): (u64, Timestamp),
    stream: impl Read + Write,
) -> io::Result<()> {
    let mut stream = BufReader::with_capacity(BUFFER_BYTES, stream);
    let base: u64 = read_message(&mut stream)?;
    let mut out = BufWriter::with_capacity(BUFFER_BYTES, stream.get_mut());
    match base != 0 && base == mirror.state.round {
        true => write_message(&mut out, &Reply::HasBase)?,
        false => resync::describe_files(mirror, &mut out)?,
    }
    out.flush()?;
    drop(out);

    let decoder = zstd::stream::read::Decoder::with_buffer(&mut stream)?.single_frame();
    let mut records = BufReader::with_capacity(BUFFER_BYTES, decoder);
    let mut incoming = IncomingRound::new(mirror, round, keys)?;
    let commit = incoming.receive_records(&mut records)?;
    // Reading to the end of the frame verifies its checksum.
    if commit.round != round || records.read(&mut [0])? != 0 {
        return Err(malformed("the round does not end as announced"));
    }
    drop(records);
    let listing = if incoming.make_durable()? { round } else { mirror.state.listing };
    mirror.save_state(State { round, listing, taken_at, is_consistent: commit.is_consistent, ..State::default() })?;
    write_message(stream.get_mut(), &Reply::Committed)?;
    stream.get_mut().flush()
}

/// A round that is not committed yet.
struct IncomingRound<'a> {
    mirror: &'a StoredMirror,
    round: u64,
    /// The keys of the previous round's files, and of the new files so far.
    keys: HashSet<u64>,
    new_files: FilesToSync,
    journal: BufWriter<File>,
    listing: Option<BufWriter<File>>,
    /// The number of entries in the listing of the last volume.
    entries: usize,
    /// Whether content is for a new file, as opposed to the journal.
    is_in_new_file: bool,
    unflushed_bytes: u64,
    space: FreeSpaceGuard,
}

impl<'a> IncomingRound<'a> {
    fn new(mirror: &'a StoredMirror, round: u64, keys: HashSet<u64>) -> io::Result<Self> {
        Ok(Self {
            mirror,
            round,
            keys,
            new_files: FilesToSync::default(),
            journal: BufWriter::with_capacity(BUFFER_BYTES, File::create_new(mirror.journal_path(round))?),
            listing: None,
            entries: 0,
            is_in_new_file: true,
            unflushed_bytes: 0,
            space: FreeSpaceGuard::default(),
        })
    }

    fn receive_records(&mut self, from: &mut impl Read) -> io::Result<Commit> {
        let mut buffer = vec![0; DATA_BYTES_MAX];
        let mut size = 0;
        loop {
            let record = read_message(from)?;
            match &record {
                Record::NewFile(header) if self.keys.insert(header.key) => {
                    let file = File::create_new(self.mirror.file_path(header.key))?;
                    file.set_len(header.size)?;
                    self.new_files.push(file);
                    self.is_in_new_file = true;
                    size = header.size;
                }
                Record::ChangedFile(header) if self.keys.contains(&header.key) && header.shrunk_to <= header.size => {
                    write_message(&mut self.journal, &record)?;
                    self.is_in_new_file = false;
                    size = header.size;
                }
                Record::Data(span) if is_within(*span, size) => {
                    self.store_data(*span, read_data(from, *span, &mut buffer)?)?
                }
                Record::Hole(span) if is_within(*span, size) && !self.is_in_new_file => {
                    write_message(&mut self.journal, &record)?;
                }
                Record::Volume(_) | Record::Entry(_) => self.store_listing_record(&record)?,
                Record::Commit(commit) => return Ok(*commit),
                _ => return Err(malformed("a record does not fit the copy")),
            }
        }
    }

    fn store_data(&mut self, span: Span, data: &[u8]) -> io::Result<()> {
        self.space.check_space_for_write(self.journal.get_ref(), data.len())?;
        if !self.is_in_new_file {
            write_message(&mut self.journal, &Record::Data(span))?;
            return self.journal.write_all(data);
        }
        let file = self.new_files.last()?;
        file.write_all_at(data, span.offset)?;
        self.unflushed_bytes += span.length;
        if self.unflushed_bytes >= WRITEBACK_BYTES {
            self.unflushed_bytes = 0;
            start_writeback(file);
        }
        Ok(())
    }

    fn store_listing_record(&mut self, record: &Record) -> io::Result<()> {
        if let Record::Entry(entry) = record {
            self.entries += 1;
            let is_known = !matches!(entry.kind, Kind::File(key) if !self.keys.contains(&key));
            if !is_known || self.listing.is_none() || self.entries > ENTRIES_MAX {
                return Err(malformed("an entry does not fit the copy"));
            }
        } else {
            self.entries = 0;
        }
        let listing = match &mut self.listing {
            Some(listing) => listing,
            absent => absent.insert(BufWriter::new(File::create_new(self.mirror.listing_path(self.round))?)),
        };
        write_message(listing, record)
    }

    /// Syncs everything that the commit will refer to. Returns whether the round has a listing.
    fn make_durable(mut self) -> io::Result<bool> {
        self.journal.flush()?;
        // A committed journal must be applied before a failover, and may fill as many new blocks as it holds.
        let journal_bytes = self.journal.get_ref().metadata()?.len();
        if journal_bytes > 0 && !DiskSpace::measure(self.journal.get_ref())?.has_room_for(journal_bytes) {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "No space left on device to apply the changes"));
        }
        let has_listing = self.listing.is_some();
        for writer in [Some(self.journal), self.listing].into_iter().flatten() {
            self.new_files.push(writer.into_inner().map_err(io::IntoInnerError::into_error)?);
        }
        self.new_files.push(File::open(self.mirror.files_dir())?);
        self.new_files.push(File::open(self.mirror.directory())?);
        self.new_files.sync()?;
        Ok(has_listing)
    }
}

fn is_within(span: Span, size: u64) -> bool {
    span.offset.checked_add(span.length).is_some_and(|end| end <= size)
}
