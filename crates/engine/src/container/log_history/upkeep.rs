//! Compresses the new parts of the history, and removes what exceeds its limits, oldest first.

use super::failure;
use super::files::{NEW_DIRECTORY, Part, Piece, is_id, list_names, unless_removed};
use super::pieces::compress_next;
use crate::container::log_file::FinishedLog;
use skep_model::{Result, Timestamp};
use skep_os::AtomicFile;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const DISK_PERCENT: u64 = 5;
const BYTES_MAX: u64 = 5 << 30;
/// The history takes one part in this many of the space that would be free without it.
const FREE_PARTS: u64 = 4;
/// This much stays on a full disk, because the logs may say what filled it.
const FULL_DISK_BYTES: u64 = 32 << 20;
/// Bounds the inodes of a crash loop, and the time that it takes to list them.
const SERVICE_FILES_MAX: usize = 20_000;
/// Compression leaves this much room, so that it never draws on the daemon's reserve.
const ROOM_BYTES: u64 = 8 << 20;
/// A sweep goes this far below the limit, so that not every new piece causes another.
const SWEEP_TO_PERCENT: u64 = 90;
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);
const STAT_BLOCK_BYTES: u64 = 512;

#[derive(Debug, Clone, Copy)]
pub(super) struct Disk {
    pub(super) size_bytes: u64,
    pub(super) free_bytes: u64,
}

type MeasureDisk<'a> = &'a dyn Fn(&Path) -> io::Result<Disk>;

impl Disk {
    pub(super) fn measure(path: &Path) -> io::Result<Self> {
        let disk = rustix::fs::statvfs(path)?;
        let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
        Ok(Self { size_bytes: bytes(disk.f_blocks), free_bytes: bytes(disk.f_bavail) })
    }

    /// Returns how large the history may be, while it holds `held_bytes`.
    pub(super) fn history_limit(self, held_bytes: u64) -> u64 {
        let share = (self.size_bytes / 100 * DISK_PERCENT).min(BYTES_MAX);
        share.min((self.free_bytes.saturating_add(held_bytes) / FREE_PARTS).max(FULL_DISK_BYTES))
    }
}

pub(super) struct Upkeep {
    directory: PathBuf,
    age_max: Duration,
    /// The size of all pieces at the last sweep, and of those written since.
    piece_bytes: u64,
    last_sweep: Option<Timestamp>,
}

struct StoredFile {
    path: PathBuf,
    service: String,
    bytes: u64,
    /// When its container was removed, or soon after.
    kept_at: Timestamp,
    /// The time of its last line, or `None` for a part.
    last_line: Option<Timestamp>,
}

impl Upkeep {
    pub(super) fn new(directory: PathBuf, age_max: Duration) -> Self {
        Self { directory, age_max, piece_bytes: 0, last_sweep: None }
    }

    /// # Errors
    /// A file cannot be read, written or removed. A part that cannot be compressed holds up no other.
    pub(super) fn run_round(&mut self, now: Timestamp, measure: MeasureDisk<'_>) -> Result<()> {
        let directory = self.directory.clone();
        let in_directory = |error: io::Error| failure(&directory, &error);
        let mut outcome = Ok(());
        let mut stuck = Vec::new();
        let parts = self.list_parts().map_err(in_directory)?;
        let mut part_bytes: u64 = parts.iter().map(|(_, file)| file.bytes).sum();
        for (part, file) in parts {
            match unless_removed(self.compress(&part, &file.path, part_bytes, now, measure)) {
                Ok(_) => part_bytes -= file.bytes,
                Err(error) => {
                    outcome = Err(failure(&file.path, &error));
                    stuck.push(file);
                }
            }
        }
        self.sweep_if_due(stuck, part_bytes, now, measure).map_err(in_directory)?;
        outcome
    }

    fn compress(
        &mut self,
        part: &Part,
        path: &Path,
        part_bytes: u64,
        now: Timestamp,
        measure: MeasureDisk<'_>,
    ) -> io::Result<()> {
        let mut log = FinishedLog::new(File::open(path)?);
        for number in 0.. {
            if measure(&self.directory)?.free_bytes < ROOM_BYTES {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let Some((times, content)) = compress_next(&mut log)? else { break };
            let name = Piece { part: part.clone(), number, times }.name();
            let piece = self.directory.join(&part.origin.service).join(name);
            AtomicFile::new(&piece).write(&content)?;
            self.piece_bytes += piece.metadata()?.blocks() * STAT_BLOCK_BYTES;
            // One log may be larger than the whole history.
            self.sweep_if_due(Vec::new(), part_bytes, now, measure)?;
        }
        std::fs::remove_file(path)
    }

    /// `stuck` are the parts that cannot be compressed. `part_bytes` is the size of all parts.
    fn sweep_if_due(
        &mut self,
        stuck: Vec<StoredFile>,
        part_bytes: u64,
        now: Timestamp,
        measure: MeasureDisk<'_>,
    ) -> io::Result<()> {
        let disk = measure(&self.directory)?;
        let is_recent = self.last_sweep.is_some_and(|last| last <= now && now.duration_since(last) < SWEEP_INTERVAL);
        if is_recent && stuck.is_empty() && self.piece_bytes <= disk.history_limit(self.piece_bytes + part_bytes) {
            return Ok(());
        }
        let mut files = self.list_pieces()?;
        let limit = disk.history_limit(files.iter().map(|file| file.bytes).sum::<u64>() + part_bytes);
        files.extend(stuck);
        // Stuck parts count as the newest, because they may say what filled the disk.
        files.sort_by_key(|file| std::cmp::Reverse((file.last_line.is_none(), file.last_line, file.kept_at)));
        let is_over = files.iter().map(|file| file.bytes).sum::<u64>() > limit;
        let mut room = if is_over { limit / 100 * SWEEP_TO_PERCENT } else { limit };
        let mut counts = BTreeMap::<&str, usize>::new();
        self.piece_bytes = 0;
        for file in &files {
            let count = counts.entry(&file.service).or_default();
            *count += 1;
            if *count > SERVICE_FILES_MAX || now.duration_since(file.kept_at) >= self.age_max {
                unless_removed(std::fs::remove_file(&file.path))?;
            } else if file.bytes > room {
                if file.last_line.is_some() {
                    // No older piece stays, or the history would have a gap.
                    room = 0;
                }
                unless_removed(std::fs::remove_file(&file.path))?;
            } else {
                room -= file.bytes;
                self.piece_bytes += file.last_line.map_or(0, |_| file.bytes);
            }
        }
        self.last_sweep = Some(now);
        Ok(())
    }

    fn list_services(&self) -> io::Result<impl Iterator<Item = String>> {
        Ok(list_names(&self.directory)?.into_iter().filter(|name| is_id(name)))
    }

    fn list_parts(&self) -> io::Result<Vec<(Part, StoredFile)>> {
        let mut parts = Vec::new();
        for service in self.list_services()? {
            let directory = self.directory.join(&service).join(NEW_DIRECTORY);
            for name in list_names(&directory)? {
                let Some(part) = Part::parse(&service, &name) else { continue };
                parts.extend(StoredFile::measure(directory.join(name), &service, None)?.map(|file| (part, file)));
            }
        }
        parts.sort_by(|(one, _), (other, _)| one.cmp(other));
        Ok(parts)
    }

    fn list_pieces(&self) -> io::Result<Vec<StoredFile>> {
        let mut pieces = Vec::new();
        for service in self.list_services()? {
            let directory = self.directory.join(&service);
            for name in list_names(&directory)? {
                let Some(piece) = Piece::parse(&service, &name) else { continue };
                pieces.extend(StoredFile::measure(directory.join(name), &service, Some(*piece.times.end()))?);
            }
        }
        Ok(pieces)
    }
}

impl StoredFile {
    fn measure(path: PathBuf, service: &str, last_line: Option<Timestamp>) -> io::Result<Option<Self>> {
        let Some(file) = unless_removed(path.metadata())? else { return Ok(None) };
        // A part was last modified by its task, but changed when it was linked.
        let seconds = if last_line.is_some() { file.mtime() } else { file.ctime() };
        let kept_at = Timestamp(seconds.saturating_mul(1_000_000_000));
        Ok(Some(Self {
            path,
            service: service.to_owned(),
            bytes: file.blocks() * STAT_BLOCK_BYTES,
            kept_at,
            last_line,
        }))
    }
}
