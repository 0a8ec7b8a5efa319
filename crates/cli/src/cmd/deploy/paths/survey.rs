//! Looks at a path on this machine, to find out whether its content may be sent without a question.

use crate::cmd::deploy::git::git;
use skep_model::project_paths::Permissions;
use std::collections::{BTreeSet, VecDeque};
use std::fs::{self, File, Metadata};
use std::io::{ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const ENTRIES_SURVEYED_MAX: usize = 20_000;
/// Files that only keep a directory in version control, or that a file manager leaves behind.
const PLACEHOLDERS: [&str; 6] = [".gitkeep", ".keep", ".gitignore", ".placeholder", ".empty", ".DS_Store"];
/// Files by which the directory of a database server is known.
const DATABASE_MARKERS: [&str; 6] =
    ["PG_VERSION", "ibdata1", "aria_log_control", "WiredTiger", "appendonlydir", ".minio.sys"];
const DATABASE_EXTENSIONS: [&str; 4] = ["sqlite", "sqlite3", "rdb", "aof"];
const SQLITE_HEADER: &[u8; 16] = b"SQLite format 3\0";
const DATA_NAMES: [&str; 7] = ["upload", "uploads", "media", "storage", "library", "backups", "logs"];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Shape {
    #[default]
    Missing,
    File,
    Directory,
    /// A socket or a device, which only the node can provide.
    Special,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Found {
    pub(super) shape: Shape,
    /// Whether there is more than empty directories, placeholders and other mounted paths.
    pub(super) has_content: bool,
    pub(super) has_database: bool,
    /// The first database inside it, if that could be read.
    pub(super) database: Option<PathBuf>,
    /// Whether Git has files of it, or it holds the project or a build.
    pub(super) is_source: bool,
    /// Whether it seems to be what a program wrote, or the place for that.
    pub(super) is_data: bool,
    /// The directories inside it that a placeholder keeps, or all if it has no content.
    pub(super) kept_directories: BTreeSet<PathBuf>,
}

/// Surveys `path`, which is mounted at `targets`, without the other `mounted` paths inside it.
pub(super) fn survey(path: &Path, targets: &BTreeSet<PathBuf>, mounted: &BTreeSet<PathBuf>, project: &Path) -> Found {
    let metadata = match fs::metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == ErrorKind::NotFound => return Found { is_data: true, ..Found::default() },
        Err(_) => return Found { shape: Shape::Directory, has_content: true, is_data: true, ..Found::default() },
    };
    if metadata.is_file() {
        let is_data = is_database(path);
        return Found { shape: Shape::File, has_content: metadata.len() > 0, is_data, ..Found::default() };
    }
    if !metadata.is_dir() {
        return Found { shape: Shape::Special, ..Found::default() };
    }
    let mut found = survey_directory(path, mounted);
    found.is_source = project.starts_with(path) || path.join("Dockerfile").exists() || has_tracked_files(path, mounted);
    let seems_written = || {
        found.has_database
            || has_data_name(path)
            || targets.iter().any(|target| has_data_name(target) || target.parent() == Some(Path::new("/var/lib")))
            || (is_ignored(path) && !is_ignored(project))
    };
    found.is_data = !found.has_content || is_database(path) || (!found.is_source && seems_written());
    found
}

fn survey_directory(root: &Path, mounted: &BTreeSet<PathBuf>) -> Found {
    let mut found = Found { shape: Shape::Directory, ..Found::default() };
    let mut queue = VecDeque::from([root.to_owned()]);
    let mut count = 0;
    let mut directories = BTreeSet::new();
    while let Some(directory) = queue.pop_front() {
        let Ok(entries) = fs::read_dir(&directory) else {
            // Database servers close their directories to other users.
            return Found { has_content: true, has_database: true, ..found };
        };
        for entry in entries.flatten() {
            let path = entry.path();
            count += 1;
            if count > ENTRIES_SURVEYED_MAX {
                return Found { has_content: true, ..found };
            }
            if mounted.contains(&path) || entry.file_name() == ".git" {
                continue;
            }
            if is_placeholder(&path) {
                let is_kept = directory != root && entry.file_name() != ".DS_Store";
                found
                    .kept_directories
                    .extend(directory.strip_prefix(root).ok().filter(|_| is_kept).map(Path::to_owned));
            } else if is_database(&path) {
                found.has_content = true;
                found.has_database = true;
                found.database = found.database.or_else(|| path.strip_prefix(root).ok().map(Path::to_owned));
            } else if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                directories.extend(path.strip_prefix(root).map(Path::to_owned));
                queue.push_back(path);
            } else {
                found.has_content = true;
            }
        }
    }
    if !found.has_content {
        found.kept_directories = directories;
    }
    found
}

/// Whether `path` is a database or its journal. Merging those file by file would corrupt them.
pub(super) fn is_database(path: &Path) -> bool {
    if path.is_dir() {
        return DATABASE_MARKERS.iter().any(|marker| path.join(marker).exists());
    }
    let text = path.to_string_lossy();
    let main = Path::new(["-wal", "-shm", "-journal"].iter().find_map(|end| text.strip_suffix(end)).unwrap_or(&text));
    if main.extension().is_some_and(|own| DATABASE_EXTENSIONS.iter().any(|known| own == *known)) {
        return true;
    }
    let mut start = [0; 16];
    main.is_file()
        && File::open(main).and_then(|mut file| file.read_exact(&mut start)).is_ok()
        && start == *SQLITE_HEADER
}

/// Whether `path` is a database of SQLite that keeps its newest commits in a file beside it.
pub(super) fn has_write_ahead_log(path: &Path) -> bool {
    let mut header = [0; 19];
    File::open(path).and_then(|mut file| file.read_exact(&mut header)).is_ok()
        && header.starts_with(SQLITE_HEADER)
        && header[18] == 2
}

/// Whether a file has another owner or group than the checkout. Docker creates missing directories for root.
pub(super) fn has_chosen_owner(metadata: &Metadata, checkout_owner: (u32, u32)) -> bool {
    let (uid, gid) = checkout_owner;
    ![0, uid].contains(&metadata.uid()) || ![0, gid].contains(&metadata.gid())
}

pub(super) fn permissions_of_directory(path: &Path, checkout_owner: (u32, u32)) -> Option<Permissions> {
    let metadata = fs::metadata(path).ok().filter(Metadata::is_dir)?;
    let is_chosen = has_chosen_owner(&metadata, checkout_owner) || metadata.mode() & 0o002 != 0;
    Some(Permissions { uid: metadata.uid(), gid: metadata.gid(), mode: metadata.mode() & 0o3777, is_chosen })
}

/// Whether the project has dropped the files of a directory that has none here. Otherwise only this checkout lacks them.
pub(super) fn is_emptied(directory: &Path) -> bool {
    let Some(above) = directory.ancestors().find(|above| above.is_dir()) else { return false };
    if above == directory {
        return !is_ignored(directory);
    }
    // Git removes a directory together with its last file.
    let lists = |command: &[&str]| {
        git(above, &[command, &["--", &directory.to_string_lossy()]].concat()).is_some_and(|found| !found.is_empty())
    };
    lists(&["rev-list", "-1", "HEAD"]) && !lists(&["ls-files"]) && !lists(&["check-ignore"])
}

fn is_placeholder(path: &Path) -> bool {
    PLACEHOLDERS.iter().any(|name| path.ends_with(name))
}

fn has_data_name(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    name.ends_with("data") || DATA_NAMES.contains(&name.as_str())
}

fn is_ignored(directory: &Path) -> bool {
    git(directory, &["check-ignore", "-q", "--", &directory.to_string_lossy()]).is_some()
}

/// Tells a project's own files in a mounted directory from those that its app may have written on this machine.
pub(super) struct Origins {
    ignored: BTreeSet<PathBuf>,
    tracked: BTreeSet<PathBuf>,
}

impl Origins {
    pub(super) fn survey(directory: &Path) -> Self {
        let list = |options: &[&str]| -> BTreeSet<PathBuf> {
            let listed = git(directory, &[&["ls-files", "-z"], options].concat()).unwrap_or_default();
            listed.split_terminator('\0').map(PathBuf::from).collect()
        };
        let mut ignored = list(&["--others", "--ignored", "--exclude-standard", "--directory"]);
        // That says nothing about its single files.
        if is_ignored(directory) {
            ignored.clear();
        }
        Self { ignored, tracked: list(&[]) }
    }

    pub(super) fn may_be_written_by_app(&self, inside: &Path) -> bool {
        inside.ancestors().any(|above| self.ignored.contains(above))
            || (!self.tracked.contains(inside) && inside.ancestors().skip(1).any(has_data_name))
    }
}

/// Whether Git has the single file `path`.
pub(super) fn is_tracked_file(path: &Path) -> bool {
    git(path.parent().unwrap_or(path), &["ls-files", "--error-unmatch", "--", &path.to_string_lossy()]).is_some()
}

fn has_tracked_files(directory: &Path, mounted: &BTreeSet<PathBuf>) -> bool {
    let listed = git(directory, &["ls-files", "-z"]).unwrap_or_default();
    listed.split_terminator('\0').map(|name| directory.join(name)).any(|path| {
        let mut inside = path.ancestors().take_while(|above| *above != directory);
        !is_placeholder(&path) && !inside.any(|above| mounted.contains(above))
    })
}

/// Returns the time of the last change to anything in `path`, in seconds and nanoseconds.
pub(super) fn last_change(path: &Path) -> (i64, i64) {
    let Ok(metadata) = fs::symlink_metadata(path) else { return (0, 0) };
    let mut last = (metadata.ctime(), metadata.ctime_nsec());
    if metadata.is_dir() && !path.ends_with(".git") {
        for entry in fs::read_dir(path).into_iter().flatten().flatten() {
            last = last.max(last_change(&entry.path()));
        }
    }
    last
}
