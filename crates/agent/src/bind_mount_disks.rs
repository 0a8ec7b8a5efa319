//! Remembers on which disks the sources of tasks' bind mounts lie. A disk that is not mounted leaves an empty directory,
//! in which a database would initialise itself again. A directory that is missing on a mounted disk was deleted.

use skep_fs::dedicated_thread;
use skep_fs::detached_mounts::is_mount_point;
use skep_model::bind_mounts::{BindMountUse, DataDirectories};
use skep_model::project_paths::{PathKind, labelled_paths};
use skep_model::task::Task;
use skep_model::{Error, Result};
use skep_os::{AtomicFile, lock_ignoring_poison};
use skep_proto::codec::{decode, encode};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// A path may be on an unresponsive network file system.
pub(crate) const ACCESS_TIMEOUT: Duration = Duration::from_secs(30);
const DISKS_MAX: usize = 500;

pub(crate) struct BindMountDisks {
    path: PathBuf,
    mount_points: Mutex<BTreeSet<PathBuf>>,
}

impl BindMountDisks {
    pub(crate) fn load(path: PathBuf) -> Self {
        let read = match std::fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
            bytes => bytes.and_then(|bytes| decode(&bytes).map_err(io::Error::other)),
        };
        let mount_points = read.unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), %error, "cannot read on which disks bind mounts lie");
            BTreeSet::new()
        });
        Self { path, mount_points: Mutex::new(mount_points) }
    }

    /// Records the disks of the directories that `task` mounts, if it stays with them or may create them.
    ///
    /// # Errors
    /// A directory would be empty because its disk is not mounted, or it does not respond.
    pub(crate) async fn check_and_record(self: &Arc<Self>, task: &Task) -> Result<()> {
        self.for_each_directory(task, |disks, source| {
            if let Some(disk) = disks.find_new_disk(source)? {
                disks.record(&disk);
            }
            Ok(())
        })
        .await
    }

    /// Like [`Self::check_and_record`], but changes nothing.
    pub(crate) async fn check(self: &Arc<Self>, task: &Task) -> Result<()> {
        self.for_each_directory(task, |disks, source| disks.find_new_disk(source).map(drop)).await
    }

    async fn for_each_directory(self: &Arc<Self>, task: &Task, visit: fn(&Self, &Path) -> Result<()>) -> Result<()> {
        let container = &task.spec.container;
        let may_create = labelled_paths(&container.labels).any(|(_, kind)| kind == PathKind::Host);
        if !may_create && BindMountUse::of_task(task).is_none() {
            return Ok(());
        }
        for directory in DataDirectories::of_mounts(&container.mounts).all() {
            let disks = Arc::clone(self);
            let source = PathBuf::from(directory);
            let checked = dedicated_thread::run_with_timeout(ACCESS_TIMEOUT, "mount", move || visit(&disks, &source));
            checked.await.flatten().map_err(|error| error.context(format!("bind source path {directory}")))?;
        }
        Ok(())
    }

    /// Returns the disk of `source` if that is not recorded yet. Fails if its recorded disk is missing.
    fn find_new_disk(&self, source: &Path) -> Result<Option<PathBuf>> {
        // This comes first, because the access makes an automounter mount the disk.
        let real = follow_links(source);
        let mut known = lock_ignoring_poison(&self.mount_points).clone();
        known.retain(|disk| real.starts_with(disk));
        let mounted = real.ancestors().find(|above| is_mounted(above)).filter(|disk| disk.parent().is_some());
        // A missing disk stays recorded even if this directory is accepted, because others may have been on it.
        if let Some(disk) = known.iter().rfind(|disk| mounted.is_none_or(|mounted| !mounted.starts_with(disk))) {
            require_own_data(&real, disk)?;
        }
        Ok(mounted.filter(|disk| !known.contains(*disk)).map(Path::to_owned))
    }

    /// A full disk must not stop a task, so a failure is only logged.
    fn record(&self, disk: &Path) {
        let mut mount_points = lock_ignoring_poison(&self.mount_points);
        if mount_points.len() >= DISKS_MAX {
            return;
        }
        mount_points.insert(disk.to_owned());
        if let Err(error) = AtomicFile::new(&self.path).write(&encode(&*mount_points)) {
            tracing::warn!(path = %self.path.display(), %error, "cannot record on which disks bind mounts lie");
        }
    }
}

/// Accepts `source` without its `disk` only if someone has put it there.
fn require_own_data(source: &Path, disk: &Path) -> Result<()> {
    let step = match source.read_dir().map(|mut entries| entries.next().is_none()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && source != disk => "create the directory",
        Err(error) if error.kind() == io::ErrorKind::NotFound => "create the directory with a file in it",
        Ok(true) if source == disk => "put a file into the directory",
        _ => return Ok(()),
    };
    let disk = disk.display();
    Err(Error::invalid(format!("nothing is mounted at {disk} any more: mount its disk, or {step} to go on without it")))
}

/// Resolves symlinks, also dangling ones, which a missing disk leaves behind.
fn follow_links(path: &Path) -> PathBuf {
    safe_path::scoped_resolve("/", path).map_or_else(|_loop| path.to_owned(), |real| Path::new("/").join(real))
}

fn is_mounted(path: &Path) -> bool {
    // A missing path is no mount point.
    std::fs::File::open("/").and_then(|root| is_mount_point(root.as_fd(), path)).unwrap_or(false)
}
