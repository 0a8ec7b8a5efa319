//! Makes a copy of a file equal to the original, by writing only the blocks that differ.

use crate::sys::disk_space::FreeSpaceGuard;
use rustix::fs::{FallocateFlags, SeekFrom};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Small enough that the data of both files stays in the CPU's cache until it is compared.
const READ_BYTES: usize = 256 << 10;
/// The unit in which differences are written.
const BLOCK_BYTES: usize = 16 << 10;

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

    /// Gives `copy` the first `size` bytes of `original`, with the same holes. If the original changes meanwhile, the
    /// copy's content is undefined until the next update.
    pub(super) fn update(&mut self, original: &File, copy: &File, size: u64) -> io::Result<()> {
        let copied_size = copy.metadata()?.len().min(size);
        copy.set_len(size)?;
        let mut offset = 0;
        while offset < size {
            let data = next_data_range(original, offset, size)?;
            punch_hole(copy, offset..data.start.min(copied_size))?;
            for start in data.clone().step_by(READ_BYTES) {
                let end = data.end.min(start + READ_BYTES as u64);
                self.update_range(original, copy, start..end, end <= copied_size)?;
            }
            offset = data.end;
        }
        Ok(())
    }

    fn update_range(&mut self, original: &File, copy: &File, range: Range<u64>, was_copied: bool) -> io::Result<()> {
        self.report_progress()?;
        let length = (range.end - range.start) as usize;
        let wanted = &mut self.original[..length];
        match original.read_exact_at(wanted, range.start) {
            // The file has shrunk, so it will be copied again.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            other => other?,
        }
        self.space.check_space_for_write(copy, length)?;
        if !was_copied {
            return copy.write_all_at(wanted, range.start);
        }
        let present = &mut self.copied[..length];
        copy.read_exact_at(present, range.start)?;
        let blocks = wanted.chunks(BLOCK_BYTES).zip(present.chunks(BLOCK_BYTES)).zip(range.step_by(BLOCK_BYTES));
        for ((wanted, present), offset) in blocks {
            if wanted != present {
                copy.write_all_at(wanted, offset)?;
            }
        }
        Ok(())
    }

    /// Signals progress, and fails if the snapshot was cancelled.
    pub(super) fn report_progress(&self) -> io::Result<()> {
        self.progress.iter().for_each(|progress| progress.send_replace(()));
        if self.cancelled.is_cancelled() { Err(io::Error::other("it is no longer needed")) } else { Ok(()) }
    }
}

/// Returns the first range of data at or after `offset`, or the empty range at `size`.
///
/// On ext4 the seek also waits for a `write` that is in progress. That matters because a write sets the file's change
/// time only when it begins.
fn next_data_range(file: &File, offset: u64, size: u64) -> io::Result<Range<u64>> {
    let seek = |to| match rustix::fs::seek(file, to) {
        Ok(position) => Ok(position.min(size)),
        Err(Errno::NXIO) => Ok(size),
        Err(errno) => Err(io::Error::from(errno)),
    };
    let start = seek(SeekFrom::Data(offset))?;
    let end = seek(SeekFrom::Hole(start))?;
    // A hole may have been punched between the two calls.
    Ok(start..if end > start { end } else { size })
}

fn punch_hole(file: &File, range: Range<u64>) -> io::Result<()> {
    if range.is_empty() {
        return Ok(());
    }
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    Ok(rustix::fs::fallocate(file, flags, range.start, range.end - range.start)?)
}
