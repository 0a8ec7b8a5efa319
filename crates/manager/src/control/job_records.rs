//! Reads and changes the records of the leader's jobs; see [`job_records`].

use super::ControlApi;
use skep_cluster::job_records::{self, JobRecord, RecordChanges, secrets_of_0_4};
use skep_model::Result;
use skep_model::job_records::OF_SWARM;
use std::collections::BTreeSet;

impl ControlApi {
    /// Returns a record, which may hold credentials.
    pub fn job_record<T: JobRecord>(&self, id: &str) -> T {
        job_records::read(&self.store_snapshot(), id)
    }

    /// Returns a record that exists once in the swarm.
    pub fn swarm_record<T: JobRecord>(&self) -> T {
        self.job_record(OF_SWARM)
    }

    pub fn hosts_with_certificate_orders(&self) -> BTreeSet<String> {
        job_records::hosts_with_orders(&self.store_snapshot())
    }

    /// Commits the changes that `decide` makes in one command. If another write to one of the changed objects comes
    /// first, `decide` is called again.
    pub async fn change_job_records<T>(&self, decide: impl Fn(&mut RecordChanges<'_>) -> Result<T>) -> Result<T> {
        let committed = self.commit_user_request(|store, _, ids| {
            let mut changes = RecordChanges::new(store, ids);
            let value = decide(&mut changes)?;
            Ok((value, changes.into_writes()))
        });
        Box::pin(committed).await
    }

    /// Changes a record that exists once in the swarm, and returns its new content.
    pub async fn update_swarm_record<T: JobRecord>(&self, change: impl Fn(&mut T)) -> Result<T> {
        self.change_job_records(|changes| {
            let mut record: T = changes.read(OF_SWARM);
            change(&mut record);
            changes.put(OF_SWARM, record.clone())?;
            Ok(record)
        })
        .await
    }

    pub fn has_job_records_to_migrate(&self) -> bool {
        !secrets_of_0_4::next_migration(&self.store_snapshot()).is_empty()
    }

    /// Commits [`secrets_of_0_4::next_migration`].
    pub async fn migrate_job_records(&self) -> Result<()> {
        self.commit_user_request(|store, _, _| Ok(((), secrets_of_0_4::next_migration(store)))).await
    }
}
