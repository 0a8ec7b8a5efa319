//! Resolves the sources of `COPY` and `ADD` and hashes their contents.

use super::super::DockerfileDialect;
use super::super::error::{BuildError, BuildResult};
use super::owner::{self, FileOwner};
use super::{CopyRequest, ExpandedCopySource};
use ring::digest::{Context, SHA256};
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use skep_image::decompress;
use skep_model::Error;
use skep_model::dockerignore::{DockerignoreRules, clean_path_lexically};
use skep_model::glob::{GlobPattern, has_glob_characters};
use std::collections::{BTreeSet, HashMap};
use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io::Read;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex};

/// Size of the read buffer for hashing files.
const HASH_BUFFER_BYTES: usize = 128 * 1024;
/// The size of a tar header, in bytes.
const HEADER_BYTES: u64 = 512;
const CHECKSUM_FIELD: std::ops::Range<usize> = 148..156;

type Sha256Hash = ring::digest::Digest;

/// A directory that `COPY` and `ADD` read from. Cheap to clone, and clones share the cache of file hashes.
#[derive(Debug, Clone)]
pub(crate) struct SourceTree(Arc<SourceTreeInner>);

#[derive(Debug)]
struct SourceTreeInner {
    /// The absolute path, with symlinks resolved.
    path: PathBuf,
    root: OwnedFd,
    is_context: bool,
    /// Content hashes of files seen so far, by path below the root.
    hashes: Mutex<HashMap<PathBuf, Sha256Hash>>,
}

/// One file, directory, symlink or special file to copy.
#[derive(Debug, Clone)]
pub(crate) struct SourceEntry {
    /// Path relative to the source tree's root, with no symlinks among its parents.
    pub(crate) source: PathBuf,
    /// Where to write this entry, relative to the copy's destination. It is empty for the top-level file or directory
    /// being copied.
    pub(crate) target: PathBuf,
    pub(crate) kind: SourceFileType,
    /// Permission bits.
    pub(crate) mode: u32,
    /// The file's owner. Always root for files from the build context.
    pub(crate) owner: FileOwner,
    pub(crate) modified: (i64, i64),
    /// Device and inode number, if the file has multiple hard links.
    pub(crate) shared: Option<(u64, u64)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SourceFileType {
    Directory,
    File,
    Link(OsString),
    Fifo,
    /// A character (`true`) or block device, with its device number.
    Device(bool, u64),
}

/// The file, directory or archive that one source of a `COPY` or `ADD` resolves to.
#[derive(Debug, Clone)]
pub(crate) enum ResolvedCopySource {
    /// A directory whose content is copied to the destination. The first entry is the directory itself.
    Directory(Vec<SourceEntry>),
    /// A single file. If the destination is a directory, the file is copied into it as `name`; otherwise the
    /// destination is the file's new path.
    File {
        name: OsString,
        entry: SourceEntry,
    },
    /// An archive that is unpacked into the destination.
    Archive {
        name: OsString,
        entry: SourceEntry,
    },
    Inline {
        name: String,
        content: String,
    },
    /// A file from outside the build context, such as a download.
    Other {
        tree: SourceTree,
        name: OsString,
        entry: SourceEntry,
    },
    /// An archive from outside the build context, such as a download.
    OtherArchive {
        tree: SourceTree,
        entry: SourceEntry,
    },
    /// A directory from outside the build context, such as a Git clone.
    OtherDirectory {
        tree: SourceTree,
        entries: Vec<SourceEntry>,
    },
}

impl ResolvedCopySource {
    /// Returns the item's path within its source tree.
    pub(crate) fn source_path(&self) -> &Path {
        match self {
            Self::Directory(entries) | Self::OtherDirectory { entries, .. } => {
                entries.first().map_or_else(|| Path::new(""), |entry| &entry.source)
            }
            Self::File { entry, .. }
            | Self::Archive { entry, .. }
            | Self::Other { entry, .. }
            | Self::OtherArchive { entry, .. } => &entry.source,
            Self::Inline { .. } => Path::new(""),
        }
    }

    /// Drops FIFOs, which BuildKit does not copy from a context.
    fn without_fifos(self) -> Option<Self> {
        match self {
            Self::Directory(mut entries) => {
                entries.retain(|entry| entry.kind != SourceFileType::Fifo);
                Some(Self::Directory(entries))
            }
            Self::File { entry, .. } if entry.kind == SourceFileType::Fifo => None,
            other => Some(other),
        }
    }

    /// Drops the directory entries that match `excludes`.
    fn without_excluded(self, excludes: &DockerignoreRules) -> Self {
        let kept = |entries: Vec<SourceEntry>| {
            let kept = entries.into_iter().filter(|entry| {
                entry.target.as_os_str().is_empty() || !excludes.excludes(&entry.target.to_string_lossy())
            });
            kept.collect()
        };
        match self {
            Self::Directory(entries) => Self::Directory(kept(entries)),
            Self::OtherDirectory { tree, entries } => Self::OtherDirectory { tree, entries: kept(entries) },
            other => other,
        }
    }
}

impl SourceTree {
    pub(crate) fn open(path: &Path, is_context: bool) -> BuildResult<Self> {
        let doing = || format!("open {}", path.display());
        let path = path.canonicalize().map_err(BuildError::wrap_io_error(doing()))?;
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let root = rustix::fs::open(&path, flags, Mode::empty()).map_err(BuildError::wrap_io_error(doing()))?;
        Ok(Self(Arc::new(SourceTreeInner { path, root, is_context, hashes: Mutex::default() })))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0.path
    }

    /// Opens a previously resolved file without following symlinks.
    pub(crate) fn open_file(&self, path: &Path) -> BuildResult<File> {
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        skep_fs::openat2_retry::openat2(&self.0.root, path, OFlags::RDONLY | OFlags::CLOEXEC, resolve)
            .map(File::from)
            .map_err(BuildError::wrap_io_error(format!("open {}", path.display())))
    }

    /// Resolves symlinks in `path` as if the tree were the root directory (`RESOLVE_IN_ROOT`). Returns the path
    /// relative to the tree, or `None` if it does not exist.
    pub(crate) fn resolve_symlinks(&self, path: &Path) -> BuildResult<Option<PathBuf>> {
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        match skep_fs::openat2_retry::openat2(self.0.root.as_fd(), path, flags, resolve) {
            Ok(found) => {
                let link = format!("/proc/self/fd/{}", found.as_raw_fd());
                let real =
                    std::fs::read_link(link).map_err(BuildError::wrap_io_error(format!("find {}", path.display())))?;
                let inside = real.strip_prefix(&self.0.path).map_err(|_| {
                    BuildError::Instruction(format!("forbidden path outside the build context: {}", path.display()))
                })?;
                Ok(Some(inside.to_owned()))
            }
            Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
            Err(errno) => Err(BuildError::wrap_io_error(format!("open {}", path.display()))(errno)),
        }
    }

    fn not_found_error(&self, path: &str) -> BuildError {
        let file = format!("stat {}: file does not exist", path.trim_start_matches('/'));
        BuildError::Instruction(if self.0.is_context {
            format!("file not found in build context or excluded by .dockerignore: {file}")
        } else {
            file
        })
    }

    /// Returns the SHA-256 of a file's content. The result is cached, so each file is hashed only once per build.
    pub(super) fn hash_file(&self, path: &Path) -> BuildResult<Sha256Hash> {
        let hashes = || self.0.hashes.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        if let Some(hash) = hashes().get(path) {
            return Ok(*hash);
        }
        let mut file = self.open_file(path)?;
        // On a CPU without SHA instructions, ring is nearly twice as fast as `sha2`.
        let mut hasher = Context::new(&SHA256);
        let mut buffer = vec![0; HASH_BUFFER_BYTES];
        loop {
            let count =
                file.read(&mut buffer).map_err(BuildError::wrap_io_error(format!("read {}", path.display())))?;
            if count == 0 {
                break;
            }
            hasher.update(&buffer[..count]);
        }
        let hash = hasher.finish();
        hashes().insert(path.to_owned(), hash);
        Ok(hash)
    }
}

/// Resolves the sources of a `COPY` or `ADD` to the files and directories to copy. They are in the instruction's order,
/// and the matches of each source are sorted.
pub(crate) fn resolve_sources(tree: &SourceTree, request: &CopyRequest) -> BuildResult<Vec<ResolvedCopySource>> {
    let mut items = Vec::new();
    let unpack = request.unpack.unwrap_or(request.keyword == "ADD");
    for wanted in &request.wanted {
        match wanted {
            ExpandedCopySource::Inline { name, content } => {
                items.push(ResolvedCopySource::Inline { name: name.clone(), content: content.clone() });
            }
            ExpandedCopySource::Tree { tree } => {
                items.push(ResolvedCopySource::OtherDirectory {
                    tree: tree.clone(),
                    entries: walk_directory(tree, Path::new(""))?,
                });
            }
            ExpandedCopySource::Other { tree, path, name } => {
                // Downloads are unpacked only on explicit request.
                let unpack = request.unpack == Some(true);
                match resolve_source_path(tree, path.clone(), OsString::from(name), unpack)? {
                    ResolvedCopySource::File { name, entry } => {
                        items.push(ResolvedCopySource::Other { tree: tree.clone(), name, entry })
                    }
                    ResolvedCopySource::Archive { entry, .. } => {
                        items.push(ResolvedCopySource::OtherArchive { tree: tree.clone(), entry })
                    }
                    _ => {}
                }
            }
            ExpandedCopySource::Path(text) if request.parents => items.extend(resolve_copy_parents_source(tree, text)?),
            ExpandedCopySource::Path(text) => {
                let clamped =
                    if request.rules == DockerfileDialect::BuildKit { clamp_to_root(tree, text)? } else { None };
                for path in expand_glob(tree, clamped.as_ref().unwrap_or(text))? {
                    let real =
                        tree.resolve_symlinks(&path)?.ok_or_else(|| tree.not_found_error(&path.to_string_lossy()))?;
                    let name = path.file_name().map(OsString::from).unwrap_or_default();
                    items.push(resolve_source_path(tree, real, name, unpack)?);
                }
            }
        }
    }
    if items.is_empty() && request.rules == DockerfileDialect::Classic {
        return Err(BuildError::Instruction("no source files were specified".to_owned()));
    }
    if tree.0.is_context && request.rules == DockerfileDialect::BuildKit {
        items = items.into_iter().filter_map(ResolvedCopySource::without_fifos).collect();
    }
    apply_excludes(items, &request.excludes)
}

/// Drops the sources that match the `--exclude` patterns. If a source is a directory, each file in it is matched by its
/// path relative to that directory. If a source is a file, its name is matched.
fn apply_excludes(items: Vec<ResolvedCopySource>, patterns: &[String]) -> BuildResult<Vec<ResolvedCopySource>> {
    if patterns.is_empty() {
        return Ok(items);
    }
    let excludes = DockerignoreRules::parse(&patterns.join("\n")).map_err(BuildError::Instruction)?;
    let is_kept = |item: &ResolvedCopySource| match item {
        ResolvedCopySource::File { name, .. } | ResolvedCopySource::Archive { name, .. } => {
            !excludes.excludes(&name.to_string_lossy())
        }
        _ => true,
    };
    Ok(items.into_iter().filter(is_kept).map(|item| item.without_excluded(&excludes)).collect())
}

/// Resolves a source path without wildcards to the file or directory to copy.
pub(crate) fn resolve_literal_path(tree: &SourceTree, path: &str) -> BuildResult<ResolvedCopySource> {
    let cleaned = clean_path_lexically(path);
    let below = cleaned.trim_start_matches("../").trim_start_matches("..");
    let path = if below == "." { PathBuf::new() } else { PathBuf::from(below) };
    let real = tree.resolve_symlinks(&path)?.ok_or_else(|| tree.not_found_error(&cleaned))?;
    resolve_source_path(tree, real, OsString::new(), false)
}

/// Returns a source without the leading `../` parts that BuildKit ignores. Returns `None` if that names no file, because
/// the user then meant a file outside the context, and is better served by that error.
fn clamp_to_root(tree: &SourceTree, text: &str) -> BuildResult<Option<String>> {
    let cleaned = clean_path_lexically(text);
    let inside = cleaned.trim_start_matches("../");
    let is_found =
        inside != cleaned && (has_glob_characters(inside) || tree.resolve_symlinks(Path::new(inside))?.is_some());
    Ok(is_found.then(|| inside.to_owned()))
}

/// Expands a path or glob to paths relative to the root, without resolving symlinks.
fn expand_glob(tree: &SourceTree, text: &str) -> BuildResult<Vec<PathBuf>> {
    // Docker treats the context as the root, so a leading slash has no effect.
    let cleaned = clean_path_lexically(text);
    if cleaned.starts_with("..") && Path::new(&cleaned).components().next() == Some(Component::ParentDir) {
        if tree.0.is_context {
            let message = format!("forbidden path outside the build context: {text} ()");
            return Err(BuildError::Instruction(message));
        }
        return expand_glob(tree, cleaned.trim_start_matches("../").trim_start_matches(".."));
    }
    if !has_glob_characters(&cleaned) {
        let path = if cleaned == "." { PathBuf::new() } else { PathBuf::from(&cleaned) };
        return if tree.resolve_symlinks(&path)?.is_some() {
            Ok(vec![path])
        } else {
            Err(tree.not_found_error(&cleaned))
        };
    }
    let mut found = vec![PathBuf::new()];
    for part in cleaned.split('/') {
        let mut next = Vec::new();
        for parent in &found {
            if has_glob_characters(part) {
                next.extend(list_names_matching_glob(tree, parent, part)?.into_iter().map(|name| parent.join(name)));
            } else if tree.resolve_symlinks(&parent.join(part))?.is_some() {
                next.push(parent.join(part));
            }
        }
        found = next;
    }
    Ok(found)
}

/// Resolves a source of `COPY --parents`. Returns the files that the path or glob `text` matches, together with their
/// parent directories.
///
/// If `text` contains `/./`, only the parents after it are included, so `a/./b/c` yields `b/c`. `**` matches any number
/// of directories.
fn resolve_copy_parents_source(tree: &SourceTree, text: &str) -> BuildResult<Option<ResolvedCopySource>> {
    let (base, rest) = text.split_once("/./").unwrap_or(("", text));
    let base = if base.is_empty() { PathBuf::new() } else { PathBuf::from(clean_path_lexically(base)) };
    let real = tree.resolve_symlinks(&base)?.ok_or_else(|| tree.not_found_error(&base.to_string_lossy()))?;
    let rest = clean_path_lexically(rest);
    if Path::new(&rest).components().next() == Some(Component::ParentDir) {
        return Err(BuildError::Instruction(format!("forbidden path outside the build context: {text} ()")));
    }
    let pattern = GlobPattern::compile(&rest, true)
        .ok_or_else(|| BuildError::Instruction(format!("syntax error in pattern: {text}")))?;
    let entries = walk_directory(tree, &real)?;
    let matches = |path: &Path| rest == "." || pattern.matches(&path.to_string_lossy());
    let mut wanted = BTreeSet::new();
    for entry in &entries {
        if entry.target.ancestors().any(matches) {
            wanted.extend(entry.target.ancestors().map(Path::to_owned));
        }
    }
    if wanted.is_empty() {
        return if has_glob_characters(&rest) { Ok(None) } else { Err(tree.not_found_error(text)) };
    }
    Ok(Some(ResolvedCopySource::Directory(
        entries.into_iter().filter(|entry| wanted.contains(&entry.target)).collect(),
    )))
}

fn list_names_matching_glob(tree: &SourceTree, parent: &Path, part: &str) -> BuildResult<Vec<OsString>> {
    let pattern = GlobPattern::compile(part, false)
        .ok_or_else(|| BuildError::Instruction(format!("syntax error in pattern: {part}")))?;
    let Some(real) = tree.resolve_symlinks(parent)? else { return Ok(Vec::new()) };
    let directory = tree.path().join(real);
    if !directory.is_dir() {
        return Ok(Vec::new());
    }
    let failed = || format!("list {}", parent.display());
    let mut names = Vec::new();
    for entry in std::fs::read_dir(&directory).map_err(BuildError::wrap_io_error(failed()))? {
        let entry = entry.map_err(BuildError::wrap_io_error(failed()))?;
        let name = entry.file_name();
        if pattern.matches(&name.to_string_lossy()) {
            names.push(name);
        }
    }
    names.sort();
    Ok(names)
}

fn resolve_source_path(
    tree: &SourceTree,
    real: PathBuf,
    name: OsString,
    is_add: bool,
) -> BuildResult<ResolvedCopySource> {
    let path = tree.path().join(&real);
    let metadata =
        std::fs::symlink_metadata(&path).map_err(BuildError::wrap_io_error(format!("stat {}", real.display())))?;
    if metadata.is_dir() {
        return walk_directory(tree, &real).map(ResolvedCopySource::Directory);
    }
    let entry = entry_from_metadata(&real, PathBuf::new(), &path, &metadata)?
        .ok_or_else(|| BuildError::Instruction(format!("unsupported type of file: {}", real.display())))?;
    let entry = normalize_context_entry(tree, entry)?;
    if is_add && entry.kind == SourceFileType::File && is_archive(tree, &real)? {
        return Ok(ResolvedCopySource::Archive { name, entry });
    }
    Ok(ResolvedCopySource::File { name, entry })
}

fn walk_directory(tree: &SourceTree, real: &Path) -> BuildResult<Vec<SourceEntry>> {
    let top = tree.path().join(real);
    let mut entries = Vec::new();
    for found in skep_fs::walk_tree(&top).follow_links(false).sort_by_file_name() {
        let found = found.map_err(|error| BuildError::wrap_io_error(format!("list {}", real.display()))(error))?;
        let metadata = found
            .path()
            .symlink_metadata()
            .map_err(|error| BuildError::wrap_io_error(format!("stat {}", real.display()))(error))?;
        let below = found.path().strip_prefix(&top).unwrap_or_else(|_| Path::new("")).to_owned();
        let source = if below.as_os_str().is_empty() { real.to_owned() } else { real.join(&below) };
        // Sockets and overlayfs whiteouts are skipped.
        if let Some(entry) = entry_from_metadata(&source, below, found.path(), &metadata)? {
            entries.push(normalize_context_entry(tree, entry)?);
        }
    }
    Ok(entries)
}

/// Applies the rules for files from the build context: the owner becomes root, and device nodes are rejected. FIFOs are
/// accepted here, and dropped later if the build uses BuildKit semantics.
fn normalize_context_entry(tree: &SourceTree, entry: SourceEntry) -> BuildResult<SourceEntry> {
    if !tree.0.is_context {
        return Ok(entry);
    }
    if matches!(entry.kind, SourceFileType::Device(..)) {
        let message = format!("unsupported type of file in the build context: {}", entry.source.display());
        return Err(BuildError::Context(message));
    }
    Ok(SourceEntry { owner: owner::ROOT, ..entry })
}

fn entry_from_metadata(
    source: &Path,
    target: PathBuf,
    path: &Path,
    metadata: &Metadata,
) -> BuildResult<Option<SourceEntry>> {
    let kind = metadata.file_type();
    let kind = if kind.is_dir() {
        SourceFileType::Directory
    } else if kind.is_file() {
        SourceFileType::File
    } else if kind.is_symlink() {
        let link = std::fs::read_link(path)
            .map_err(BuildError::wrap_io_error(format!("read the link {}", source.display())))?;
        SourceFileType::Link(link.into_os_string())
    } else if kind.is_fifo() {
        SourceFileType::Fifo
    } else if kind.is_block_device() || (kind.is_char_device() && metadata.rdev() != 0) {
        SourceFileType::Device(kind.is_char_device(), metadata.rdev())
    } else {
        return Ok(None);
    };
    let mode = metadata.mode() & 0o7777;
    let modified = (metadata.mtime(), metadata.mtime_nsec());
    let owner = FileOwner { uid: metadata.uid(), gid: metadata.gid() };
    let shared = (kind == SourceFileType::File && metadata.nlink() > 1).then(|| (metadata.dev(), metadata.ino()));
    Ok(Some(SourceEntry { source: source.to_owned(), target, kind, mode, owner, modified, shared }))
}

/// Whether a file is an archive that `ADD` unpacks.
pub(crate) fn is_archive(tree: &SourceTree, path: &Path) -> BuildResult<bool> {
    // A compressed file need not be an archive, so check the first tar header.
    let reader = open_decompressed(tree, path)?;
    let mut header = tar::Header::new_old();
    if reader.take(HEADER_BYTES).read_exact(header.as_mut_bytes()).is_err() {
        return Ok(false);
    }
    let blank = u32::from(b' ');
    let bytes = header.as_bytes().iter().enumerate();
    let sum: u32 = bytes.map(|(at, byte)| if CHECKSUM_FIELD.contains(&at) { blank } else { u32::from(*byte) }).sum();
    let is_empty = sum == blank * CHECKSUM_FIELD.len() as u32;
    Ok(!is_empty && header.cksum().is_ok_and(|stored| stored == sum))
}

/// Opens a file, decompressing it if necessary.
pub(crate) fn open_decompressed(tree: &SourceTree, path: &Path) -> BuildResult<Box<dyn Read>> {
    let refused = |error: Error| BuildError::Unsupported(format!("ADD cannot unpack {}: {error}", path.display()));
    let file = tree.open_file(path)?;
    let (compression, stream) = decompress::detect_compression(file).map_err(|error| refused(error.into()))?;
    decompress::decompressing_reader(compression, stream).map_err(|error| refused(error.into()))
}
