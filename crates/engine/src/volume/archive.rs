//! Volume archives (zstd-compressed tars), used for backups and for moving a volume to another node.
//!
//! A move copies the volume in two passes. Each pass sends a [`MovePassHeader`], then the paths of the files that are
//! unchanged since the previous pass, then a tar of everything else. The receiver unpacks the content next to the
//! volume and swaps it in with one rename.

use super::disk_usage::size_on_disk;
pub(crate) use crate::image::pack::VolumeOptions as Options;
use crate::image::pack::pack_volume;
use crate::image::unpack::{UnpackSummary, unpack_volume};
use crate::image::unpack_volume::explain_full_disk;
use crate::image::{ImageError, ImageResult, compress, frames, tree};
use crate::mutex::lock;
use crate::sys::disk_space::DiskSpace;
use rustix::fs::{CWD, FileType, RenameFlags, Stat};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// The directory, next to the volumes, into which restored or moved content is unpacked first. Its name cannot collide
/// with a volume's, because no volume name starts with a dot.
const INCOMING: &str = ".incoming";
const ZSTD_LEVEL: i32 = 1;
const BUFFER_BYTES: usize = 128 * 1024;
/// Maximum size of the header, and of each file path, sent before the tar when a volume moves to another node.
const FRAME_BYTES_MAX: u64 = 1 << 20;
/// The margin in seconds when using ctime to detect changed files. It is needed because some file systems store only
/// whole seconds.
const CLOCK_TICK_S: i64 = 1;
/// The largest total size of sparse files that skep 0.3 accepts in an archive.
const OLD_RECEIVER_SPARSE_BYTES_MAX: u64 = 64 << 30;

/// A file's inode number and ctime. If both are unchanged, so is its content.
type FileVersion = (u64, i64, u64);
type FileVersions = BTreeMap<PathBuf, FileVersion>;

/// One of the two copy passes that move a volume to another node. The first copies everything, and the last copies what
/// has changed since.
#[derive(Debug, Clone)]
pub struct MovePass {
    pub move_id: String,
    pub is_last: bool,
    /// Whether the receiver is known to accept sparse files of any size.
    pub has_no_sparse_limit: bool,
}

/// The metadata sent at the start of each copy pass when a volume moves to another node.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct MovePassHeader {
    pub(crate) labels: BTreeMap<String, String>,
}

/// The state of volume restores and moves in progress.
pub(crate) struct VolumeTransfers {
    incoming: PathBuf,
    /// What the first copy pass sent of each volume that is moving away: the move's ID, and each file's inode and
    /// ctime. The second pass uses this to skip unchanged files, and sends everything again if the entry is missing.
    sent: Mutex<BTreeMap<String, (String, FileVersions)>>,
    /// Volumes whose content is being received.
    receiving: Mutex<BTreeSet<String>>,
}

fn archive_error(error: io::Error) -> ImageError {
    ImageError::Io { what: "copying the volume", source: error }
}

fn file_version(stat: &Stat) -> FileVersion {
    (stat.st_ino, stat.st_ctime, stat.st_ctime_nsec)
}

/// Writes a volume's content as a zstd-compressed tar.
pub(crate) fn write<W: Write>(data: &Path, options: Options, out: W) -> ImageResult<W> {
    let mut encoder = zstd::stream::write::Encoder::new(out, ZSTD_LEVEL).map_err(archive_error)?;
    encoder.include_checksum(true).map_err(archive_error)?;
    let buffered = pack_volume(data, options, BufWriter::with_capacity(BUFFER_BYTES, encoder))?;
    buffered.into_inner().map_err(|error| archive_error(error.into_error()))?.finish().map_err(archive_error)
}

impl VolumeTransfers {
    pub(super) fn new(volumes: PathBuf) -> Self {
        Self { incoming: volumes.join(INCOMING), sent: Mutex::default(), receiving: Mutex::default() }
    }

    /// Writes the stream for one copy pass of a volume that is moving to another node.
    pub(crate) fn send<W: Write>(
        &self,
        (volume, data): (&str, &Path),
        preamble: &MovePassHeader,
        pass: &MovePass,
        mut out: W,
    ) -> ImageResult<W> {
        let id = &pass.move_id;
        let is_last = pass.is_last;
        let sparse_bytes_max = if pass.has_no_sparse_limit { u64::MAX } else { OLD_RECEIVER_SPARSE_BYTES_MAX };
        let before = lock(&self.sent).remove(volume).filter(|(of, _)| is_last && of == id).unwrap_or_default().1;
        let root = tree::open_root(data)?;
        let mut kept = BTreeSet::new();
        if !before.is_empty() {
            tree::walk(
                root.as_fd(),
                |_, _| Ok::<_, ImageError>(true),
                |node| {
                    kept.extend(
                        (before.get(node.path) == Some(&file_version(&node.stat))).then(|| node.path.to_owned()),
                    );
                    Ok(())
                },
            )?;
        }
        frames::write(&mut out, &serde_json::to_vec(preamble).map_err(io::Error::other).map_err(archive_error)?)
            .map_err(archive_error)?;
        let paths = kept.iter().map(|path| path.as_os_str().as_bytes()).chain([&[][..]]);
        paths.into_iter().try_for_each(|path| frames::write(&mut out, path)).map_err(archive_error)?;
        if is_last {
            let skip = Box::new(move |path: &Path, _: &Stat| kept.contains(path));
            return write(data, Options { skip, sparse_bytes_max }, out);
        }
        // A write through `mmap` updates ctime only if the page was clean, so sync to make all pages clean.
        let settled_s = skep_os::now().as_secs() - CLOCK_TICK_S;
        rustix::fs::syncfs(&root).map_err(|errno| archive_error(errno.into()))?;
        let stamps = Arc::new(Mutex::new(FileVersions::new()));
        let noted = Arc::clone(&stamps);
        let note = move |path: &Path, stat: &Stat| {
            lock(&noted).extend((stat.st_ctime < settled_s).then(|| (path.to_owned(), file_version(stat))));
            false
        };
        let out = write(data, Options { skip: Box::new(note), sparse_bytes_max }, out)?;
        lock(&self.sent).insert(volume.to_owned(), (id.to_owned(), std::mem::take(&mut *lock(&stamps))));
        Ok(out)
    }

    /// Receives one copy pass of a volume that is moving to this node. The data is unpacked into a staging directory,
    /// which keeps the unchanged files of the previous pass.
    pub(crate) fn receive(&self, volume: &str, stream: impl Read) -> ImageResult<MovePassHeader> {
        let mut stream = BufReader::with_capacity(BUFFER_BYTES, stream);
        let preamble = serde_json::from_slice(&frames::read(&mut stream, FRAME_BYTES_MAX).map_err(archive_error)?);
        let mut kept = BTreeSet::new();
        loop {
            match frames::read(&mut stream, FRAME_BYTES_MAX).map_err(archive_error)? {
                end if end.is_empty() => break,
                path => kept.insert(PathBuf::from(OsStr::from_bytes(&path))),
            };
        }
        self.unpack(volume, &kept, stream)?;
        preamble.map_err(io::Error::other).map_err(archive_error)
    }

    /// Unpacks an optionally compressed tar into the volume's staging directory, after deleting everything there except
    /// the files in `kept`. The directory is removed on failure.
    pub(crate) fn unpack(
        &self,
        volume: &str,
        kept: &BTreeSet<PathBuf>,
        stream: impl Read,
    ) -> ImageResult<UnpackSummary> {
        let place = self.incoming.join(volume);
        let unpacked = || {
            if kept.is_empty() {
                tree::remove_path(&place)?;
            }
            // Use mode 0700, because the content may include setuid files.
            std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.incoming).map_err(archive_error)?;
            std::fs::create_dir_all(&place).map_err(archive_error)?;
            keep_only(&place, kept)?;
            let (compression, stream) = compress::detect(stream)?;
            match unpack_volume(compress::decoder(compression, stream)?, &place)? {
                UnpackSummary { entries: 0, .. } => Err(ImageError::Archive("it is empty".into())),
                unpacked => Ok(unpacked),
            }
        };
        unpacked().map_err(explain_full_disk).inspect_err(|_| self.discard(volume))
    }

    /// Copies the owner, mode and extended attributes of the volume's directory `data` to the staging directory that
    /// will replace it.
    pub(crate) fn copy_root_attributes(&self, volume: &str, data: &Path) -> ImageResult<()> {
        copy_attributes(data, &self.incoming.join(volume)).map_err(ImageError::file("copying the attributes of", data))
    }

    /// Durably replaces the volume's directory `data` with the content unpacked for a restore or move, and deletes the
    /// previous content.
    pub(crate) fn swap_in(&self, volume: &str, data: &Path) -> ImageResult<()> {
        self.exchange(&self.incoming.join(volume), data)?;
        self.discard(volume);
        Ok(())
    }

    /// Atomically and durably exchanges two directories.
    pub(crate) fn exchange(&self, new: &Path, data: &Path) -> ImageResult<()> {
        let root = tree::open_root(new)?;
        let swapped = rustix::fs::syncfs(&root)
            .and_then(|()| rustix::fs::renameat_with(CWD, new, CWD, data, RenameFlags::EXCHANGE))
            .and_then(|()| rustix::fs::syncfs(&root));
        swapped.map_err(|errno| ImageError::file("replacing", data)(errno.into()))
    }

    /// Measures the free space on the disk that holds volumes. Data already received for the volumes `names` by an
    /// unfinished transfer counts as free.
    pub(crate) fn space_for(&self, names: &[String]) -> ImageResult<DiskSpace> {
        let volumes = tree::open_root(self.incoming.parent().unwrap_or(&self.incoming))?;
        let mut space = DiskSpace::of(volumes).map_err(ImageError::io("measuring the disk"))?;
        for place in names.iter().map(|name| self.incoming.join(name)).filter(|place| place.exists()) {
            space.free_bytes += size_on_disk(&place)?;
        }
        Ok(space)
    }

    /// Removes the data that an unfinished restore or move has unpacked for `volume`, or for all volumes if the name is
    /// empty.
    pub(crate) fn discard(&self, volume: &str) {
        let place = if volume.is_empty() { self.incoming.clone() } else { self.incoming.join(volume) };
        if place.exists()
            && let Err(error) = tree::remove_path(&place)
        {
            tracing::warn!(%error, "cannot remove a partial volume copy until the next start");
        }
    }

    /// Runs `work`, which restores a volume or receives it from another node. Fails if another such transfer of the
    /// same volume is in progress.
    pub(crate) fn run_exclusively<T>(
        &self,
        volume: &str,
        work: impl FnOnce() -> skep_model::Result<T>,
    ) -> skep_model::Result<T> {
        if !lock(&self.receiving).insert(volume.to_owned()) {
            return Err(skep_model::Error::unavailable(format!(
                "volume {volume} is being restored or moved here already"
            )));
        }
        let done = work();
        lock(&self.receiving).remove(volume);
        done
    }
}

fn copy_attributes(from: &Path, to: &Path) -> io::Result<()> {
    let metadata = from.metadata()?;
    std::os::unix::fs::chown(to, Some(metadata.uid()), Some(metadata.gid()))?;
    std::fs::set_permissions(to, metadata.permissions())?;
    let names = match xattr::list(from) {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => return Ok(()),
        other => other?,
    };
    for name in names {
        if let Some(value) = xattr::get(from, &name)? {
            xattr::set(to, &name, &value)?;
        }
    }
    Ok(())
}

/// Removes everything below `place` except the `kept` files and their parent directories.
fn keep_only(place: &Path, kept: &BTreeSet<PathBuf>) -> ImageResult<()> {
    let root = tree::open_root(place)?;
    let is_needed = |path: &Path| kept.range(path.to_owned()..).next().is_some_and(|file| file.starts_with(path));
    let mut found = 0;
    let mut others = Vec::new();
    tree::walk(
        root.as_fd(),
        |path, _| Ok::<_, ImageError>(is_needed(path)),
        |node| {
            match is_needed(node.path) {
                true => found += usize::from(node.file_type() == FileType::RegularFile && kept.contains(node.path)),
                false => others.push(node.path.to_owned()),
            }
            Ok(())
        },
    )?;
    if found != kept.len() {
        return Err(archive_error(io::Error::other("the data of the first pass no longer exists")));
    }
    // The walk follows no symlinks, so these paths contain none.
    others.iter().try_for_each(|path| tree::remove_path(&place.join(path)))
}

#[cfg(test)]
#[path = "archive_tests.rs"]
mod tests;
