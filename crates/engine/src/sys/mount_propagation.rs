//! Mount propagation between the host and a container.

use procfs::process::{MountInfo, MountOptFields};
use skep_model::container::MountPoint;
use skep_model::{Error, Result};
use std::path::{Path, PathBuf};

/// Whether this propagation mode makes a container's mounts propagate to the host.
pub(crate) fn propagates_to_host(propagation: &str) -> bool {
    matches!(propagation, "shared" | "rshared")
}

/// Returns the sources of a container's `shared` and `rshared` bind mounts.
///
/// # Errors
/// A source is not on a shared mount of the host.
pub(crate) fn shared_bind_mount_sources(points: &[MountPoint]) -> Result<Vec<PathBuf>> {
    let sources: Vec<PathBuf> = points
        .iter()
        .filter(|point| propagates_to_host(&point.propagation))
        .map(|point| (&point.source).into())
        .collect();
    if !sources.is_empty() {
        let mounts = read_mountinfo()?;
        sources.iter().try_for_each(|source| require_shared_mount(&mounts, &source.canonicalize()?))?;
    }
    Ok(sources)
}

/// Whether `path` is itself a mount point with shared propagation.
///
/// # Errors
/// The mount table cannot be read.
pub(crate) fn is_shared_mount(path: &Path) -> Result<bool> {
    let mounts = read_mountinfo()?;
    let is_mount_point = mounts.iter().any(|mount| mount.mount_point == path);
    Ok(is_mount_point && require_shared_mount(&mounts, path).is_ok())
}

/// Checks that `path` is on a shared mount.
fn require_shared_mount(mounts: &[MountInfo], path: &Path) -> Result<()> {
    // Pick the longest matching mount point. Among equal ones, the last hides the others.
    let above = mounts.iter().filter(|mount| path.starts_with(&mount.mount_point));
    let Some(mount) = above.max_by_key(|mount| mount.mount_point.as_os_str().len()) else { return Ok(()) };
    if mount.opt_fields.iter().any(|field| matches!(field, MountOptFields::Shared(_))) {
        return Ok(());
    }
    let point = mount.mount_point.display();
    Err(Error::invalid(format!("path {} is mounted on {point} but it is not a shared mount", path.display())))
}

fn read_mountinfo() -> Result<Vec<MountInfo>> {
    Ok(parse_mountinfo(&std::fs::read("/proc/self/mountinfo")?))
}

/// Parses `mountinfo` line by line, because the `procfs` crate rejects the whole file if one path is not UTF-8, and
/// does not decode escapes.
fn parse_mountinfo(mountinfo: &[u8]) -> Vec<MountInfo> {
    let text = String::from_utf8_lossy(mountinfo);
    let mut mounts: Vec<MountInfo> = text.lines().flat_map(MountInfo::from_line).collect();
    for mount in &mut mounts {
        mount.mount_point = decode_octal_escapes(&mount.mount_point.to_string_lossy()).into();
    }
    mounts
}

/// Decodes the octal escapes of `mountinfo`, such as `\040` for a space.
fn decode_octal_escapes(text: &str) -> String {
    [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")]
        .iter()
        .fold(text.to_owned(), |text, (code, plain)| text.replace(code, plain))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_shared_mounts_can_be_shared() {
        let mountinfo = b"21 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n\
                      30 21 0:25 / /run rw master:3 - tmpfs tmpfs rw\n\
                      32 21 0:27 / /latin\xe9 rw - tmpfs tmpfs rw\n\
                      31 30 0:26 / /run/a\\040b rw shared:7 master:3 - tmpfs tmpfs rw";
        let mounts = &parse_mountinfo(mountinfo);
        assert!(require_shared_mount(mounts, Path::new("/srv/x")).is_ok());
        assert!(require_shared_mount(mounts, Path::new("/run/a b/c")).is_ok());
        let error = require_shared_mount(mounts, Path::new("/run/x")).unwrap_err();
        assert_eq!(error.message, "path /run/x is mounted on /run but it is not a shared mount");
    }
}
