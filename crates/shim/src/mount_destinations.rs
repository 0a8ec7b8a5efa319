//! Handles the symlinks in the destinations of mounts that runc accepts and libcontainer refuses, such as a dangling
//! `/etc/localtime` in an image without time zones.

use libcontainer::oci_spec::runtime::Mount;
use libcontainer::rootfs::utils::is_bind;
use std::path::{Path, PathBuf};

/// These must stay where the spec masks and fills them.
const KERNEL_DIRECTORIES: [&str; 3] = ["/dev", "/proc", "/sys"];

/// Replaces each destination that leads to a missing file of `rootfs`, or to one that another mount hides, with the
/// path of that file. Libcontainer still resolves the result inside `rootfs`.
pub(crate) fn follow_dangling_links(rootfs: &Path, mounts: &mut [Mount]) {
    let destinations: Vec<PathBuf> = mounts.iter().map(|mount| mount.destination().clone()).collect();
    for mount in mounts {
        if let Some(target) = missing_target(rootfs, mount.destination(), &destinations) {
            mount.set_destination(target);
        }
    }
}

/// Replaces each destination that is a link inside a bind mount with the file that it leads to there. Libcontainer
/// would try to create the link's name, which fails in a read-only mount.
pub(crate) fn follow_links_in_binds(mounts: &mut [Mount]) {
    let all = mounts.to_vec();
    for mount in mounts {
        let destination = mount.destination();
        let around = all
            .iter()
            .filter(|outer| outer.destination() != destination && destination.starts_with(outer.destination()));
        let outer = around.max_by_key(|outer| outer.destination().components().count()).filter(|outer| is_bind(outer));
        if let Some(target) = outer.and_then(|outer| target_inside(outer, destination)) {
            mount.set_destination(target);
        }
    }
}

fn target_inside(outer: &Mount, destination: &Path) -> Option<PathBuf> {
    let source = outer.source().as_ref()?;
    let link = source.join(destination.strip_prefix(outer.destination()).ok()?);
    // An absolute link means something else in the container.
    link.read_link().ok().filter(|target| target.is_relative())?;
    Some(outer.destination().join(link.canonicalize().ok()?.strip_prefix(source.canonicalize().ok()?).ok()?))
}

/// Removes each link to a standard stream on which a file is mounted, such as nginx's `access.log`. Libcontainer would
/// mount the file in `/dev`, and then fail to create the stream's own link there.
pub(crate) fn remove_links_to_streams(rootfs: &Path, mounts: &[Mount]) -> std::io::Result<()> {
    let is_stream = |target: &Path| {
        let streams = ["dev/stdin", "dev/stdout", "dev/stderr", "dev/fd", "proc/self/fd"];
        streams.iter().any(|stream| target.starts_with(stream))
    };
    for destination in mounts.iter().map(Mount::destination) {
        let Some((parent, name)) = destination.parent().zip(destination.file_name()) else { continue };
        if mounts.iter().any(|other| parent.starts_with(other.destination())) {
            continue;
        }
        let resolve = |path: &Path| safe_path::scoped_resolve(rootfs, path).ok();
        let link = resolve(parent).map(|parent| rootfs.join(parent).join(name)).filter(|link| link.is_symlink());
        if let Some(link) = link.filter(|_| resolve(destination).is_some_and(|target| is_stream(&target))) {
            std::fs::remove_file(link)?;
        }
    }
    Ok(())
}

fn missing_target(rootfs: &Path, destination: &Path, all: &[PathBuf]) -> Option<PathBuf> {
    if KERNEL_DIRECTORIES.iter().any(|directory| destination.starts_with(directory)) {
        return None;
    }
    // A loop of links is left for libcontainer to report.
    let resolve = |path: &Path| safe_path::scoped_resolve(rootfs, path).ok();
    let is_below_mount = |path: &Path| all.iter().any(|other| Path::new("/").join(path).starts_with(other));
    let may_dangle = |target: &PathBuf| !rootfs.join(target).exists() || target.parent().is_some_and(is_below_mount);
    let target = resolve(destination).filter(may_dangle)?;
    let parent = destination.parent()?;
    // Below another mount, the image's links do not count.
    let is_hidden = is_below_mount(parent) || is_below_mount(&resolve(parent)?);
    (!is_hidden).then(|| Path::new("/").join(target))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn only_visible_links_to_missing_files_are_followed() {
        let root = tempfile::tempdir().unwrap();
        for directory in ["etc", "data", "data/lock", "run"] {
            std::fs::create_dir(root.path().join(directory)).unwrap();
        }
        let links = [
            ("etc/localtime", "../../../zones/UTC"),
            ("gone", "/missing/deep"),
            ("var", "/run"),
            ("data/link", "/elsewhere"),
            ("alias", "/data"),
            ("dev", "/elsewhere"),
            ("loop", "loop"),
            ("lock", "/data/lock"),
        ];
        for (link, target) in links {
            symlink(target, root.path().join(link)).unwrap();
        }
        let target = |path: &str| missing_target(root.path(), Path::new(path), &["/data".into()]);
        assert_eq!(target("/etc/localtime"), Some("/zones/UTC".into()));
        assert_eq!(target("/gone/below"), Some("/missing/deep/below".into()));
        assert_eq!(target("/lock"), Some("/data/lock".into()));
        for unchanged in ["/var", "/data/link", "/alias/link", "/dev", "/loop"] {
            assert_eq!(target(unchanged), None, "{unchanged}");
        }
    }
}
