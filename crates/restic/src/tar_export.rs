//! Writes one volume of a backup as a tar, so that it is restored by the same code as every other archive.

use crate::blobs::{BlobDecoder, BlobLocation, IndexedRepository};
use crate::connection::Connection;
use crate::error::{RepositoryError, Result};
use crate::file_modes::to_unix_permissions;
use crate::large_files::LargeFiles;
use crate::progress::ExportProgress;
use crate::read_ahead::{Piece, ReadAhead};
use crate::tree_reader::TreeReader;
use rustic_core::repofile::{Node, NodeType};
use skep_model::xattr_names::escape_xattr_name;
use std::collections::{HashMap, HashSet};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tar::{EntryType, Header};

const BLOCK_BYTES: u64 = 512;
const HEADER_NAME_BYTES_MAX: usize = 100;
const NANOSECONDS_PER_SECOND: u128 = 1_000_000_000;

/// Writes the directory `root` and its content. After an error the tar lacks its end marker.
pub(crate) fn write_tar(
    repository: &IndexedRepository,
    connection: &Arc<Connection>,
    root: Node,
    out: &mut dyn Write,
    progress: &dyn ExportProgress,
) -> Result<LargeFiles> {
    let mut trees = TreeReader::new(repository, connection)?;
    announce_total(&mut trees, &root, progress)?;
    let mut walk = Walk {
        repository,
        trees,
        large_files: LargeFiles::default(),
        directories: vec![(None, vec![root].into_iter())],
        chunks: Vec::new().into_iter(),
        first_names: HashMap::new(),
    };
    let pieces = std::iter::from_fn(|| walk.next_piece().transpose());
    let mut pieces = ReadAhead::new(pieces, connection, BlobDecoder::new(repository)?)?;
    let mut tar = TarWriter { out, written_bytes: 0 };
    while let Some(piece) = pieces.next_piece()? {
        match piece {
            Piece::Other(entry) => {
                tar.write_entry(&entry)?;
                progress.advance(1, 0);
            }
            Piece::Chunk(content) => {
                tar.write_all(&content)?;
                progress.advance(0, content.len() as u64);
            }
        }
    }
    tar.pad_to_block()?;
    tar.write_all(&[0; 2 * BLOCK_BYTES as usize])?;
    tar.flush()?;
    Ok(walk.large_files)
}

fn announce_total(trees: &mut TreeReader<'_>, root: &Node, progress: &dyn ExportProgress) -> Result<()> {
    let mut pending = Vec::from_iter(root.subtree);
    let mut linked = HashSet::new();
    let mut files = 1;
    let mut bytes = 0_u64;
    while let Some(tree) = pending.pop() {
        for node in trees.read(&tree)? {
            pending.extend(node.subtree);
            files += 1;
            if node.is_file() && (node.meta.links <= 1 || linked.insert((node.meta.device_id, node.meta.inode))) {
                bytes = bytes.saturating_add(node.meta.size);
            }
        }
    }
    progress.set_total(files, bytes);
    Ok(())
}

/// Visits a backup in the order of its tar: each entry, followed by its chunks or its children.
struct Walk<'a> {
    repository: &'a IndexedRepository,
    trees: TreeReader<'a>,
    large_files: LargeFiles,
    /// The path and the remaining children of each open directory. The first has no path, and holds the root.
    directories: Vec<(Option<PathBuf>, std::vec::IntoIter<Node>)>,
    /// The remaining chunks of the last entry.
    chunks: std::vec::IntoIter<BlobLocation>,
    /// By device and inode.
    first_names: HashMap<(u64, u64), PathBuf>,
}

struct Entry {
    path: PathBuf,
    node: Node,
    hard_link_target: Option<PathBuf>,
}

impl Walk<'_> {
    fn next_piece(&mut self) -> Result<Option<Piece<Box<Entry>, BlobLocation>>> {
        if let Some(chunk) = self.chunks.next() {
            return Ok(Some(Piece::Chunk(chunk)));
        }
        while let Some((directory, children)) = self.directories.last_mut() {
            if let Some(node) = children.next() {
                let path = directory.as_ref().map_or_else(|| ".".into(), |directory| directory.join(node.name()));
                return Ok(Some(Piece::Other(Box::new(self.enter(path, node)?))));
            }
            self.directories.pop();
        }
        Ok(None)
    }

    fn enter(&mut self, path: PathBuf, mut node: Node) -> Result<Entry> {
        let content = node.content.take().unwrap_or_default();
        if node.meta.links > 1 && !node.is_dir() {
            let first = self.first_names.entry((node.meta.device_id, node.meta.inode)).or_insert_with(|| path.clone());
            if *first != path {
                return Ok(Entry { path, node, hard_link_target: Some(first.clone()) });
            }
        }
        if node.is_dir() {
            let id = node.subtree.ok_or_else(|| RepositoryError::Damaged(format!("{path:?} has no listing")))?;
            let directory = path.strip_prefix(".").unwrap_or(&path).to_owned();
            self.directories.push((Some(directory), self.trees.read(&id)?.into_iter()));
        } else if node.is_file() {
            let chunks =
                content.iter().map(|id| BlobLocation::find(self.repository, id)).collect::<Result<Vec<_>>>()?;
            if chunks.iter().map(|chunk| u64::from(chunk.plain_bytes)).sum::<u64>() != node.meta.size {
                return Err(RepositoryError::Damaged(format!("the content of {path:?} has the wrong size")));
            }
            if LargeFiles::takes(&node) {
                self.large_files.add(path.clone(), chunks);
                node.meta.size = 0;
            } else {
                self.chunks = chunks.into_iter();
            }
        }
        Ok(Entry { path, node, hard_link_target: None })
    }
}

/// Unlike `tar::Builder`, this keeps names byte for byte, and does not end an incomplete archive when it is dropped.
struct TarWriter<W> {
    out: W,
    written_bytes: u64,
}

impl<W: Write> TarWriter<W> {
    /// Ends the content of the previous entry, and writes the headers of this one.
    fn write_entry(&mut self, Entry { path, node, hard_link_target }: &Entry) -> io::Result<()> {
        self.pad_to_block()?;
        let (kind, link) = match node.node_type {
            NodeType::Socket => return Ok(()),
            _ if hard_link_target.is_some() => (EntryType::Link, hard_link_target.as_deref()),
            NodeType::File => (EntryType::Regular, None),
            NodeType::Dir => (EntryType::Directory, None),
            NodeType::Symlink { .. } => (EntryType::Symlink, Some(node.node_type.to_link())),
            NodeType::Dev { .. } => (EntryType::Block, None),
            NodeType::Chardev { .. } => (EntryType::Char, None),
            NodeType::Fifo => (EntryType::Fifo, None),
        };
        self.write_header(path, node, kind, link)
    }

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
