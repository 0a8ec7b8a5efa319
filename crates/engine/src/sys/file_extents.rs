//! Reads where a file's data lies on its disk (`FS_IOC_FIEMAP`).

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;

const FS_IOC_FIEMAP: u32 = 0xC020_660B;
const EXTENTS_PER_CALL: usize = 256;
const EXTENT_LAST: u32 = 0x1;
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

/// Lists the extents within `window`, in order. Holes are left out.
pub(crate) fn read_extents(file: &File, window: Range<u64>) -> io::Result<Vec<Extent>> {
    let mut extents = Vec::new();
    let mut offset = window.start;
    while offset < window.end {
        let mut map = RawMap {
            start: offset,
            length: window.end - offset,
            flags: 0,
            mapped_extents: 0,
            extent_count: EXTENTS_PER_CALL as u32,
            reserved: 0,
            extents: [RawExtent::default(); EXTENTS_PER_CALL],
        };
        // SAFETY: `map` has the kernel's layout, and room for as many extents as it declares.
        if unsafe { libc::ioctl(file.as_raw_fd(), FS_IOC_FIEMAP as _, &raw mut map) } != 0 {
            return Err(io::Error::last_os_error());
        }
        if map.mapped_extents == 0 {
            break;
        }
        for raw in map.extents.iter().take(map.mapped_extents as usize) {
            let range = raw.logical.max(offset)..(raw.logical + raw.length).min(window.end);
            let is_plain_and_shared = raw.flags & !EXTENT_LAST == EXTENT_SHARED;
            let shared_position = is_plain_and_shared.then(|| raw.physical + (range.start - raw.logical));
            offset = range.end;
            extents.push(Extent { range, shared_position });
        }
    }
    Ok(extents)
}
