//! Container file access for `cp`, `export` and `diff`. Every path is resolved inside the container's root, so its
//! symlinks cannot escape.

mod extract;
mod open_filesystem;

use crate::config::EngineConfig;
use crate::container::{ContainerIndex, ContainerRootfsProvider};
use crate::events::EventBus;
use crate::rootfs::{FileChange, list_changes, mount_points};
use crate::shared_engine_context::SharedEngineContext;
use crate::volume::VolumeManager;
pub use extract::ExtractOptions;
use extract::ExtractTarget;
use rustix::fs::{FileType, OFlags, Stat};
use skep_fs::dedicated_thread;
use skep_fs::detached_mounts::{RootfsHandle, is_mount_point};
use skep_fs::normalize_absolute_path;
use skep_image::archive_stream::{ArchiveStream, stream_archive_from_thread};
use skep_image::tar_packer::{ContainerPackOptions, is_on_pseudo_filesystem, pack_container_dir, pack_container_file};
use skep_model::container::ContainerInfo;
use skep_model::{Error, Result, Timestamp};
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::io::{AsyncBufRead, AsyncWriteExt};
use tokio::net::unix::pipe;

/// Metadata of a path inside a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathStat {
    pub name: String,
    pub size: u64,
    /// File type and permission bits, as in `st_mode`.
    pub mode: u32,
    pub modified: Timestamp,
    /// The target of a symbolic link, else empty.
    pub link_target: String,
}

/// Reads and writes containers' files for `docker cp`, `export` and `diff`.
pub(crate) struct ContainerFileOperations {
    registry: Arc<ContainerIndex>,
    overlays: Arc<ContainerRootfsProvider>,
    volumes: Arc<VolumeManager>,
    config: Arc<EngineConfig>,
    events: Arc<EventBus>,
}

impl ContainerFileOperations {
    pub(crate) fn new(
        shared: &SharedEngineContext,
        registry: Arc<ContainerIndex>,
        overlays: Arc<ContainerRootfsProvider>,
        volumes: Arc<VolumeManager>,
    ) -> Self {
        Self { registry, overlays, volumes, config: shared.config.clone(), events: shared.events.clone() }
    }

    pub(crate) async fn stat_path(&self, name: &str, path: &str) -> Result<PathStat> {
        let container = self.registry.find(name)?;
        let info = container.info();
        let view = self.open_filesystem(&container, false).await?;
        let asked = ParsedContainerCopyPath::parse(path);
        let stat = asked.open(&view.tree).and_then(|found| asked.stat(&found));
        stat.map_err(|error| no_such_path_error(&info, path, &error))
    }

    pub(crate) async fn stream_path_as_tar(&self, name: &str, path: &str) -> Result<(PathStat, ArchiveStream)> {
        let container = self.registry.find(name)?;
        let info = container.info();
        let view = self.open_filesystem(&container, false).await?;
        let asked = ParsedContainerCopyPath::parse(path);
        let found = asked.open(&view.tree).map_err(|error| no_such_path_error(&info, path, &error))?;
        let stat = asked.stat(&found)?;
        self.events.emit_container_event(&info, "archive-path", &[("path", path)]);
        let is_directory = FileType::from_raw_mode(stat.mode) == FileType::Directory;
        let files = ContainerPackOptions {
            name: (&asked.name).into(),
            place: (&asked.place).into(),
            without_mounts: false,
            users: view.users,
        };
        let place = PathBuf::from(&asked.place);
        let parent = if is_directory { &place } else { place.parent().unwrap_or(&place) };
        let opened = view.tree.open_in_root(&parent.to_string_lossy(), OFlags::RDONLY | OFlags::DIRECTORY);
        let opened = opened.map_err(|error| no_such_path_error(&info, path, &error))?;
        let stream = stream_archive_from_thread(move |writer| {
            // Holding the view keeps the container from starting meanwhile.
            let _view = view;
            if is_directory {
                return pack_container_dir(&opened, files, writer);
            }
            pack_container_file(&opened, place.file_name().unwrap_or_default(), files, writer)
        })?;
        Ok((stat, stream))
    }

    pub(crate) async fn extract_archive(
        &self,
        name: &str,
        path: &str,
        mut archive: impl AsyncBufRead + Send + Unpin + 'static,
        options: ExtractOptions,
    ) -> Result<()> {
        let container = self.registry.find(name)?;
        let info = container.info();
        let owner = if options.as_user { self.overlays.owner_for_copied_files(&info)? } else { None };
        let view = self.open_filesystem(&container, true).await?;
        let place = normalize_absolute_path(path);
        // The working directory is otherwise made at the first start.
        if !info.state.started_at.is_set() && Path::new(&info.config.working_dir).starts_with(&place) {
            let root = view.tree.open_in_root("/", OFlags::RDONLY | OFlags::DIRECTORY)?;
            let missing = Path::new(place.trim_start_matches('/'));
            if view.tree.open_in_root(&place, OFlags::PATH).is_err() {
                view.tree.subdirectory(&root, Path::new("/"))?.open_or_create_dirs(missing)?;
            }
        }
        let directory =
            view.tree.open_in_root(&place, OFlags::RDONLY | OFlags::DIRECTORY).map_err(|error| {
                match error.raw_os_error() {
                    Some(libc::ENOTDIR) => Error::invalid("extraction point is not a directory"),
                    _ => no_such_path_error(&info, path, &error),
                }
            })?;
        let target = ExtractTarget { view, directory, path: place, keep_kinds: options.keep_kinds, owner };
        target.check_writable(&target.directory)?;
        let (mut sender, receiver) = pipe::pipe()?;
        let receiver = receiver.into_blocking_fd()?;
        let work = dedicated_thread::spawn("archive", move || target.extract(File::from(receiver)))?;
        // If the extraction stopped early, its own result has the reason.
        let copied = tokio::io::copy_buf(&mut archive, &mut sender).await;
        let _ = sender.shutdown().await;
        drop(sender);
        work.await.map_err(|e| Error::internal(e.to_string()))??;
        self.events.emit_container_event(&info, "extract-to-dir", &[("path", path)]);
        copied
            .map(drop)
            .or_else(|error| if error.kind() == std::io::ErrorKind::BrokenPipe { Ok(()) } else { Err(error.into()) })
    }

    pub(crate) async fn export_rootfs(&self, name: &str) -> Result<ArchiveStream> {
        let info = self.registry.find_container_info(name)?;
        let tree = self.overlays.open_rootfs(&info)?;
        let root = tree.open_in_root("/", OFlags::RDONLY | OFlags::DIRECTORY)?;
        self.events.emit_container_event(&info, "export", &[]);
        let users = self.config.defaults.userns_remap_id_range(&info.host).filter(|_| info.state.status.is_running());
        let files = ContainerPackOptions { name: PathBuf::new(), place: "/".into(), without_mounts: true, users };
        stream_archive_from_thread(move |writer| {
            // Keep the tree mounted until packing is done.
            let _tree = tree;
            pack_container_dir(&root, files, writer)
        })
    }

    pub(crate) async fn diff_against_image(&self, name: &str) -> Result<Vec<FileChange>> {
        let info = self.registry.find_container_info(name)?;
        let overlay = self.overlays.overlay_dirs(&info)?;
        let work = move || -> Result<Vec<FileChange>> {
            let mut out = list_changes(&overlay.upper, &overlay.lower)?;
            let made = mount_points::find_runtime_created_mount_points(&overlay.upper, &overlay.lower, &[]);
            out.retain(|change| !made.contains(Path::new(change.path.trim_start_matches('/'))));
            Ok(out)
        };
        tokio::task::spawn_blocking(work).await.map_err(|e| Error::internal(e.to_string()))?
    }
}

fn no_such_path_error(info: &ContainerInfo, path: &str, error: &std::io::Error) -> Error {
    match error.kind() {
        std::io::ErrorKind::NotADirectory if path.ends_with('/') => Error::invalid(format!("{path}: not a directory")),
        std::io::ErrorKind::NotFound | std::io::ErrorKind::NotADirectory => {
            Error::not_found(format!("Could not find the file {path} in container {}", info.name))
        }
        _ => Error::internal(format!("{path}: {error}")),
    }
}

/// A container path that a `cp` client requested, parsed so that a trailing `/` or `/.` keeps its meaning.
#[derive(Debug, PartialEq, Eq)]
struct ParsedContainerCopyPath {
    /// The normalized absolute path.
    place: String,
    /// The name of the top-level entry in the tar archive of this path. The `cp` client strips this name when it
    /// unpacks the archive.
    name: String,
    /// Whether the path ended in `/` or `/.`. It must then be a directory, and a symlink in its last component is
    /// followed.
    needs_directory: bool,
}

impl ParsedContainerCopyPath {
    fn parse(path: &str) -> Self {
        let trimmed = path.trim_end_matches('/');
        let place = normalize_absolute_path(path);
        let is_content = trimmed == "." || trimmed.ends_with("/.");
        let base = Path::new(&place).file_name().map_or_else(|| "/".into(), |name| name.to_string_lossy().into_owned());
        let name = if is_content { ".".to_owned() } else { base };
        Self { place, name, needs_directory: is_content || trimmed.len() < path.len() }
    }

    /// Opens the path with `O_PATH`, for inspection rather than reading.
    fn open(&self, tree: &RootfsHandle) -> std::io::Result<OwnedFd> {
        let how = if self.needs_directory { OFlags::DIRECTORY } else { OFlags::NOFOLLOW };
        let found = tree.open_in_root(&self.place, OFlags::PATH | how)?;
        // Files of kernel file systems are not the container's, and their sizes are unreliable.
        let is_shown = is_on_pseudo_filesystem(&found) && !is_mount_point(found.as_fd(), Path::new(""))?;
        if is_shown { Err(std::io::ErrorKind::NotFound.into()) } else { Ok(found) }
    }

    fn stat(&self, found: &OwnedFd) -> std::io::Result<PathStat> {
        let stat = rustix::fs::fstat(found)?;
        let link_target = if FileType::from_raw_mode(stat.st_mode) == FileType::Symlink {
            let target = rustix::fs::readlinkat(found, "", Vec::new())?;
            let parent = Path::new(&self.place).parent().unwrap_or_else(|| Path::new("/"));
            normalize_absolute_path(&parent.join(&*target.to_string_lossy()).to_string_lossy())
        } else {
            String::new()
        };
        Ok(PathStat {
            name: self.name.clone(),
            size: u64::try_from(stat.st_size).unwrap_or(0),
            mode: stat.st_mode,
            modified: modified_time(&stat),
            link_target,
        })
    }
}

fn modified_time(stat: &Stat) -> Timestamp {
    let nanoseconds = i64::try_from(stat.st_mtime_nsec).unwrap_or(0);
    Timestamp(stat.st_mtime.saturating_mul(1_000_000_000).saturating_add(nanoseconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_path_says_what_is_meant() {
        let check = |path: &str, place: &str, name: &str, needs_directory: bool| {
            let expect = ParsedContainerCopyPath { place: place.into(), name: name.into(), needs_directory };
            assert_eq!(ParsedContainerCopyPath::parse(path), expect, "{path}");
        };
        check("/d", "/d", "d", false);
        check("d/", "/d", "d", true);
        check("/d/.", "/d", ".", true);
        check("/", "/", "/", true);
        check("/./", "/", ".", true);
        check(".", "/", ".", true);
        check("/a/../b", "/b", "b", false);
    }
}
