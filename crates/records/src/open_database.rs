//! Opens sled's files, handling damage from a crash, a full disk or outside modification.

use crate::DatabaseSettings;
use crate::lost_write_detection::WriteBatchCounter;
use skep_os::disk_reserve::{self, Claimant};
use std::cell::Cell;
use std::fs::{DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long to wait for the database lock, which this process's previous handle may still hold.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(2);
const LOCK_POLL: Duration = Duration::from_millis(5);
const DIRECTORY_MODE: u32 = 0o700;
/// Maximum number of damaged databases kept next to the live one. More would indicate a different problem.
const ASIDE_MAX: usize = 100;

/// Why a database cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The database's content is lost, or needs manual repair.
    #[error("the database in {} is damaged: {reason}", path.display())]
    Damaged { path: PathBuf, reason: String },
    /// An I/O error; a later attempt may succeed.
    #[error("cannot open the database in {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
}

/// sled's database, its tables and its file.
pub(crate) struct SledDatabase {
    pub(crate) sled: sled::Db,
    tables: Vec<sled::Tree>,
    /// The database file, for `fdatasync`. sled flushes with `sync_file_range`, which survives a process crash but not
    /// a machine crash.
    pub(crate) file: File,
    pub(crate) mark: WriteBatchCounter,
    file_path: PathBuf,
    /// The file's length, in segments, and its number of blocks when space was last allocated for it.
    allocated_at: Cell<Option<(u64, u64)>>,
}

impl SledDatabase {
    pub(crate) fn open(path: &Path, settings: &DatabaseSettings) -> Result<Self, OpenError> {
        let failed = |source| OpenError::Io { path: path.to_owned(), source };
        // sled writes a snapshot when it opens.
        disk_reserve::make_room(path, Claimant::Database);
        prepare_directory(path).map_err(failed)?;
        // sled panics at some kinds of damage.
        let opened = catch_unwind(AssertUnwindSafe(|| open_tables(path, settings)));
        let reason = match opened {
            Ok(Ok((sled, tables))) => {
                let file_path = path.join("db");
                let file = File::open(&file_path).map_err(failed)?;
                let last = tables.last().unwrap_or(&sled).clone();
                match WriteBatchCounter::open(path, last).map_err(failed)? {
                    Some(mark) => {
                        let database = Self { sled, tables, file, mark, file_path, allocated_at: Cell::new(None) };
                        database.allocate_ahead(settings.segment_bytes);
                        return Ok(database);
                    }
                    None => "it has lost what was written last".to_owned(),
                }
            }
            Ok(Err(sled::Error::Io(error))) if !is_corruption_error(&error) => return Err(failed(error)),
            Ok(Err(error)) => error.to_string(),
            Err(panic) => panic_message(panic.as_ref()),
        };
        Err(OpenError::Damaged { path: path.to_owned(), reason })
    }

    /// Allocates the space of the next writes, because sled does not survive one that finds the disk full. Call this
    /// after each flush: that space is lost whenever sled truncates its file.
    pub(crate) fn allocate_ahead(&self, segment_bytes: usize) {
        let segment_bytes = segment_bytes as u64;
        let measure = || self.file.metadata().ok().map(|file| (file.len().div_ceil(segment_bytes), file.blocks()));
        let Some((segments, _)) = measure().filter(|size| Some(*size) != self.allocated_at.get()) else { return };
        match disk_reserve::allocate_ahead(&self.file_path, segments * segment_bytes) {
            Ok(()) => {}
            // The next flush tries again.
            Err(error) if error.kind() == io::ErrorKind::StorageFull => return,
            Err(error) => tracing::debug!(path = %self.file_path.display(), %error, "cannot allocate disk space"),
        }
        // If sled has truncated the file meanwhile, the next call sees another length.
        self.allocated_at.set(measure().map(|(_, blocks)| (segments, blocks)));
    }

    pub(crate) fn table(&self, position: usize) -> io::Result<&sled::Tree> {
        self.tables.get(position).ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "no such table"))
    }
}

fn open_tables(path: &Path, settings: &DatabaseSettings) -> sled::Result<(sled::Db, Vec<sled::Tree>)> {
    let config = sled::Config::new()
        .path(path)
        .mode(sled::Mode::LowSpace)
        .cache_capacity(settings.cache_bytes)
        .segment_size(settings.segment_bytes)
        .flush_every_ms(None);
    let begin = Instant::now();
    let sled = loop {
        match config.open() {
            // sled's own threads hold the lock for a moment after the last handle was dropped.
            Err(sled::Error::Io(error)) if is_lock_contention_error(&error) && begin.elapsed() < LOCK_WAIT_MAX => {
                std::thread::sleep(LOCK_POLL);
            }
            other => break other?,
        }
    };
    let tables: Vec<sled::Tree> =
        settings.tables.iter().map(|name| sled.open_tree(name)).collect::<sled::Result<_>>()?;
    // Scan all tables so that damaged pages are found now instead of on first use.
    for table in &tables {
        table.iter().try_for_each(|item| item.map(drop))?;
    }
    Ok((sled, tables))
}

/// Creates the database directory, accessible only to root, and removes any partly written sled snapshot files. sled
/// would otherwise load the newest of those as if it were complete. Removing them is safe, because sled can rebuild a
/// snapshot from its log.
fn prepare_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(path)?;
    std::fs::set_permissions(path, Permissions::from_mode(DIRECTORY_MODE))?;
    remove_damaged_config(path)?;
    for entry in std::fs::read_dir(path)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.starts_with("snap.") && name.ends_with(".generating") {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Renames the directory of a damaged database to the first free `.damaged` name and returns the new path.
///
/// # Errors
/// The rename fails, or [`ASIDE_MAX`] damaged databases have already been moved aside.
pub fn move_damaged_database_aside(path: &Path) -> io::Result<PathBuf> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let more = (2..=ASIDE_MAX).map(|number| format!("{name}.damaged-{number}"));
    let mut names = std::iter::once(format!("{name}.damaged")).chain(more).map(|name| path.with_file_name(name));
    let free = names.find(|path| !path.exists());
    let aside = free.ok_or_else(|| {
        io::Error::other(format!("{} is damaged, as {ASIDE_MAX} before it: remove those", path.display()))
    })?;
    std::fs::rename(path, &aside)?;
    Ok(aside)
}

/// Removes sled's `conf` file if it is damaged, so that sled recreates it from the caller's settings. If the file
/// stayed, sled could misread it as describing a database with a different layout.
fn remove_damaged_config(path: &Path) -> io::Result<()> {
    let file = path.join("conf");
    let text = match std::fs::read(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        other => other?,
    };
    let has_key = |key: &str| {
        let mut lines = text.split(|byte| *byte == b'\n').filter_map(|line| std::str::from_utf8(line).ok());
        lines.any(|line| line.strip_prefix(key).is_some_and(|value| !value.trim().is_empty()))
    };
    if ["segment_size: ", "use_compression: ", "version: "].into_iter().all(has_key) {
        return Ok(());
    }
    tracing::warn!(file = %file.display(), "the settings of a database are damaged; rewriting them");
    std::fs::remove_file(file)
}

fn is_lock_contention_error(error: &io::Error) -> bool {
    error.to_string().contains("could not acquire lock")
}

/// Returns whether an I/O error indicates a truncated or corrupt file.
fn is_corruption_error(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput)
}

/// Extracts a panic's message.
pub(crate) fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("unknown reason").to_owned()
}
