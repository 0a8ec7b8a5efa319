//! This node's persistent task records. They let the daemon find its containers after a restart without asking a
//! manager, and never start one twice.

use skep_model::id::TaskId;
use skep_model::task::Task;
use skep_model::{Error, Result};
use skep_proto::codec;
use skep_records::{DatabaseReader, DatabaseSettings, KeyValueChange, KeyValueStore, OpenError};
use std::io;
use std::path::Path;

/// Size of sled's cache. Task records are few and small, and sled would otherwise use a gigabyte.
const CACHE_BYTES: u64 = 1024 * 1024;
const SEGMENT_BYTES: usize = 512 * 1024;
/// Number of changes after which the sled database is flushed. sled can deadlock if one flush writes a whole segment
/// (the unit in which it allocates its file) or more. A single change can already write a quarter of a segment, so
/// every change is flushed.
const CHANGES_PER_FLUSH: usize = 1;
const TASKS: usize = 0;
const META: usize = 1;
const MANAGERS: &[u8] = b"managers";
const GENERATION: &[u8] = b"generation";
/// Upper bound for range scans; sorts after all keys, which are ids and names.
const END: &[u8] = &[0xff];

/// The agent's database. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct TaskDb {
    records: KeyValueStore,
}

impl TaskDb {
    /// Opens or creates the database in `directory`. A corrupt database is moved aside. That is safe because the
    /// managers also know the tasks, and containers are found by their labels.
    pub(crate) fn open(directory: &Path) -> Result<Self> {
        let settings = DatabaseSettings {
            tables: &["tasks", "meta"],
            cache_bytes: CACHE_BYTES,
            segment_bytes: SEGMENT_BYTES,
            changes_per_flush: CHANGES_PER_FLUSH,
            reopens_after_errors: true,
            #[cfg(skep_simulated)]
            acknowledges_early: || false,
        };
        let records = match KeyValueStore::open(directory, settings.clone()) {
            Err(error @ OpenError::Damaged { .. }) => {
                let aside = skep_records::move_damaged_database_aside(directory)?;
                tracing::error!(
                    %error, kept_as = %aside.display(),
                    "recreated this node's task database; its tasks keep running, and the managers will resend them"
                );
                KeyValueStore::open(directory, settings)
            }
            other => other,
        };
        Ok(Self { records: records.map_err(|error| Error::internal(error.to_string()))? })
    }

    /// Returns all readable task records. An unreadable record is skipped but not deleted, because a newer version may
    /// have written it. Skipping it is safe, since the manager also knows the task and its container is found by label.
    pub(crate) fn load_tasks(&self) -> Result<Vec<Task>> {
        let all = |view: &DatabaseReader<'_>| view.range(TASKS, &[], END)?.collect::<io::Result<Vec<_>>>();
        let mut tasks = Vec::new();
        for (key, value) in self.records.read_blocking(all).map_err(database_error)? {
            match codec::decode::<Task>(&value) {
                Ok(task) => tasks.push(task),
                Err(error) => {
                    tracing::warn!(task = %String::from_utf8_lossy(&key), %error, "cannot read a task's record");
                }
            }
        }
        Ok(tasks)
    }

    /// Stores a task, waiting for the disk sync only for terminal states. Earlier states can be recovered from the
    /// container and the manager after a crash, and a start should not wait for the disk.
    pub(crate) async fn put_task(&self, task: &Task) -> Result<()> {
        let change = KeyValueChange::Put { table: TASKS, key: task.id.as_str().into(), value: codec::encode(task) };
        if task.status.state.is_terminal() {
            return self.write_change(change).await;
        }
        self.records.queue_write(move |_| Ok(vec![change]), None).await;
        Ok(())
    }

    pub(crate) async fn remove_task(&self, id: &TaskId) -> Result<()> {
        self.write_change(KeyValueChange::Remove { table: TASKS, key: id.as_str().into() }).await
    }

    /// Returns the last known manager addresses.
    pub(crate) fn load_manager_addresses(&self) -> Result<Vec<String>> {
        let stored = self.records.read_blocking(|view| view.get(META, MANAGERS)).map_err(database_error)?;
        let Some(bytes) = stored else { return Ok(Vec::new()) };
        Ok(codec::decode(&bytes).unwrap_or_else(|error| {
            tracing::warn!(%error, "the stored list of managers is unreadable: using the addresses from the join");
            Vec::new()
        }))
    }

    pub(crate) async fn put_manager_addresses(&self, addresses: &[String]) -> Result<()> {
        self.write_change(KeyValueChange::Put { table: META, key: MANAGERS.into(), value: codec::encode(&addresses) })
            .await
    }

    /// Returns the last generation that this node has seen, or 0.
    pub(crate) fn load_generation(&self) -> Result<u64> {
        let stored = self.records.read_blocking(|view| view.get(META, GENERATION)).map_err(database_error)?;
        Ok(stored.and_then(|bytes| <[u8; 8]>::try_from(&bytes[..]).ok()).map_or(0, u64::from_be_bytes))
    }

    pub(crate) async fn put_generation(&self, generation: u64) -> Result<()> {
        let value = generation.to_be_bytes().to_vec();
        self.write_change(KeyValueChange::Put { table: META, key: GENERATION.into(), value }).await
    }

    /// Deletes all records, after the node has left the swarm.
    pub(crate) async fn clear(&self) -> Result<()> {
        let all = |view: &DatabaseReader<'_>| {
            let mut changes = Vec::new();
            for table in [TASKS, META] {
                for item in view.range(table, &[], END)? {
                    changes.push(KeyValueChange::Remove { table, key: item?.0 });
                }
            }
            Ok(changes)
        };
        self.records.write_durably(all).await.map_err(database_error)
    }

    async fn write_change(&self, change: KeyValueChange) -> Result<()> {
        self.records.write_durably(move |_| Ok(vec![change])).await.map_err(database_error)
    }
}

fn database_error(error: io::Error) -> Error {
    Error::internal(format!("task database: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn records_survive_reopening() {
        let directory = tempfile::tempdir().unwrap();
        let db = TaskDb::open(directory.path()).unwrap();
        db.put_task(&Task { id: "t1".into(), slot: 4, ..Task::default() }).await.unwrap();
        db.put_task(&Task { id: "t2".into(), ..Task::default() }).await.unwrap();
        db.put_manager_addresses(&["10.0.0.1:2377".to_owned()]).await.unwrap();
        db.remove_task(&"t2".into()).await.unwrap();
        drop(db);
        let db = TaskDb::open(directory.path()).unwrap();
        let tasks = db.load_tasks().unwrap();
        assert_eq!((tasks.len(), tasks[0].slot), (1, 4));
        assert_eq!(db.load_manager_addresses().unwrap(), ["10.0.0.1:2377"]);
        db.clear().await.unwrap();
        assert!(db.load_tasks().unwrap().is_empty());
    }

    #[tokio::test]
    async fn unreadable_records_are_passed_over_and_stay() {
        let directory = tempfile::tempdir().unwrap();
        let db = TaskDb::open(directory.path()).unwrap();
        db.write_change(KeyValueChange::Put { table: TASKS, key: b"bad".into(), value: b"\xff\x00".into() })
            .await
            .unwrap();
        assert!(db.load_tasks().unwrap().is_empty());
        let kept = db.records.read(|view| view.get(TASKS, b"bad")).await.unwrap();
        assert_eq!(kept.as_deref(), Some(&b"\xff\x00"[..]));
    }

    #[tokio::test]
    async fn a_damaged_database_is_kept_aside() {
        let managers = ["10.0.0.1:2377".to_owned()];
        for (file, text) in [("conf", ""), ("conf", "segment_size: 77\n"), ("db", ""), ("db", "nonsense")] {
            let home = tempfile::tempdir().unwrap();
            let directory = home.path().join("worker");
            let db = TaskDb::open(&directory).unwrap();
            db.put_manager_addresses(&managers).await.unwrap();
            let mut closed = db.records.subscribe_to_database_close();
            drop(db);
            let _ = closed.changed().await;
            std::fs::write(directory.join(file), text).unwrap();
            let db = TaskDb::open(&directory).unwrap();
            let known = db.load_manager_addresses().unwrap();
            let aside = home.path().join("worker.damaged").join(file);
            assert!(known == managers || aside.exists(), "{file} {text:?}: {known:?}");
            db.put_manager_addresses(&managers).await.unwrap();
            assert_eq!(db.load_manager_addresses().unwrap(), managers, "{file} {text:?}");
        }
    }
}
