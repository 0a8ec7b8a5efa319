//! Builds the header of a tar entry.

use rustix::fs::Stat;
use tar::{EntryType, Header};

pub(super) fn header_from_stat(stat: &Stat, kind: EntryType) -> Header {
    fill_header_from_stat(Header::new_gnu(), stat, kind)
}

pub(super) fn fill_header_from_stat(mut header: Header, stat: &Stat, kind: EntryType) -> Header {
    header.set_entry_type(kind);
    header.set_mode(stat.st_mode & 0o7777);
    header.set_uid(u64::from(stat.st_uid));
    header.set_gid(u64::from(stat.st_gid));
    header.set_mtime(u64::try_from(stat.st_mtime).unwrap_or(0));
    header.set_size(0);
    header
}

/// Copies as many bytes as fit into a header field. The rest of the field stays zero.
pub(super) fn fill_header_field(field: &mut [u8], bytes: &[u8]) {
    let length = bytes.len().min(field.len());
    field[..length].copy_from_slice(&bytes[..length]);
}

/// Returns a pax `mtime` record for a time before 1970, which a tar header cannot represent.
pub(super) fn pax_record_for_negative_mtime(stat: &Stat) -> Vec<(String, Vec<u8>)> {
    if stat.st_mtime >= 0 { Vec::new() } else { vec![("mtime".to_owned(), stat.st_mtime.to_string().into_bytes())] }
}
