//! Finds the blocks in which two clones of one file differ, and brings a clone up to date.

use super::changed_blocks::ChangedBlocks;
use super::file_content::{READ_BYTES, differing_ranges, next_data_offset, split_range};
use crate::sys::file_extents::{Extent, clone_range, read_extents, write_back};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

const XFS_MAGIC: u32 = 0x5846_5342;
/// How much of a file is compared at once, which bounds the memory for the extents of a fragmented file.
const WINDOW_BYTES: u64 = 64 << 20;

pub(super) fn is_on_xfs(file: &File) -> io::Result<bool> {
    Ok(rustix::fs::fstatfs(file)?.f_type as u32 == XFS_MAGIC)
}

/// Clones those blocks of `original` again that `clone` no longer shares with it, and reports each range to
/// `on_change` first. Only for XFS. Cloning the whole file would take some microseconds for each of its extents.
///
/// Returns `false` if a range was refused, as happens when the original's size changes meanwhile. If the original is
/// written meanwhile, the clone's content is undefined until the next update.
pub(super) fn update_clone(
    original: &File,
    clone: &File,
    size: u64,
    mut on_change: impl FnMut(Range<u64>) -> io::Result<()>,
) -> io::Result<bool> {
    if clone.metadata()?.len() != size {
        clone.set_len(size)?;
    }
    // A dirty page still shows the shared extent that it will replace.
    [original, clone].into_iter().try_for_each(write_back)?;
    let mut changed = ChangedBlocks::default();
    mark_changes(original, clone, &mut changed)?;
    let mut is_complete = true;
    for range in changed.ranges().map(|range| range.start..range.end.min(size)) {
        on_change(range.clone())?;
        match clone_range(original, clone, range) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => is_complete = false,
            other => other?,
        }
    }
    Ok(is_complete)
}

/// Marks the blocks of `new` that may differ from `old`. A change that is made meanwhile may be missed.
///
/// On XFS no data is read: two files differ only where they do not share their blocks on the disk. Other file systems
/// relocate or compress data in the background, so there the content is compared.
pub(super) fn mark_changes(old: &File, new: &File, changed: &mut ChangedBlocks) -> io::Result<()> {
    let is_xfs = is_on_xfs(new)?;
    let size = new.metadata()?.len();
    let mut offset = 0;
    loop {
        let start = next_data_offset(old, offset, size)?.min(next_data_offset(new, offset, size)?);
        if start >= size {
            return Ok(());
        }
        offset = size.min(start + WINDOW_BYTES);
        if is_xfs {
            let old_extents = read_extents(old, start..offset)?;
            let new_extents = read_extents(new, start..offset)?;
            mark_unshared(&old_extents, &new_extents, changed);
            mark_unshared(&new_extents, &old_extents, changed);
        } else {
            mark_different_content(old, new, start..offset, changed)?;
        }
    }
}

/// Marks the parts of the extents `own` that are not at the same position on the disk in `other`.
fn mark_unshared(own: &[Extent], other: &[Extent], changed: &mut ChangedBlocks) {
    let shift = |extent: &Extent| extent.shared_position.map(|position| position.wrapping_sub(extent.range.start));
    for extent in own {
        let first = other.partition_point(|other| other.range.end <= extent.range.start);
        let overlapping = other[first..].iter().take_while(|other| other.range.start < extent.range.end);
        let mut offset = extent.range.start;
        for shared in overlapping.filter(|other| shift(extent).is_some() && shift(other) == shift(extent)) {
            changed.mark(offset..shared.range.start);
            offset = shared.range.end;
        }
        changed.mark(offset..extent.range.end);
    }
}

fn mark_different_content(old: &File, new: &File, window: Range<u64>, changed: &mut ChangedBlocks) -> io::Result<()> {
    let known_end = old.metadata()?.len().clamp(window.start, window.end);
    changed.mark(known_end..window.end);
    let mut old_bytes = vec![0; READ_BYTES];
    let mut new_bytes = vec![0; READ_BYTES];
    for range in split_range(window.start..known_end, READ_BYTES as u64) {
        let length = (range.end - range.start) as usize;
        old.read_exact_at(&mut old_bytes[..length], range.start)?;
        new.read_exact_at(&mut new_bytes[..length], range.start)?;
        for part in differing_ranges(&old_bytes[..length], &new_bytes[..length]) {
            changed.mark(range.start + part.start as u64..range.start + part.end as u64);
        }
    }
    Ok(())
}
