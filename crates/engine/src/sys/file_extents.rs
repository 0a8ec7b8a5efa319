//! Reads where a file's data lies on its disk (`FS_IOC_FIEMAP`), and shares it with another file (`FICLONERANGE`).

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;

const FS_IOC_FIEMAP: u32 = 0xC020_660B;
const EXTENTS_PER_CALL: usize = 256;
const MAP_AFTER_WRITEBACK: u32 = 0x1;
const EXTENT_LAST: u32 = 0x1;
const EXTENT_UNWRITTEN: u32 = 0x800;
const EXTENT_SHARED: u32 = 0x2000;

/// A range of a file that is contiguous on the disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Extent {
    pub(crate) range: Range<u64>,
    /// The position on the disk of the range's first byte, if the range is plain data that several files share.
    pub(crate) shared_position: Option<u64>,
}

/// `struct fiemap_extent`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct RawExtent {
    logical: u64,
    physical: u64,
    length: u64,
    reserved64: [u64; 2],
    flags: u32,
    reserved: [u32; 3],
}

/// `struct fiemap`, with room for its extents.
#[repr(C)]
struct RawMap {
    start: u64,
    length: u64,
    flags: u32,
    mapped_extents: u32,
    extent_count: u32,
    reserved: u32,
    extents: [RawExtent; EXTENTS_PER_CALL],
}

/// Lists the extents within `window`, in order. Holes are left out, and so is space that is only reserved.
pub(crate) fn read_extents(file: &File, window: Range<u64>) -> io::Result<Vec<Extent>> {
    let mut extents = Vec::new();
    let mut offset = window.start;
    while offset < window.end {
        let map = read_map(file, offset..window.end, 0)?;
        if map.mapped_extents == 0 {
            break;
        }
        for raw in map.extents.iter().take(map.mapped_extents as usize) {
            let range = raw.logical.max(offset)..(raw.logical + raw.length).min(window.end);
            let is_plain_and_shared = raw.flags & !EXTENT_LAST == EXTENT_SHARED;
            let shared_position = is_plain_and_shared.then(|| raw.physical + (range.start - raw.logical));
            offset = range.end;
            extents.extend((raw.flags & EXTENT_UNWRITTEN == 0).then_some(Extent { range, shared_position }));
        }
    }
    Ok(extents)
}

/// Writes a file's dirty pages to its disk, so that its extents show all changes. This does not make them durable.
pub(crate) fn write_back(file: &File) -> io::Result<()> {
    read_map(file, 0..1, MAP_AFTER_WRITEBACK).map(drop)
}

/// Makes a range of `clone` share the blocks and holes of `original`. The range must consist of whole blocks, or end
/// with both files; the error is [`io::ErrorKind::InvalidInput`] otherwise.
pub(crate) fn clone_range(original: &File, clone: &File, range: Range<u64>) -> io::Result<()> {
    // A length of 0 would mean the rest of the file.
    if range.is_empty() {
        return Ok(());
    }
    let request = libc::file_clone_range {
        src_fd: original.as_raw_fd().into(),
        src_offset: range.start,
        src_length: range.end - range.start,
        dest_offset: range.start,
    };
    // SAFETY: `request` has the kernel's layout, and is only read.
    match unsafe { libc::ioctl(clone.as_raw_fd(), libc::FICLONERANGE, &raw const request) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

fn read_map(file: &File, range: Range<u64>, flags: u32) -> io::Result<RawMap> {
    let mut map = RawMap {
        start: range.start,
        length: range.end - range.start,
        flags,
        mapped_extents: 0,
        extent_count: EXTENTS_PER_CALL as u32,
        reserved: 0,
        extents: [RawExtent::default(); EXTENTS_PER_CALL],
    };
    // SAFETY: `map` has the kernel's layout, and room for as many extents as it declares.
    match unsafe { libc::ioctl(file.as_raw_fd(), FS_IOC_FIEMAP as _, &raw mut map) } {
        0 => Ok(map),
        _ => Err(io::Error::last_os_error()),
    }
}
