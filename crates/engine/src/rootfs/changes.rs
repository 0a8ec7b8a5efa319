//! The changes in a writable layer, as `docker diff` lists them.

use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{AtFlags, FileType};
use rustix::io::Errno;
use skep_image::dir_walk;
use skep_image::{ImageError, ImageResult, is_opaque_dir};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// How a path differs from the image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileChangeKind {
    Modified,
    Added,
    Deleted,
}

/// One path that differs from the image.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct FileChange {
    /// The absolute path inside the container.
    pub path: String,
    pub kind: FileChangeKind,
}

/// Lists how the writable layer `upper` differs from the layers below, sorted by path. Blocking.
pub(crate) fn list_changes(upper: &Path, lower: &[PathBuf]) -> ImageResult<Vec<FileChange>> {
    let lower = LowerLayers::open(lower)?;
    let root = dir_walk::open_root_dir(upper)?;
    let changes = std::cell::RefCell::new(Vec::new());
    let add = |path: &Path, kind| changes.borrow_mut().push(FileChange { path: format!("/{}", path.display()), kind });
    dir_walk::walk_tree(
        root.as_fd(),
        |directory, fd| {
            if is_opaque_dir(fd) && !directory.as_os_str().is_empty() {
                let here: BTreeSet<OsString> =
                    list_entry_names(fd.try_clone_to_owned(), directory)?.into_iter().collect();
                for name in lower.merged_entry_names(directory)? {
                    if !here.contains(&name) {
                        add(&directory.join(name), FileChangeKind::Deleted);
                    }
                }
            }
            Ok::<bool, ImageError>(true)
        },
        |node| {
            let below = lower.contains(node.path)?;
            match (node.is_whiteout(), below) {
                (true, true) => add(node.path, FileChangeKind::Deleted),
                // The container created and deleted it, or it never existed.
                (true, false) => {}
                (false, true) => add(node.path, FileChangeKind::Modified),
                (false, false) => add(node.path, FileChangeKind::Added),
            }
            Ok(())
        },
    )?;
    let mut changes = changes.into_inner();
    changes.sort();
    Ok(changes)
}

fn list_entry_names(directory: std::io::Result<OwnedFd>, path: &Path) -> ImageResult<Vec<OsString>> {
    let directory = directory.map_err(ImageError::wrap_file_error("listing", path))?;
    dir_walk::read_entry_names(&directory).map_err(|e| ImageError::wrap_file_error("listing", path)(e.into()))
}

/// A merged view of the lower layers.
struct LowerLayers {
    /// The layers' root directories, topmost first.
    roots: Vec<OwnedFd>,
}

/// The result of looking up a path in one layer.
#[derive(Debug, PartialEq, Eq)]
enum LayerLookupResult {
    /// The path exists in this layer. `merges` is set if it is a directory whose content is merged with that of lower
    /// layers.
    Here { merges: bool },
    /// The layer does not have the path, so the lookup continues in the next lower layer.
    No,
    /// The layer hides the path in all lower layers.
    Hidden,
}

impl LowerLayers {
    fn open(layers: &[PathBuf]) -> ImageResult<Self> {
        Ok(Self { roots: layers.iter().map(|path| dir_walk::open_root_dir(path)).collect::<ImageResult<_>>()? })
    }

    fn contains(&self, path: &Path) -> ImageResult<bool> {
        for root in &self.roots {
            match lookup_in_layer(root, path)? {
                LayerLookupResult::Here { .. } => return Ok(true),
                LayerLookupResult::Hidden => return Ok(false),
                LayerLookupResult::No => {}
            }
        }
        Ok(false)
    }

    /// Returns the names in a directory, merged across all layers.
    fn merged_entry_names(&self, path: &Path) -> ImageResult<BTreeSet<OsString>> {
        let mut seen = BTreeSet::new();
        let mut hidden = BTreeSet::new();
        for root in &self.roots {
            match lookup_in_layer(root, path)? {
                LayerLookupResult::No => continue,
                LayerLookupResult::Hidden => break,
                LayerLookupResult::Here { merges } => {
                    if let Ok(directory) = dir_walk::open_dir_no_symlinks(root.as_fd(), path) {
                        for name in list_entry_names(Ok(directory), path)? {
                            let is_new = !hidden.contains(&name);
                            if is_new
                                && matches!(lookup_in_layer(root, &path.join(&name))?, LayerLookupResult::Here { .. })
                            {
                                seen.insert(name);
                            } else {
                                hidden.insert(name);
                            }
                        }
                    }
                    if !merges {
                        break;
                    }
                }
            }
        }
        Ok(seen)
    }
}

/// Looks up `path` in one layer, honouring whiteouts and opaque directories along the way.
fn lookup_in_layer(root: &OwnedFd, path: &Path) -> ImageResult<LayerLookupResult> {
    let failed = |e: Errno| ImageError::wrap_file_error("looking at", path)(e.into());
    let mut directory = dir_walk::open_dir_no_symlinks(root.as_fd(), Path::new("")).map_err(failed)?;
    let mut hides = false;
    let mut components = path.components().peekable();
    while let Some(component) = components.next() {
        let name = component.as_os_str();
        let stat = match rustix::fs::statat(&directory, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) => stat,
            Err(Errno::NOENT) => return Ok(if hides { LayerLookupResult::Hidden } else { LayerLookupResult::No }),
            Err(e) => return Err(failed(e)),
        };
        let kind = FileType::from_raw_mode(stat.st_mode);
        if kind == FileType::CharacterDevice && stat.st_rdev == 0 {
            return Ok(LayerLookupResult::Hidden);
        }
        let is_last = components.peek().is_none();
        if kind != FileType::Directory {
            // A file in place of a parent directory hides that directory in lower layers.
            return Ok(if is_last { LayerLookupResult::Here { merges: false } } else { LayerLookupResult::Hidden });
        }
        directory = dir_walk::open_dir_no_symlinks(directory.as_fd(), Path::new(name)).map_err(failed)?;
        hides |= is_opaque_dir(directory.as_fd());
    }
    Ok(LayerLookupResult::Here { merges: !hides })
}
