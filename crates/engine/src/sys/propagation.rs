//! Mount propagation between the host and a container.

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
pub(crate) fn shared_sources(points: &[MountPoint]) -> Result<Vec<PathBuf>> {
    let sources: Vec<PathBuf> = points
        .iter()
        .filter(|point| propagates_to_host(&point.propagation))
        .map(|point| (&point.source).into())
        .collect();
    if !sources.is_empty() {
        let mounts = std::fs::read_to_string("/proc/self/mountinfo")?;
        sources.iter().try_for_each(|source| check_shared(&mounts, &source.canonicalize()?))?;
    }
    Ok(sources)
}

/// Whether `path` is itself a mount point with shared propagation.
///
/// # Errors
/// The mount table cannot be read.
pub(crate) fn is_shared_mount(path: &Path) -> Result<bool> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo")?;
    let is_there =
        mounts.lines().any(|line| line.split(' ').nth(4).is_some_and(|point| Path::new(&unescape(point)) == path));
    Ok(is_there && check_shared(&mounts, path).is_ok())
}

/// Checks that `path` is on a shared mount. `mounts` is the content of `mountinfo`.
fn check_shared(mounts: &str, path: &Path) -> Result<()> {
    let below = |line: &&str| line.split(' ').nth(4).is_some_and(|point| path.starts_with(unescape(point)));
    // Pick the longest matching mount point. Among equal ones, the last hides the others.
    let at = |line: &&str| line.split(' ').nth(4).map_or(0, str::len);
    let Some(line) = mounts.lines().filter(below).max_by_key(at) else { return Ok(()) };
    let is_shared = line.split(' ').skip(6).take_while(|field| *field != "-").any(|field| field.starts_with("shared:"));
    if is_shared {
        return Ok(());
    }
    let point = line.split(' ').nth(4).map(unescape).unwrap_or_default();
    Err(Error::invalid(format!("path {} is mounted on {point} but it is not a shared mount", path.display())))
}

/// Decodes the octal escapes of `mountinfo`, such as `\040` for a space.
fn unescape(text: &str) -> String {
    [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")]
        .iter()
        .fold(text.to_owned(), |text, (code, plain)| text.replace(code, plain))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_shared_mounts_can_be_shared() {
        let mounts = "21 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n\
                      30 21 0:25 / /run rw master:3 - tmpfs tmpfs rw\n\
                      31 30 0:26 / /run/a\\040b rw shared:7 master:3 - tmpfs tmpfs rw";
        assert!(check_shared(mounts, Path::new("/srv/x")).is_ok());
        assert!(check_shared(mounts, Path::new("/run/a b/c")).is_ok());
        let error = check_shared(mounts, Path::new("/run/x")).unwrap_err();
        assert_eq!(error.message, "path /run/x is mounted on /run but it is not a shared mount");
    }
}
