//! Volume archives (zstd-compressed tars), used for backups and for moving a volume to another node.
//!
//! A move copies the volume in two passes. Each pass sends a [`VolumeMoveHeader`], then the paths of the files that are
//! unchanged since the previous pass, then a tar of everything else. The receiver unpacks the content next to the
//! volume and swaps it in with one rename.

use super::change_times;
use super::disk_usage::size_on_disk;
use super::downloads::Downloads;
use rustix::fs::{CWD, FileType, RenameFlags, Stat};
use serde::{Deserialize, Serialize};
use skep_framing::blocking as frames;
use skep_fs::disk_space::DiskSpace;
pub(crate) use skep_image::tar_packer::VolumePackOptions;
use skep_image::tar_packer::pack_volume;
use skep_image::unpack::{UnpackSummary, unpack_volume};
use skep_image::unpack_volume::clarify_disk_full_error;
use skep_image::{ImageError, ImageResult, decompress, dir_walk};
use skep_model::project_paths::ALREADY_RECEIVING;
use skep_os::lock_ignoring_poison;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// The name of the staging directory into which the content of a restored or moved volume is unpacked first. It is a
/// sibling of the volume directories, and cannot collide with them because no volume name starts with a dot.
const INCOMING: &str = ".incoming";
const ZSTD_LEVEL: i32 = 1;
const BUFFER_BYTES: usize = 128 * 1024;
/// Maximum size in bytes of one metadata frame in the stream that moves a volume to another node. These frames precede
/// the tar archive, and each holds either the stream's header or one file path.
const FRAME_BYTES_MAX: u64 = 1 << 20;
/// The largest total size of sparse files that skep 0.3 accepts in an archive.
const OLD_RECEIVER_SPARSE_BYTES_MAX: u64 = 64 << 30;

/// A file's inode number and ctime. If both are unchanged, so is its content.
type InodeAndCtime = (u64, i64, u64);
type InodeAndCtimeByPath = BTreeMap<PathBuf, InodeAndCtime>;

/// One of the two copy passes that move a volume to another node. The first copies everything, and the last copies what
/// has changed since.
#[derive(Debug, Clone)]
pub struct VolumeTransferOptions {
    pub move_id: String,
    pub is_last: bool,
    /// Whether the receiver is known to accept sparse files of any size.
    pub has_no_sparse_limit: bool,
}

/// The metadata sent at the start of each copy pass when a volume moves to another node.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct VolumeMoveHeader {
    pub(crate) labels: BTreeMap<String, String>,
}

/// The state of volume restores and moves in progress.
pub(crate) struct VolumeTransfers {
    incoming: PathBuf,
    /// For each volume that is moving to another node, what the first of the move's two copy passes sent: the move's
    /// ID, and each file's inode and ctime. The second pass uses this to skip unchanged files. If a volume has no
    /// entry, the second pass sends everything again.
    sent: Mutex<BTreeMap<String, (String, InodeAndCtimeByPath)>>,
    /// Volumes whose content is being received.
    receiving: Mutex<BTreeSet<String>>,
    pub(crate) downloads: Downloads,
}

fn archive_error(error: io::Error) -> ImageError {
    ImageError::Io { what: "copying the volume", source: error }
}

fn inode_and_ctime(stat: &Stat) -> InodeAndCtime {
    (stat.st_ino, stat.st_ctime, stat.st_ctime_nsec)
}

/// Writes a volume's content as a zstd-compressed tar.
pub(crate) fn write_volume_archive<W: Write>(data: &Path, options: VolumePackOptions, out: W) -> ImageResult<W> {
    let mut encoder = zstd::stream::write::Encoder::new(out, ZSTD_LEVEL).map_err(archive_error)?;
    encoder.include_checksum(true).map_err(archive_error)?;
    let buffered = pack_volume(data, options, BufWriter::with_capacity(BUFFER_BYTES, encoder))?;
    buffered.into_inner().map_err(|error| archive_error(error.into_error()))?.finish().map_err(archive_error)
}

impl VolumeTransfers {
    pub(super) fn new(volumes: PathBuf) -> Self {
        Self {
            incoming: volumes.join(INCOMING),
            sent: Mutex::default(),
            receiving: Mutex::default(),
            downloads: Downloads::default(),
        }
    }

    /// Returns the directory for temporary copies of volumes. It is on their disk, and is emptied at startup.
    pub(crate) fn staging_dir(&self) -> &Path {
        &self.incoming
    }

    /// Writes the stream for one copy pass of a volume that is moving to another node.
    pub(crate) fn send_volume_copy_pass<W: Write>(
        &self,
        (volume, data): (&str, &Path),
        preamble: &VolumeMoveHeader,
        pass: &VolumeTransferOptions,
        mut out: W,
    ) -> ImageResult<W> {
        let id = &pass.move_id;
        let is_last = pass.is_last;
        let sparse_bytes_max = if pass.has_no_sparse_limit { u64::MAX } else { OLD_RECEIVER_SPARSE_BYTES_MAX };
        let before =
            lock_ignoring_poison(&self.sent).remove(volume).filter(|(of, _)| is_last && of == id).unwrap_or_default().1;
        let root = dir_walk::open_root_dir(data)?;
        let mut kept = BTreeSet::new();
        if !before.is_empty() {
            dir_walk::walk_tree(
                root.as_fd(),
                |_, _| Ok::<_, ImageError>(true),
                |node| {
                    kept.extend(
                        (before.get(node.path) == Some(&inode_and_ctime(&node.stat))).then(|| node.path.to_owned()),
                    );
                    Ok(())
                },
            )?;
        }
        frames::write_frame(&mut out, &serde_json::to_vec(preamble).map_err(io::Error::other).map_err(archive_error)?)
            .map_err(archive_error)?;
        let paths = kept.iter().map(|path| path.as_os_str().as_bytes()).chain([&[][..]]);
        paths.into_iter().try_for_each(|path| frames::write_frame(&mut out, path)).map_err(archive_error)?;
        if is_last {
            let skip = Box::new(move |path: &Path, _: &Stat| kept.contains(path));
            return write_volume_archive(data, VolumePackOptions { skip, sparse_bytes_max }, out);
        }
        let settled_s = change_times::flush_and_get_trusted_time(&root).map_err(archive_error)?.unwrap_or(i64::MIN);
        let stamps = Arc::new(Mutex::new(InodeAndCtimeByPath::new()));
        let noted = Arc::clone(&stamps);
        let note = move |path: &Path, stat: &Stat| {
            lock_ignoring_poison(&noted)
                .extend((stat.st_ctime < settled_s).then(|| (path.to_owned(), inode_and_ctime(stat))));
            false
        };
        let out = write_volume_archive(data, VolumePackOptions { skip: Box::new(note), sparse_bytes_max }, out)?;
        lock_ignoring_poison(&self.sent)
            .insert(volume.to_owned(), (id.to_owned(), std::mem::take(&mut *lock_ignoring_poison(&stamps))));
        Ok(out)
    }

    /// Receives one copy pass of a volume that is moving to this node. The data is unpacked into a staging directory,
    /// which keeps the unchanged files of the previous pass.
    pub(crate) fn receive_volume_copy_pass(&self, volume: &str, stream: impl Read) -> ImageResult<VolumeMoveHeader> {
        let mut stream = BufReader::with_capacity(BUFFER_BYTES, stream);
        let preamble =
            serde_json::from_slice(&frames::read_frame(&mut stream, FRAME_BYTES_MAX).map_err(archive_error)?);
        let mut kept = BTreeSet::new();
        loop {
            match frames::read_frame(&mut stream, FRAME_BYTES_MAX).map_err(archive_error)? {
                end if end.is_empty() => break,
                path => kept.insert(PathBuf::from(OsStr::from_bytes(&path))),
            };
        }
        self.unpack_to_staging_dir(volume, &kept, stream)?;
        preamble.map_err(io::Error::other).map_err(archive_error)
    }

    /// Unpacks an optionally compressed tar into the volume's staging directory, after deleting everything there except
    /// the files in `kept`. The directory is removed on failure.
    pub(crate) fn unpack_to_staging_dir(
        &self,
        volume: &str,
        kept: &BTreeSet<PathBuf>,
        stream: impl Read,
    ) -> ImageResult<UnpackSummary> {
        let place = self.incoming.join(volume);
        let unpacked = || {
            if kept.is_empty() {
                dir_walk::remove_path_recursively(&place)?;
            }
            // Use mode 0700, because the content may include setuid files.
            std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.incoming).map_err(archive_error)?;
            std::fs::create_dir_all(&place).map_err(archive_error)?;
            remove_files_not_listed(&place, kept)?;
            let (compression, stream) = decompress::detect_compression(stream)?;
            match unpack_volume(decompress::decompressing_reader(compression, stream)?, &place)? {
                UnpackSummary { entries: 0, .. } => Err(ImageError::Archive("it is empty".into())),
                unpacked => Ok(unpacked),
            }
        };
        unpacked().map_err(clarify_disk_full_error).inspect_err(|_| self.discard_staged_content(volume))
    }

    /// Copies the owner, mode and extended attributes of the volume's directory `data` to the staging directory that
    /// will replace it.
    pub(crate) fn copy_root_dir_attributes(&self, volume: &str, data: &Path) -> ImageResult<()> {
        copy_attributes(data, &self.incoming.join(volume))
            .map_err(ImageError::wrap_file_error("copying the attributes of", data))
    }

    /// Durably replaces the volume's directory `data` with the content unpacked for a restore or move, and deletes the
    /// previous content.
    pub(crate) fn swap_in_staged_content(&self, volume: &str, data: &Path) -> ImageResult<()> {
        self.exchange_directories(&self.incoming.join(volume), data)?;
        self.discard_staged_content(volume);
        Ok(())
    }

    /// Atomically and durably exchanges two directories.
    pub(crate) fn exchange_directories(&self, new: &Path, data: &Path) -> ImageResult<()> {
        let root = dir_walk::open_root_dir(new)?;
        let swapped = rustix::fs::syncfs(&root)
            .and_then(|()| rustix::fs::renameat_with(CWD, new, CWD, data, RenameFlags::EXCHANGE))
            .and_then(|()| rustix::fs::syncfs(&root));
        swapped.map_err(|errno| ImageError::wrap_file_error("replacing", data)(errno.into()))
    }

    /// Measures the free space on the disk that holds volumes. Data already received for the volumes `names` by an
    /// unfinished transfer counts as free.
    pub(crate) fn available_disk_space(&self, names: &[String]) -> ImageResult<DiskSpace> {
        let volumes = dir_walk::open_root_dir(self.incoming.parent().unwrap_or(&self.incoming))?;
        let mut space = DiskSpace::measure(volumes).map_err(ImageError::wrap_io_error("measuring the disk"))?;
        for place in names.iter().map(|name| self.incoming.join(name)).filter(|place| place.exists()) {
            space.free_bytes += size_on_disk(&place)?;
        }
        Ok(space)
    }

    /// Removes the data that an unfinished restore or move has unpacked for `volume`, or for all volumes if the name is
    /// empty.
    pub(crate) fn discard_staged_content(&self, volume: &str) {
        let place = if volume.is_empty() { self.incoming.clone() } else { self.incoming.join(volume) };
        if place.exists()
            && let Err(error) = dir_walk::remove_path_recursively(&place)
        {
            tracing::warn!(%error, "cannot remove a partial volume copy until the next start");
        }
    }

    /// Runs `work`, which restores a volume or receives it from another node. Fails if another such transfer of the
    /// same volume is in progress.
    pub(crate) fn with_volume_transfer_lock<T>(
        &self,
        volume: &str,
        work: impl FnOnce() -> skep_model::Result<T>,
    ) -> skep_model::Result<T> {
        if !lock_ignoring_poison(&self.receiving).insert(volume.to_owned()) {
            return Err(skep_model::Error::unavailable(format!("volume {volume} {ALREADY_RECEIVING}")));
        }
        let done = work();
        lock_ignoring_poison(&self.receiving).remove(volume);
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
fn remove_files_not_listed(place: &Path, kept: &BTreeSet<PathBuf>) -> ImageResult<()> {
    let root = dir_walk::open_root_dir(place)?;
    let is_needed = |path: &Path| kept.range(path.to_owned()..).next().is_some_and(|file| file.starts_with(path));
    let mut found = 0;
    let mut others = Vec::new();
    dir_walk::walk_tree(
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
    others.iter().try_for_each(|path| dir_walk::remove_path_recursively(&place.join(path)))
}

#[cfg(test)]
#[path = "archive_tests.rs"]
mod tests;
