//! Makes a copy of a file equal to the original, by writing only the blocks that differ.

use super::changed_blocks::{BLOCK_BYTES, ChangedBlocks};
use rustix::fs::{FallocateFlags, SeekFrom};
use rustix::io::Errno;
use skep_fs::disk_space::FreeSpaceGuard;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Small enough that the data of both files stays in the CPU's cache until it is compared.
pub(crate) const READ_BYTES: usize = 256 << 10;

pub(super) struct ContentCopier {
    original: Vec<u8>,
    copied: Vec<u8>,
    space: FreeSpaceGuard,
    cancelled: CancellationToken,
    pub(super) progress: Option<watch::Sender<()>>,
}

impl ContentCopier {
    pub(super) fn new(cancelled: CancellationToken) -> Self {
        Self {
            original: vec![0; READ_BYTES],
            copied: vec![0; READ_BYTES],
            space: FreeSpaceGuard::default(),
            cancelled,
            progress: None,
        }
    }

    /// Gives `copy` the first `size` bytes of `original`, with the same holes, and marks what that alters in `changed`.
    /// If the original changes meanwhile, the copy's content is undefined until the next update.
    pub(super) fn update(
        &mut self,
        original: &File,
        copy: &File,
        size: u64,
        mut changed: Option<&mut ChangedBlocks>,
    ) -> io::Result<()> {
        let mut mark = |range| changed.iter_mut().for_each(|changed| changed.mark(Range::clone(&range)));
        let copied_size = copy.metadata()?.len().min(size);
        copy.set_len(size)?;
        let mut offset = 0;
        while offset < size {
            let data = next_data_range(original, offset, size)?;
            for_each_data_range(copy, offset..data.start.min(copied_size), |range| {
                mark(range.clone());
                punch_hole(copy, range)
            })?;
            let known_end = copied_size.clamp(data.start, data.end);
            for (part, was_copied) in [(data.start..known_end, true), (known_end..data.end, false)] {
                for range in split_range(part, READ_BYTES as u64) {
                    self.update_range(original, copy, (range, was_copied), &mut mark)?;
                }
            }
            offset = data.end;
        }
        Ok(())
    }

    fn update_range(
        &mut self,
        original: &File,
        copy: &File,
        (range, was_copied): (Range<u64>, bool),
        mark: &mut impl FnMut(Range<u64>),
    ) -> io::Result<()> {
        self.report_progress()?;
        let length = (range.end - range.start) as usize;
        let wanted = &mut self.original[..length];
        match original.read_exact_at(wanted, range.start) {
            // The file has shrunk, so it will be copied again.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            other => other?,
        }
        if !was_copied {
            self.space.check_space_for_write(copy, length)?;
            mark(range.clone());
            return copy.write_all_at(wanted, range.start);
        }
        let present = &mut self.copied[..length];
        copy.read_exact_at(present, range.start)?;
        for part in differing_ranges(wanted, present) {
            let start = range.start + part.start as u64;
            self.space.check_space_for_write(copy, part.len())?;
            mark(start..start + part.len() as u64);
            copy.write_all_at(&wanted[part], start)?;
        }
        Ok(())
    }

    /// Signals progress, and fails if the snapshot was cancelled.
    pub(super) fn report_progress(&self) -> io::Result<()> {
        self.progress.iter().for_each(|progress| progress.send_replace(()));
        if self.cancelled.is_cancelled() { Err(io::Error::other("it is no longer needed")) } else { Ok(()) }
    }
}

/// Lists the runs of blocks in which two buffers of the same length differ.
pub(super) fn differing_ranges(one: &[u8], other: &[u8]) -> Vec<Range<usize>> {
    let mut ranges: Vec<Range<usize>> = Vec::new();
    // Most reads have no difference, and one long comparison is the fastest.
    if one == other {
        return ranges;
    }
    let block_bytes = BLOCK_BYTES as usize;
    for (number, (one, other)) in one.chunks(block_bytes).zip(other.chunks(block_bytes)).enumerate() {
        let block = number * block_bytes..number * block_bytes + one.len();
        match ranges.last_mut() {
            _ if one == other => {}
            Some(last) if last.end == block.start => last.end = block.end,
            _ => ranges.push(block),
        }
    }
    ranges
}

/// Splits a range into parts of at most `length_max` bytes.
pub(crate) fn split_range(range: Range<u64>, length_max: u64) -> impl Iterator<Item = Range<u64>> {
    range.clone().step_by(length_max as usize).map(move |start| start..range.end.min(start + length_max))
}

/// Calls `visit` for each part of `within` that is not a hole.
pub(crate) fn for_each_data_range(
    file: &File,
    within: Range<u64>,
    mut visit: impl FnMut(Range<u64>) -> io::Result<()>,
) -> io::Result<()> {
    let mut offset = within.start;
    while offset < within.end {
        let data = next_data_range(file, offset, within.end)?;
        offset = data.end;
        if !data.is_empty() {
            visit(data)?;
        }
    }
    Ok(())
}

/// Returns the first offset from `offset` on that is not in a hole, or `size` if there is none before it.
pub(crate) fn next_data_offset(file: &File, offset: u64, size: u64) -> io::Result<u64> {
    seek_within(file, SeekFrom::Data(offset), size)
}

fn seek_within(file: &File, to: SeekFrom, size: u64) -> io::Result<u64> {
    match rustix::fs::seek(file, to) {
        Ok(position) => Ok(position.min(size)),
        Err(Errno::NXIO) => Ok(size),
        Err(errno) => Err(errno.into()),
    }
}

/// Returns the first range of data at or after `offset`, or the empty range at `size`.
///
/// On ext4 the seek also waits for a `write` that is in progress. That matters because a write sets the file's change
/// time only when it begins.
fn next_data_range(file: &File, offset: u64, size: u64) -> io::Result<Range<u64>> {
    let start = next_data_offset(file, offset, size)?;
    let end = seek_within(file, SeekFrom::Hole(start), size)?;
    // A hole may have been punched between the two calls.
    Ok(start..if end > start { end } else { size })
}

pub(crate) fn punch_hole(file: &File, range: Range<u64>) -> io::Result<()> {
    if range.is_empty() {
        return Ok(());
    }
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    Ok(rustix::fs::fallocate(file, flags, range.start, range.end - range.start)?)
}
