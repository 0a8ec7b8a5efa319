//! Finds the empty files and directories that the runtime created as mount points. They are not the container's changes
//! and must not appear in a diff or a layer.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::Metadata;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Mount points that every container has, children before their parents.
const STANDARD_MOUNT_POINTS: [&str; 7] = ["proc", "sys", "dev", "etc/hosts", "etc/hostname", "etc/resolv.conf", "etc"];

/// Finds the empty files and directories that the container runtime created as mount points in the writable layer
/// `upper`, and returns their relative paths. `layers` are the image's layers, topmost first. `mounts` are the
/// container's absolute mount targets; standard ones such as `/proc` are always checked.
pub(crate) fn find_runtime_created_mount_points(
    upper: &Path,
    layers: &[PathBuf],
    mounts: &[String],
) -> BTreeSet<PathBuf> {
    let mut made = BTreeSet::new();
    for path in paths_with_ancestors(mounts).iter().map(String::as_str).chain(STANDARD_MOUNT_POINTS) {
        let Ok(found) = upper.join(path).symlink_metadata() else { continue };
        let is_empty = match found.is_dir() {
            true => all_dir_entries_match(&upper.join(path), |name| made.contains(&Path::new(path).join(name))),
            false => found.is_file() && found.len() == 0,
        };
        // A directory that the image also has counts as a change only if its mode or owner differs.
        let is_new = stat_path_in_image_layers(layers, path)
            .is_none_or(|below| found.is_dir() && has_same_dir_metadata(&found, &below));
        if is_empty && is_new {
            made.insert(path.into());
        }
    }
    made
}

fn all_dir_entries_match(directory: &Path, is_known: impl Fn(&OsStr) -> bool) -> bool {
    let names = std::fs::read_dir(directory);
    names.is_ok_and(|mut names| names.all(|entry| entry.is_ok_and(|entry| is_known(&entry.file_name()))))
}

/// Returns the mount points and their parent directories, deepest first.
fn paths_with_ancestors(mounts: &[String]) -> Vec<String> {
    let mut paths = Vec::new();
    for mount in mounts {
        let mut path = mount.trim_matches('/');
        while !path.is_empty() {
            paths.push(path.to_owned());
            path = path.rsplit_once('/').map_or("", |(parent, _)| parent);
        }
    }
    paths.sort_by_key(|path| std::cmp::Reverse(path.matches('/').count()));
    paths.dedup();
    paths
}

/// Returns the metadata of a path in the image.
fn stat_path_in_image_layers(layers: &[PathBuf], path: &str) -> Option<Metadata> {
    let found = layers.iter().find_map(|layer| layer.join(path).symlink_metadata().ok())?;
    let is_whiteout = found.file_type().is_char_device() && found.rdev() == 0;
    (!is_whiteout).then_some(found)
}

fn has_same_dir_metadata(one: &Metadata, other: &Metadata) -> bool {
    other.is_dir() && (one.mode(), one.uid(), one.gid()) == (other.mode(), other.uid(), other.gid())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn only_what_was_made_for_a_mount_counts() {
        let dir = tempfile::tempdir().unwrap();
        let upper = dir.path().join("upper");
        let layer = dir.path().join("layer");
        for path in ["proc", "dev", "etc", "data/deep/er", "keep"] {
            fs::create_dir_all(upper.join(path)).unwrap();
        }
        fs::create_dir_all(layer.join("etc")).unwrap();
        fs::write(upper.join("etc/hosts"), "").unwrap();
        fs::write(upper.join("etc/resolv.conf"), "written by the command").unwrap();
        fs::write(upper.join("dev/node"), "").unwrap();
        let check = |mounts: &[String], expect: &[&str]| {
            let made = find_runtime_created_mount_points(&upper, std::slice::from_ref(&layer), mounts);
            assert_eq!(made.iter().map(|path| path.to_str().unwrap()).collect::<Vec<_>>(), expect);
        };
        check(&["/data/deep/er".to_owned()], &["data", "data/deep", "data/deep/er", "etc/hosts", "proc"]);
        check(&[], &["etc/hosts", "proc"]);

        fs::remove_file(upper.join("etc/resolv.conf")).unwrap();
        check(&[], &["etc", "etc/hosts", "proc"]);
        fs::set_permissions(upper.join("etc"), fs::Permissions::from_mode(0o700)).unwrap();
        // Its mode was changed by the command.
        check(&[], &["etc/hosts", "proc"]);
        fs::write(layer.join("etc/hosts"), "the image's").unwrap();
        // It was emptied by the command.
        check(&[], &["proc"]);
    }
}
