//! Writes one volume of a backup as a tar, so that it is restored by the same code as every other archive.

use crate::error::{RepositoryError, Result};
use crate::file_modes::to_unix_permissions;
use rustic_core::repofile::{Node, NodeType};
use rustic_core::{IndexedFullStatus, Repository};
use skep_model::xattr_names::escape_xattr_name;
use std::collections::HashMap;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use tar::{EntryType, Header};

const BLOCK_BYTES: u64 = 512;
const HEADER_NAME_BYTES_MAX: usize = 100;
const NANOSECONDS_PER_SECOND: u128 = 1_000_000_000;

/// Writes the directory `root` and its content. After an error the tar lacks its end marker.
pub(crate) fn write_tar(repository: &Repository<IndexedFullStatus>, root: Node, out: impl Write) -> Result<()> {
    let mut tar = TarWriter { out, written_bytes: 0 };
    let mut first_names = HashMap::<(u64, u64), PathBuf>::new();
    let mut pending = vec![(PathBuf::from("."), root)];
    while let Some((path, node)) = pending.pop() {
        if node.meta.links > 1 && !node.is_dir() {
            let first = first_names.entry((node.meta.device_id, node.meta.inode)).or_insert_with(|| path.clone());
            if *first != path {
                tar.write_header(&path, &node, EntryType::Link, Some(first))?;
                continue;
            }
        }
        match node.node_type {
            NodeType::File => {
                tar.write_header(&path, &node, EntryType::Regular, None)?;
                let end = tar.written_bytes.checked_add(node.meta.size);
                repository.dump(&node, &mut tar)?;
                if Some(tar.written_bytes) != end {
                    return Err(RepositoryError::Damaged(format!("the content of {path:?} has the wrong size")));
                }
                tar.pad_to_block()?;
            }
            NodeType::Dir => {
                tar.write_header(&path, &node, EntryType::Directory, None)?;
                let id = node.subtree.ok_or_else(|| RepositoryError::Damaged(format!("{path:?} has no listing")))?;
                let children = repository.get_tree(&id)?.nodes.into_iter().rev();
                let directory = path.strip_prefix(".").unwrap_or(&path);
                pending.extend(children.map(|child| (directory.join(child.name()), child)));
            }
            NodeType::Symlink { .. } => {
                tar.write_header(&path, &node, EntryType::Symlink, Some(node.node_type.to_link()))?;
            }
            NodeType::Dev { .. } => tar.write_header(&path, &node, EntryType::Block, None)?,
            NodeType::Chardev { .. } => tar.write_header(&path, &node, EntryType::Char, None)?,
            NodeType::Fifo => tar.write_header(&path, &node, EntryType::Fifo, None)?,
            NodeType::Socket => {}
        }
    }
    tar.write_all(&[0; 2 * BLOCK_BYTES as usize])?;
    Ok(tar.flush()?)
}

/// Unlike `tar::Builder`, this keeps names byte for byte, and does not end an incomplete archive when it is dropped.
struct TarWriter<W> {
    out: W,
    written_bytes: u64,
}

impl<W: Write> TarWriter<W> {
    fn write_header(&mut self, path: &Path, node: &Node, kind: EntryType, link: Option<&Path>) -> io::Result<()> {
        self.write_extension(EntryType::XHeader, &pax_records(node))?;
        let mut header = new_header(kind, if kind == EntryType::Regular { node.meta.size } else { 0 });
        header.set_mode(to_unix_permissions(node.meta.mode.unwrap_or(0)));
        header.set_uid(node.meta.uid.unwrap_or(0).into());
        header.set_gid(node.meta.gid.unwrap_or(0).into());
        if let NodeType::Dev { device } | NodeType::Chardev { device } = node.node_type {
            header.set_device_major(rustix::fs::major(device))?;
            header.set_device_minor(rustix::fs::minor(device))?;
        }
        if let Some(link) = link {
            self.write_name(EntryType::GNULongLink, link, &mut header.as_old_mut().linkname)?;
        }
        self.write_name(EntryType::GNULongName, path, &mut header.as_old_mut().name)?;
        header.set_cksum();
        self.write_all(header.as_bytes())
    }

    /// Fills a name `field` of a header, and writes an entry of the given `kind` if the name is too long for it.
    fn write_name(&mut self, kind: EntryType, name: &Path, field: &mut [u8; HEADER_NAME_BYTES_MAX]) -> io::Result<()> {
        let name = name.as_os_str().as_bytes();
        let length = name.len().min(field.len());
        field[..length].copy_from_slice(&name[..length]);
        if length == name.len() { Ok(()) } else { self.write_extension(kind, &[name, &[0]].concat()) }
    }

    fn write_extension(&mut self, kind: EntryType, content: &[u8]) -> io::Result<()> {
        let mut header = new_header(kind, content.len() as u64);
        header.set_cksum();
        self.write_all(header.as_bytes())?;
        self.write_all(content)?;
        self.pad_to_block()
    }

    fn pad_to_block(&mut self) -> io::Result<()> {
        let missing = self.written_bytes.next_multiple_of(BLOCK_BYTES) - self.written_bytes;
        self.write_all(&[0; BLOCK_BYTES as usize][..missing as usize])
    }
}

impl<W: Write> Write for TarWriter<W> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let count = self.out.write(data)?;
        self.written_bytes += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

fn new_header(kind: EntryType, size_bytes: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(size_bytes);
    header.set_mode(0);
    header.set_uid(0);
    header.set_gid(0);
    header
}

fn pax_records(node: &Node) -> Vec<u8> {
    let time_ns = node.meta.mtime.map_or(0, |time| time.as_nanosecond());
    let sign = if time_ns < 0 { "-" } else { "" };
    let seconds = time_ns.unsigned_abs() / NANOSECONDS_PER_SECOND;
    let fraction = time_ns.unsigned_abs() % NANOSECONDS_PER_SECOND;
    let mut records = pax_record("mtime", format!("{sign}{seconds}.{fraction:09}").as_bytes());
    for xattr in &node.meta.extended_attributes {
        let key = format!("SCHILY.xattr.{}", escape_xattr_name(&xattr.name));
        records.extend(pax_record(&key, xattr.value.as_deref().unwrap_or(&[])));
    }
    records
}

/// Formats `LENGTH KEY=VALUE\n`, where the length includes its own digits.
fn pax_record(key: &str, value: &[u8]) -> Vec<u8> {
    let rest = key.len() + value.len() + " =\n".len();
    let digits = |number: usize| number.to_string().len();
    let length = rest + digits(rest + digits(rest));
    [format!("{length} {key}=").as_bytes(), value, b"\n"].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pax_record_states_its_own_length() {
        for size in 0..1100 {
            let record = String::from_utf8(pax_record("k", &vec![b'v'; size])).unwrap();
            assert_eq!(record.split(' ').next().unwrap().parse(), Ok(record.len()));
        }
    }
}
