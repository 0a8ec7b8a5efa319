//! Remembers which replicas have used bind mounts on this machine. A restored swarm learns from that whether a replica
//! has moved since its backup, so the record outlives the containers, and the node's membership.

use crate::bind_mount_disks::BindMountDisks;
use skep_model::bind_mounts::BindMountUse;
use skep_model::task::Task;
use skep_os::AtomicFile;
use skep_proto::codec::{decode, encode};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::Mutex;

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
