//! Finds a path in an image's overlayfs layers without mounting them, so that a build step can mount just that file or
//! directory.

use super::error::{BuildError, BuildResult};
use rustix::fs::OFlags;
use skep_fs::copy_dir_tree::copy_tree;
use skep_fs::detached_mounts::{RootfsHandle, proc_fd_path};
use skep_image::is_opaque_dir;
use std::fs::Permissions;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

/// What a path refers to in the merged view of an image's layers.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum MergedLayerEntry {
    /// The path is a directory. Holds its host path in each layer that contributes to it, topmost first.
    Directories(Vec<PathBuf>),
    File(PathBuf),
}

/// Looks up `path` in the layers (topmost first), resolving symlinks inside the image.
///
/// # Errors
/// The path does not exist.
pub(crate) fn find_in_layers(layers: &[PathBuf], path: &str) -> BuildResult<MergedLayerEntry> {
    let real = resolve_symlinks_in_layers(layers, path)?;
    let mut directories = Vec::new();
    for layer in layers {
        match lookup_in_layer(layer, &real)? {
            LayerLookupResult::Nothing => {}
            LayerLookupResult::Hidden => break,
            LayerLookupResult::File(path) if directories.is_empty() => return Ok(MergedLayerEntry::File(path)),
            // A directory in a higher layer hides this file.
            LayerLookupResult::File(_) => break,
            LayerLookupResult::Directory { path, is_bottom } => {
                directories.push(path);
                if is_bottom {
                    break;
                }
            }
        }
    }
    if directories.is_empty() && !real.as_os_str().is_empty() {
        return Err(not_found_error(path));
    }
    Ok(MergedLayerEntry::Directories(directories))
}

/// Copies the merged content of the layers (topmost first) into an empty directory.
pub(crate) fn copy_merged_layers(layers: &[PathBuf], to: &Path) -> BuildResult<()> {
    let doing = || "copy layers of an image";
    let tree = RootfsHandle::mount_layers(layers).map_err(BuildError::wrap_io_error(doing()))?;
    let root =
        tree.open_in_root("/", OFlags::RDONLY | OFlags::DIRECTORY).map_err(BuildError::wrap_io_error(doing()))?;
    copy_tree(&proc_fd_path(&root), to).map_err(BuildError::wrap_io_error(doing()))
}

/// Copies the owner and mode of `other` to the directory `new`.
pub(crate) fn copy_owner_and_mode(new: &Path, other: &Path) -> BuildResult<()> {
    let doing = || format!("prepare {}", new.display());
    let found = std::fs::metadata(other).map_err(BuildError::wrap_io_error(doing()))?;
    std::os::unix::fs::chown(new, Some(found.uid()), Some(found.gid())).map_err(BuildError::wrap_io_error(doing()))?;
    std::fs::set_permissions(new, Permissions::from_mode(found.mode() & 0o7777))
        .map_err(BuildError::wrap_io_error(doing()))
}

/// Returns `path` relative to the image's root, with symlinks resolved.
fn resolve_symlinks_in_layers(layers: &[PathBuf], path: &str) -> BuildResult<PathBuf> {
    let names = Path::new(path).components().filter(|part| matches!(part, Component::Normal(_) | Component::ParentDir));
    if layers.is_empty() || names.count() == 0 {
        return Ok(PathBuf::new());
    }
    let tree = RootfsHandle::mount_layers(layers).map_err(BuildError::wrap_io_error("inspect an image's files"))?;
    tree.resolve_symlinks(path).map_err(|_| not_found_error(path))
}

fn not_found_error(path: &str) -> BuildError {
    BuildError::Instruction(format!("the source of a mount does not exist: {path}"))
}

/// The result of looking up a path in one layer.
enum LayerLookupResult {
    Nothing,
    /// The path is deleted or hidden in this layer, so lower layers are ignored.
    Hidden,
    File(PathBuf),
    /// The path is a directory in this layer. `is_bottom` is set if lower layers must be ignored, because overlayfs
    /// marks the directory or one of its parents as opaque.
    Directory {
        path: PathBuf,
        is_bottom: bool,
    },
}

fn lookup_in_layer(layer: &Path, path: &Path) -> BuildResult<LayerLookupResult> {
    let mut at = layer.to_owned();
    let mut is_bottom = false;
    for part in std::iter::once(Path::new("")).chain(path.components().map(|part| Path::new(part.as_os_str()))) {
        if !part.as_os_str().is_empty() {
            at.push(part);
        }
        let found = match at.symlink_metadata() {
            Ok(found) => found,
            Err(error) if matches!(error.kind(), std::io::ErrorKind::NotFound | std::io::ErrorKind::NotADirectory) => {
                return Ok(if is_bottom { LayerLookupResult::Hidden } else { LayerLookupResult::Nothing });
            }
            Err(error) => return Err(BuildError::wrap_io_error(format!("stat {}", at.display()))(error)),
        };
        if found.file_type().is_char_device() && found.rdev() == 0 {
            return Ok(LayerLookupResult::Hidden);
        }
        if !found.is_dir() {
            return Ok(if at == layer.join(path) { LayerLookupResult::File(at) } else { LayerLookupResult::Hidden });
        }
        let directory =
            std::fs::File::open(&at).map_err(BuildError::wrap_io_error(format!("open {}", at.display())))?;
        is_bottom |= is_opaque_dir(directory.as_fd());
    }
    Ok(LayerLookupResult::Directory { path: at, is_bottom })
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{CWD, FileType, Mode, XattrFlags};
    use std::fs;
    use std::os::unix::fs::symlink;

    #[test]
    fn a_path_is_what_its_layers_say() {
        let dir = tempfile::tempdir().unwrap();
        let [top, middle, bottom] = ["top", "middle", "bottom"].map(|name| dir.path().join(name));
        for path in [top.join("a/b"), middle.join("a/b"), bottom.join("a/b"), bottom.join("gone"), bottom.join("deep")]
        {
            fs::create_dir_all(path).unwrap();
        }
        fs::write(bottom.join("a/file"), "x").unwrap();
        symlink("a/b", top.join("link")).unwrap();
        rustix::fs::mknodat(CWD, top.join("gone"), FileType::CharacterDevice, Mode::empty(), 0).unwrap();
        rustix::fs::setxattr(middle.join("a"), "trusted.overlay.opaque", b"y", XattrFlags::empty()).unwrap();
        let layers = [top.clone(), middle.clone(), bottom.clone()];
        let stacked = |path: &str| find_in_layers(&layers, path);
        assert_eq!(stacked("/a/b").unwrap(), MergedLayerEntry::Directories(vec![top.join("a/b"), middle.join("a/b")]));
        assert_eq!(stacked("link").unwrap(), stacked("a/b").unwrap());
        assert_eq!(stacked("").unwrap(), MergedLayerEntry::Directories(layers.to_vec()));
        assert_eq!(stacked("deep").unwrap(), MergedLayerEntry::Directories(vec![bottom.join("deep")]));
        for gone in ["gone", "a/file", "nope", "../../etc/passwd"] {
            assert!(stacked(gone).is_err(), "{gone}");
        }
        assert_eq!(
            find_in_layers(std::slice::from_ref(&bottom), "a/file").unwrap(),
            MergedLayerEntry::File(bottom.join("a/file"))
        );
        assert_eq!(find_in_layers(&[], "/").unwrap(), MergedLayerEntry::Directories(Vec::new()));
    }
}
