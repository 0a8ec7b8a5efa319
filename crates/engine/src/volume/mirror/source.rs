//! The source of a mirror: makes snapshots of the volumes, and sends what the target lacks. Everything here blocks.

use super::protocol::{
    BUFFER_BYTES, Commit, DATA_BYTES_MAX, FileHeader, Record, Reply, Span, VolumeHeader, malformed, read_message,
    write_message,
};
use super::resync;
use crate::volume::snapshot::SnapshotBuilder;
use crate::volume::snapshot::changed_blocks::RemoteFile;
use crate::volume::snapshot::file_content::{for_each_data_range, next_data_offset, split_range};
use crate::volume::snapshot::listing::{Entry, Kind};
use rustix::fs::Advice;
use skep_image::ImageResult;
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Instant;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

const ZSTD_LEVEL: i32 = 1;
/// A clone does not share its original's page cache, so each changed range would otherwise wait for the disk in turn.
const RANGES_READ_AHEAD: usize = 128;

/// The snapshot of a mirror's volumes, with what is known of the target. After a failed snapshot it must be dropped.
pub(crate) struct MirrorSource {
    snapshot: SnapshotBuilder,
    volumes: Vec<VolumeHeader>,
    directories: Vec<PathBuf>,
    /// The round that the snapshot is ready for; `None` while it is being updated.
    ready: Option<Commit>,
    /// The last round that the target has confirmed, or 0.
    base: u64,
    /// Whether the listings may differ from those of `base`.
    has_new_listings: bool,
    /// The greatest key that the target may use.
    remote_key_max: u64,
    /// No write from before this instant is missing in the snapshot.
    pub(crate) begun_at: Instant,
    /// A task that ends with the snapshot.
    pub(crate) space_watcher: Option<AbortOnDropHandle<()>>,
}

impl MirrorSource {
    /// Creates an empty snapshot below `parent`. `volumes` holds each volume's header and directory.
    pub(crate) fn create(
        parent: &Path,
        volumes: Vec<(VolumeHeader, PathBuf)>,
        cancelled: CancellationToken,
    ) -> ImageResult<Self> {
        let (volumes, directories): (Vec<_>, Vec<_>) = volumes.into_iter().unzip();
        let snapshot = SnapshotBuilder::create(parent, &directories, 1, cancelled)?;
        Ok(Self {
            snapshot,
            volumes,
            directories,
            ready: None,
            base: 0,
            has_new_listings: true,
            remote_key_max: 0,
            begun_at: Instant::now(),
            space_watcher: None,
        })
    }

    pub(crate) fn is_of(&self, volumes: &[(VolumeHeader, PathBuf)]) -> bool {
        self.volumes.iter().eq(volumes.iter().map(|(header, _)| header))
    }

    /// Updates the snapshot while the containers run. Returns `true` if the volumes have not changed since the last
    /// consistent snapshot, so that no capture is needed.
    pub(crate) fn prepare(&mut self) -> ImageResult<bool> {
        let was_consistent = self.ready.take().is_some_and(|ready| ready.is_consistent);
        Ok(self.snapshot.prepare(&self.directories)? && was_consistent)
    }

    /// Updates the snapshot while nothing writes to the volumes.
    pub(crate) fn capture(&mut self, progress: watch::Sender<()>) -> ImageResult<()> {
        self.ready = None;
        self.has_new_listings = true;
        self.snapshot.capture(&self.directories, progress)
    }

    /// Takes the place of [`Self::capture`] while the containers run.
    pub(crate) fn copy_without_pause(&mut self) -> ImageResult<()> {
        self.ready = None;
        self.has_new_listings = true;
        self.snapshot.copy_without_pause(&self.directories)
    }

    /// Completes the snapshot, and returns the number of the round that may send it.
    pub(crate) fn settle(&mut self, is_consistent: bool) -> ImageResult<u64> {
        self.snapshot.settle()?;
        // Random, so that no round of an earlier daemon can be mistaken for this one.
        let round = rand::random::<u64>().max(1);
        self.ready = Some(Commit { round, is_consistent });
        Ok(round)
    }

    /// Sends the snapshot that was made for `round`, and returns the number of bytes sent. `before_commit` is called
    /// when only the target's confirmation is outstanding.
    pub(crate) fn send<S: Read + Write>(
        &mut self,
        round: u64,
        stream: S,
        before_commit: impl FnOnce(&mut S),
    ) -> io::Result<u64> {
        let commit = self.ready.filter(|ready| ready.round == round);
        let commit = commit.ok_or_else(|| io::Error::other("the snapshot was replaced by a newer one"))?;
        let mut stream = BufReader::with_capacity(BUFFER_BYTES, stream);
        write_message(stream.get_mut(), &self.base)?;
        stream.get_mut().flush()?;
        match read_message(&mut stream)? {
            Reply::HasBase if self.base != 0 => {}
            first => {
                self.base = 0;
                self.has_new_listings = true;
                self.remote_key_max = resync::compare_files(&mut self.snapshot, &self.volumes, first, &mut stream)?;
            }
        }
        let counted = CountingWriter { out: stream.get_mut(), bytes: 0 };
        let mut encoder =
            zstd::stream::write::Encoder::new(BufWriter::with_capacity(BUFFER_BYTES, counted), ZSTD_LEVEL)?;
        encoder.include_checksum(true)?;
        let mut out = BufWriter::with_capacity(BUFFER_BYTES, encoder);
        let remote_keys = self.send_files(&mut out)?;
        if self.has_new_listings {
            self.send_listings(&remote_keys, &mut out)?;
        }
        write_message(&mut out, &Record::Commit(commit))?;
        let mut out = out.into_inner().map_err(io::IntoInnerError::into_error)?.finish()?;
        out.flush()?;
        let sent_bytes = out.get_ref().bytes;
        drop(out);
        before_commit(stream.get_mut());
        let Reply::Committed = read_message(&mut stream)? else { return Err(malformed("a confirmation was expected")) };
        for (key, remote_key) in remote_keys {
            let copy = self.snapshot.copies.copy_mut(key)?;
            copy.remote = Some(RemoteFile::unchanged(remote_key, copy.size));
        }
        self.base = round;
        self.has_new_listings = false;
        Ok(sent_bytes)
    }

    /// Sends the new files and the changes of the others. Returns the target's key for each copy.
    fn send_files(&mut self, out: &mut impl Write) -> io::Result<HashMap<u64, u64>> {
        let copies = &mut self.snapshot.copies;
        let mut remote_keys = HashMap::new();
        let mut buffer = vec![0; DATA_BYTES_MAX];
        for key in copies.keys() {
            let path = copies.copy_path(key)?;
            let copy = copies.copy_mut(key)?;
            let size = copy.size;
            let Some(remote) = &copy.remote else {
                self.remote_key_max =
                    self.remote_key_max.checked_add(1).ok_or_else(|| malformed("a key is too large"))?;
                remote_keys.insert(key, self.remote_key_max);
                write_message(out, &Record::NewFile(FileHeader { key: self.remote_key_max, size, shrunk_to: 0 }))?;
                let file = File::open(path)?;
                for_each_data_range(&file, 0..size, |range| send_data(&file, range, &mut buffer, out))?;
                continue;
            };
            remote_keys.insert(key, remote.key);
            if remote.changed.is_empty() && (remote.size, remote.shrunk_to) == (size, size) {
                continue;
            }
            write_message(
                out,
                &Record::ChangedFile(FileHeader { key: remote.key, size, shrunk_to: remote.shrunk_to }),
            )?;
            let file = File::open(path)?;
            let ranges = || remote.changed.ranges().take_while(|changed| changed.start < size);
            let mut upcoming = ranges();
            upcoming.by_ref().take(RANGES_READ_AHEAD).for_each(|range| start_reading(&file, range));
            for changed in ranges() {
                upcoming.next().into_iter().for_each(|range| start_reading(&file, range));
                let end = changed.end.min(size);
                // Only leading holes are sought: finding the next hole means walking all extents up to it.
                let start = next_data_offset(&file, changed.start, end)?;
                if start > changed.start {
                    write_message(out, &Record::Hole(Span { offset: changed.start, length: start - changed.start }))?;
                }
                send_data(&file, start..end, &mut buffer, out)?;
            }
        }
        Ok(remote_keys)
    }

    fn send_listings(&self, remote_keys: &HashMap<u64, u64>, out: &mut impl Write) -> io::Result<()> {
        for (volume, listing) in self.volumes.iter().zip(&self.snapshot.listings) {
            write_message(out, &Record::Volume(volume.clone()))?;
            for entry in &listing.0 {
                let mut entry = Entry::clone(entry);
                if let Kind::File(key) = &mut entry.kind {
                    *key = *remote_keys.get(key).ok_or(io::ErrorKind::NotFound)?;
                }
                write_message(out, &Record::Entry(entry))?;
            }
        }
        Ok(())
    }
}

/// Asks the kernel to read a range into the page cache in the background.
fn start_reading(file: &File, range: Range<u64>) {
    let length = NonZeroU64::new(range.end - range.start);
    if let Err(error) = rustix::fs::fadvise(file, range.start, length, Advice::WillNeed) {
        tracing::trace!(%error, "cannot read ahead");
    }
}

fn send_data(file: &File, range: Range<u64>, buffer: &mut [u8], out: &mut impl Write) -> io::Result<()> {
    for part in split_range(range, buffer.len() as u64) {
        let span = Span { offset: part.start, length: part.end - part.start };
        let data = &mut buffer[..span.length as usize];
        file.read_exact_at(data, span.offset)?;
        write_message(out, &Record::Data(span))?;
        out.write_all(data)?;
    }
    Ok(())
}

struct CountingWriter<W> {
    out: W,
    bytes: u64,
}

impl<W: Write> Write for CountingWriter<W> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let count = self.out.write(data)?;
        self.bytes += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
