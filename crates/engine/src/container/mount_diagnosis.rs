//! Finds out why a container's mounts could not be made. libcontainer does not name the mount.

use rustix::fs::{FileType, OFlags};
use skep_fs::detached_mounts::RootfsHandle;
use skep_model::container::{ContainerInfo, MountKind, MountPoint};
use std::io::ErrorKind;
use std::path::Path;

/// The start of libcontainer's message for every failed mount.
pub(super) const MOUNT_FAILURE: &str = "failed to prepare rootfs";

/// Returns the likely cause of a [`MOUNT_FAILURE`]. `rootfs` is the container's file system without its mounts.
/// Blocking.
pub(super) fn explain_mount_failure(info: &ContainerInfo, rootfs: &RootfsHandle) -> Option<String> {
    let mut with_source = info.mounts.iter().filter(|point| point.kind.has_host_path());
    let explain = |point: &MountPoint| {
        let problem = find_problem(point, &info.mounts, rootfs)?;
        Some(format!("error mounting \"{}\" to rootfs at \"{}\": {problem}", point.source, point.destination))
    };
    let explain_tmpfs = |target: &String| {
        // Like a tmpfs, this source is a directory.
        let point = MountPoint { source: "/".into(), destination: target.clone(), ..MountPoint::default() };
        Some(format!(
            "error mounting \"tmpfs\" to rootfs at \"{target}\": {}",
            find_problem(&point, &info.mounts, rootfs)?
        ))
    };
    let long_tmpfs = info.host.mounts.iter().filter(|mount| mount.kind == MountKind::Tmpfs);
    let mut tmpfs = info.host.tmpfs.keys().chain(long_tmpfs.map(|mount| &mount.target));
    let found = with_source.find_map(explain).or_else(|| tmpfs.find_map(explain_tmpfs));
    found.or_else(|| find_mount_in_read_only_tmpfs(info)).or_else(|| {
        let with_options = info.host.tmpfs.iter().filter(|(_, options)| !options.is_empty());
        let listed: Vec<String> = with_options.map(|(target, options)| format!("{target}:{options}")).collect();
        (!listed.is_empty()).then(|| format!("a mount failed: check the tmpfs options {}", listed.join(" and ")))
    })
}

fn find_mount_in_read_only_tmpfs(info: &ContainerInfo) -> Option<String> {
    let short = info.host.tmpfs.iter().filter(|(_, options)| options.split(',').any(|option| option == "ro"));
    let long = info.host.mounts.iter().filter(|mount| mount.kind == MountKind::Tmpfs && mount.readonly);
    short.map(|(target, _)| target).chain(long.map(|mount| &mount.target)).find_map(|outer| {
        let mut targets = info.mounts.iter().map(|point| &point.destination).chain(info.host.tmpfs.keys());
        let inner = targets.find(|target| *target != outer && Path::new(target).starts_with(outer))?;
        Some(format!("error mounting at \"{inner}\": read-only file system: make the tmpfs at {outer} writable"))
    })
}

fn find_problem(point: &MountPoint, all: &[MountPoint], rootfs: &RootfsHandle) -> Option<String> {
    let target = Path::new(&point.destination);
    let outer =
        all.iter().filter(|other| other.destination != point.destination && target.starts_with(&other.destination));
    let outer = outer.max_by_key(|other| other.destination.len());
    let opened = match outer {
        Some(outer) if !outer.kind.has_host_path() => return None,
        Some(outer) => skep_os::open_subpath(Path::new(&outer.source), target.strip_prefix(&outer.destination).ok()?),
        None => rootfs.open_in_root(&point.destination, OFlags::PATH),
    };
    let is_target_directory = match opened {
        Ok(found) => FileType::from_raw_mode(rustix::fs::fstat(found).ok()?.st_mode).is_dir(),
        Err(error) if error.kind() == ErrorKind::NotADirectory => {
            return Some("not a directory: a part of the target's path is a file".into());
        }
        Err(_missing) => {
            let outer = &outer.filter(|outer| !outer.rw)?.destination;
            return Some(format!("read-only file system: create the mount point in the source of {outer}"));
        }
    };
    match (Path::new(&point.source).is_dir(), is_target_directory) {
        (true, false) => Some(
            "not a directory: the source is a directory and the target is a file. A missing source is created as a \
             directory: check its path"
                .into(),
        ),
        (false, true) => Some("not a directory: the source is a file and the target is a directory".into()),
        _ => None,
    }
}
