//! Remembers which replicas have used bind mounts on this machine. A restored swarm learns from that whether a replica
//! has moved since its backup, so the record outlives the containers, and the node's membership.

use crate::bind_mount_disks::{ACCESS_TIMEOUT, BindMountDisks};
use skep_fs::dedicated_thread;
use skep_model::bind_mounts::BindMountUse;
use skep_model::task::Task;
use skep_model::{Error, Result};
use skep_os::AtomicFile;
use skep_proto::codec::{decode, encode};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::Mutex;

const TEMPORARY_TREES: [&str; 3] = ["/tmp", "/var/tmp", "/var/cache"];
const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;

pub struct BindMountUses {
    path: PathBuf,
    /// The oldest come first.
    uses: Mutex<Vec<BindMountUse>>,
    pub(crate) disks: Arc<BindMountDisks>,
}

impl BindMountUses {
    pub fn load(path: PathBuf) -> Self {
        let uses = read(&path).unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), %error, "cannot read which tasks have used bind mounts");
            Vec::new()
        });
        let disks = Arc::new(BindMountDisks::load(path.with_extension("disks")));
        Self { path, uses: Mutex::new(uses), disks }
    }

    pub(crate) async fn list(&self) -> Vec<BindMountUse> {
        self.uses.lock().await.clone()
    }

    /// Keeps the successor of a task that has crashed, or ended with its machine, from starting empty where that task's
    /// directory has been moved away. After a stop by the leader, the user may well have deleted it for a fresh start.
    ///
    /// # Errors
    /// A directory that the replica has written to is missing, or does not respond.
    pub(crate) async fn require_earlier_directories(&self, task: &Task) -> Result<()> {
        // The first task of a new service has neither a restart delay nor a predecessor.
        let is_successor = task.start_not_before.is_set() || task.replaces.is_some();
        let Some(new) = BindMountUse::of_task(task).filter(|_| is_successor) else { return Ok(()) };
        let directories = &new.home.directories;
        let mut uses = self.list().await;
        uses.retain(|old| old.is_of(&new.service, &new.replica, directories) && !old.stopped_at.is_set());
        for directory in uses.iter().flat_map(|old| old.home.directories.written.intersection(&directories.written)) {
            let path = PathBuf::from(directory);
            let is_lost = dedicated_thread::run_with_timeout(ACCESS_TIMEOUT, "mount", move || has_disappeared(&path));
            if is_lost.await.map_err(|error| error.context(format!("bind source path {directory}")))? {
                return Err(Error::invalid(format!(
                    "bind source path {directory} was moved or deleted while the service used it: put it back, or \
                     create the directory to start empty"
                )));
            }
        }
        Ok(())
    }

    pub(crate) async fn record_start(&self, task: &Task) {
        let Some(new) = BindMountUse::of_task(task) else { return };
        let mut uses = self.uses.lock().await;
        let is_replaced = |old: &BindMountUse| old.is_of(&new.service, &new.replica, &new.home.directories);
        if uses.iter().any(|old| is_replaced(old) && old.home.since >= new.home.since) {
            return;
        }
        uses.retain(|old| !is_replaced(old));
        if uses.len() >= BindMountUse::PER_NODE_MAX {
            uses.remove(0);
        }
        uses.push(new);
        self.save(&uses).await;
    }

    /// Records that the leader has stopped `task`, unless its successor already runs here.
    pub(crate) async fn record_stop(&self, task: &Task) {
        let Some(started) = BindMountUse::of_task(task) else { return };
        let mut uses = self.uses.lock().await;
        if let Some(known) = uses.iter_mut().find(|known| **known == started) {
            known.stopped_at = skep_os::now();
            self.save(&uses).await;
        }
    }

    /// A full disk must not stop a task, so a failure is only logged.
    async fn save(&self, uses: &[BindMountUse]) {
        let path = self.path.clone();
        let bytes = encode(&uses);
        let written = tokio::task::spawn_blocking(move || AtomicFile::new(&path).write(&bytes)).await;
        if let Err(error) = written.map_err(io::Error::other).flatten() {
            tracing::warn!(path = %self.path.display(), %error, "cannot record which tasks use bind mounts");
        }
    }
}

/// Whether `directory` is missing from a place that a reboot or a cleaner of temporary files does not empty.
fn has_disappeared(directory: &Path) -> bool {
    let is_missing = directory.try_exists().is_ok_and(|exists| !exists);
    let file_system = || directory.ancestors().find_map(|above| rustix::fs::statfs(above).ok());
    is_missing
        && !TEMPORARY_TREES.iter().any(|tree| directory.starts_with(tree))
        && file_system().is_none_or(|found| found.f_type != TMPFS_MAGIC)
}

fn read(path: &Path) -> io::Result<Vec<BindMountUse>> {
    match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        bytes => decode(&bytes?).map_err(io::Error::other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::Timestamp;
    use skep_model::bind_mounts::{BIND_MOUNTS_LABEL, STAY};
    use skep_model::container::{Mount, MountKind};

    fn task(created_at: i64) -> Task {
        let mut task = Task { service_name: "db".into(), slot: 1, ..Task::default() };
        task.meta.created_at = Timestamp(created_at);
        Arc::make_mut(&mut task.service_labels).insert(BIND_MOUNTS_LABEL.into(), STAY.into());
        let mount = Mount { kind: MountKind::Bind, source: "/srv/db".into(), ..Mount::default() };
        Arc::make_mut(&mut task.spec).container.mounts.push(mount);
        task
    }

    #[tokio::test]
    async fn a_directory_must_still_exist_only_after_a_crash() {
        let directory = tempfile::tempdir().unwrap();
        let uses = BindMountUses::load(directory.path().join("uses"));
        let mounting = |source: &str, created_at: i64| {
            let mut task = Task { start_not_before: Timestamp(1), ..task(created_at) };
            Arc::make_mut(&mut task.spec).container.mounts[0].source = source.into();
            task
        };
        let missing = mounting("/usr/share/skep-test-missing", 1);
        uses.require_earlier_directories(&missing).await.unwrap();
        uses.record_start(&missing).await;
        uses.require_earlier_directories(&missing).await.unwrap_err();
        let first = Task { start_not_before: Timestamp::NEVER, ..missing.clone() };
        uses.require_earlier_directories(&first).await.unwrap();
        uses.record_stop(&missing).await;
        uses.require_earlier_directories(&missing).await.unwrap();

        let temporary = mounting("/tmp/skep-test-missing", 2);
        uses.record_start(&temporary).await;
        uses.require_earlier_directories(&temporary).await.unwrap();
    }

    #[tokio::test]
    async fn only_a_replicas_latest_task_counts_also_after_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let load = || BindMountUses::load(directory.path().join("uses"));
        for created_at in [1, 2, 1] {
            load().record_start(&task(created_at)).await;
        }
        load().record_stop(&task(1)).await;
        assert_eq!(load().list().await, [BindMountUse::of_task(&task(2)).unwrap()]);
        load().record_stop(&task(2)).await;
        assert!(load().list().await[0].stopped_at.is_set());
    }
}
