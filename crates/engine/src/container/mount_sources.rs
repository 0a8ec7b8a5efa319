//! Checks the host paths that containers mount. A path may be on an unresponsive network file system, so it is accessed
//! only from dedicated threads with a timeout.

use super::mounts::{MountRequest, parse_bind_spec};
use super::volume_subpaths::VolumeSubpathMounts;
use skep_fs::dedicated_thread;
use skep_model::container::{ContainerInfo, MountKind, MountPoint};
use skep_model::{Error, Result};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The timeout for accessing one host path.
const ACCESS_TIMEOUT: Duration = Duration::from_secs(30);
/// What these contain is expected to disappear, as at a reboot.
const VOLATILE_DIRECTORIES: [&str; 6] = ["/run", "/var/run", "/var/lock", "/tmp", "/var/tmp", "/dev"];

/// Creates missing source directories for `-v` and rejects missing sources for `--mount`.
pub(super) async fn ensure_bind_sources_exist(mount_requests: &[MountRequest]) -> Result<()> {
    for request in mount_requests.iter().filter(|request| request.kind == MountKind::Bind) {
        if host_path_exists(&request.source).await? {
            continue;
        }
        if !request.create_source {
            let source = &request.source;
            let why = format!("invalid mount config for type \"bind\": bind source path does not exist: {source}");
            return Err(Error::invalid(why));
        }
        let path = PathBuf::from(&request.source);
        let made =
            dedicated_thread::run_with_timeout(ACCESS_TIMEOUT, "mount", move || std::fs::create_dir_all(path)).await;
        made.and_then(|made| Ok(made?))
            .map_err(|error| error.context(format!("error while creating mount source path '{}'", request.source)))?;
    }
    Ok(())
}

/// Creates the directories of `-v` again, as Docker does, unless their disk seems to be missing.
pub(super) async fn recreate_bind_sources(info: &ContainerInfo) -> Result<()> {
    // A stored container starts even if this version would refuse one of its options.
    let mut requests: Vec<_> = info.host.binds.iter().filter_map(|bind| parse_bind_spec(bind).ok()).collect();
    // Some of Docker's paths are replaced by skep's.
    requests.retain(|request| info.mounts.iter().any(|point| point.source == request.source));
    for request in requests.iter().filter(|request| request.kind == MountKind::Bind) {
        let source = &request.source;
        let path = PathBuf::from(source);
        let is_lost = dedicated_thread::run_with_timeout(ACCESS_TIMEOUT, "mount", move || is_on_missing_disk(&path));
        if is_lost.await.map_err(|error| error.context(format!("mount source path '{source}'")))? {
            return Err(Error::internal(format!(
                "error while mounting volume '{source}': no such file or directory: mount its disk, or create the \
                 directory to start without its data"
            )));
        }
    }
    ensure_bind_sources_exist(&requests).await
}

/// An unmounted disk leaves an empty mount point. A database that started there would initialise itself again.
fn is_on_missing_disk(source: &Path) -> bool {
    let has_entries = |directory: &Path| directory.read_dir().is_ok_and(|mut entries| entries.next().is_some());
    let is_volatile = VOLATILE_DIRECTORIES.iter().any(|directory| source.starts_with(directory));
    !is_volatile && !source.exists() && !source.parent().is_some_and(has_entries)
}

/// Like [`ensure_bind_sources_exist`], but creates nothing.
pub(super) async fn check_required_bind_sources(mut mount_requests: Vec<MountRequest>) -> Result<()> {
    mount_requests.retain(|request| !request.create_source);
    ensure_bind_sources_exist(&mount_requests).await
}

/// Checks that the sources of a container's mounts still exist. This is checked before mounting, so that the user gets
/// an error that names the missing path.
pub(super) async fn check_mount_sources_exist(points: &[MountPoint], subpaths: &VolumeSubpathMounts) -> Result<()> {
    for (index, point) in points.iter().enumerate() {
        if point.kind.has_host_path() && !subpaths.is_subpath_mount(index) && !host_path_exists(&point.source).await? {
            return Err(Error::internal(format!(
                "error while mounting volume '{}': no such file or directory",
                point.source
            )));
        }
    }
    Ok(())
}

async fn host_path_exists(source: &str) -> Result<bool> {
    let path = PathBuf::from(source);
    let found = dedicated_thread::run_with_timeout(ACCESS_TIMEOUT, "mount", move || path.exists()).await;
    found.map_err(|error| error.context(format!("mount source path '{source}'")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::mounts::collect_mount_requests;
    use skep_model::container::{ContainerConfig, HostConfig, Mount};

    #[tokio::test]
    async fn a_missing_source_of_a_long_mount_is_an_error() {
        let mount = Mount { source: "/nosuchdir2".into(), target: "/x".into(), ..Default::default() };
        let host = HostConfig { mounts: vec![mount], ..Default::default() };
        let error = ensure_bind_sources_exist(&collect_mount_requests(&ContainerConfig::default(), &host).unwrap())
            .await
            .unwrap_err();
        assert_eq!(
            error.message,
            "invalid mount config for type \"bind\": bind source path does not exist: /nosuchdir2"
        );
    }

    #[test]
    fn a_source_in_an_empty_mount_point_is_not_made_again() {
        let disk = tempfile::tempdir_in("/var/lib").unwrap();
        assert!(is_on_missing_disk(&disk.path().join("db")) && is_on_missing_disk(&disk.path().join("app/db")));
        assert!(!is_on_missing_disk(disk.path()) && !is_on_missing_disk(Path::new("/run/no/such/directory")));
        std::fs::write(disk.path().join("compose.yaml"), "").unwrap();
        assert!(!is_on_missing_disk(&disk.path().join("db")));
    }

    #[tokio::test]
    async fn a_missing_source_of_a_short_mount_is_made() {
        let dir = tempfile::tempdir().unwrap();
        let source = dir.path().join("a/b");
        let host = HostConfig { binds: vec![format!("{}:/x", source.display())], ..Default::default() };
        ensure_bind_sources_exist(&collect_mount_requests(&ContainerConfig::default(), &host).unwrap()).await.unwrap();
        assert!(source.is_dir());
    }
}
