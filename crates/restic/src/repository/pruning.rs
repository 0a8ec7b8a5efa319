//! Removes expired backups, and data that no backup needs. Nothing else removes either.

use super::{Repository, snapshot_id};
use crate::backup_list::Backup;
use crate::connection::file_path;
use crate::error::{RepositoryError, Result};
use crate::lock::LockKind;
use crate::retention::RetentionPolicy;
use rustic_core::repofile::IndexFile;
use rustic_core::{FileType, Id, LimitOption, PruneOptions, ReadBackend};
use std::collections::BTreeSet;

impl Repository {
    /// Removes the backups that expire now that `written` exists, and the data that only they need.
    ///
    /// # Errors
    /// Another process has a lock, or the repository cannot be read or written.
    pub fn remove_expired(&self, policy: &RetentionPolicy, written: &Backup) -> Result<()> {
        if policy.expired(&self.list()?.into_intact()?, written).is_empty() {
            return Ok(());
        }
        let _lock = self.lock(LockKind::Exclusive)?;
        self.forget(&policy.expired(&self.list()?.into_intact()?, written), policy)?;
        // The library would repack only a tenth at a time, which in a small repository is less than one pack.
        self.prune(PruneOptions::default().max_repack(LimitOption::Unlimited))
    }

    /// Like [`Self::remove_expired`], but returns a failure that leaves `written` usable as a value.
    ///
    /// # Errors
    /// The repository is damaged, and the new backup may share the damaged data.
    pub fn try_remove_expired(&self, policy: &RetentionPolicy, written: &Backup) -> Result<Option<RepositoryError>> {
        match self.remove_expired(policy, written) {
            Err(error @ RepositoryError::Damaged(_)) => Err(error),
            other => Ok(other.err()),
        }
    }

    /// Makes room after a failed backup. It removes what that backup has left unindexed, and the backups of `swarm`
    /// that exceed `policy` already, as they do when it has been lowered. The indexed data of a failed backup saves the
    /// next attempt work, so it stays unless a backup has expired or `removes_all_unused` is set.
    ///
    /// Returns the number of backups that have expired.
    ///
    /// # Errors
    /// Another process has a lock, or the repository is damaged or cannot be read or written.
    pub fn free_space(&self, policy: &RetentionPolicy, swarm: &str, removes_all_unused: bool) -> Result<usize> {
        self.remove_unindexed_packs()?;
        if !removes_all_unused && policy.exceeding(&self.list()?.into_intact()?, swarm).is_empty() {
            return Ok(0);
        }
        let _lock = self.lock(LockKind::Exclusive)?;
        // No new backup proves here that the remaining ones have their data.
        self.require_indexed_packs()?;
        let backups = self.list()?.into_intact()?;
        let expired = policy.exceeding(&backups, swarm);
        self.forget(&expired, policy)?;
        // Repacking needs room, so the packs that are wholly unused go first, and none is rewritten for its size alone.
        self.prune(PruneOptions::default().max_repack(LimitOption::Percentage(0)))?;
        self.prune(PruneOptions::default().max_repack(LimitOption::Unlimited).no_resize(true))?;
        Ok(expired.len())
    }

    /// Removes the packs that failed backups have left. It takes no lock, because a full storage accepts none. It needs
    /// none either: the writer of a listed pack had a lock then, so if no lock exists afterwards, the index is final.
    ///
    /// # Errors
    /// Another process has a lock, or the repository is damaged or cannot be read or written.
    pub fn remove_unindexed_packs(&self) -> Result<()> {
        let mut packs: BTreeSet<_> =
            self.connection.outcome(self.connection.list(FileType::Pack))?.into_iter().collect();
        self.lock_files.ensure_no_conflict(LockKind::Exclusive, None)?;
        self.drop_indexed(&mut packs)?;
        if packs.is_empty() {
            return Ok(());
        }
        // If an index file is lost, these packs hold the data of backups. The plan then fails.
        self.run(|| self.library.prune_plan(&PruneOptions::default()).map(drop))?;
        // The plan may have seen index files that the first listing has lacked.
        self.drop_indexed(&mut packs)?;
        // A prune that has begun meanwhile replaces the index files, so some may have been missed.
        self.lock_files.ensure_no_conflict(LockKind::Exclusive, None)?;
        tracing::info!(count = packs.len(), "removing packs of failed backups: no backup needs their data");
        for pack in packs {
            self.connection.storage.remove(&file_path(FileType::Pack, &pack))?;
        }
        Ok(())
    }

    fn drop_indexed(&self, packs: &mut BTreeSet<Id>) -> Result<()> {
        self.run(|| {
            for file in self.library.stream_files::<IndexFile>()? {
                let index = file?.1;
                for pack in index.packs.iter().chain(&index.packs_to_delete).chain(&index.packs_to_recover) {
                    packs.remove(&*pack.id);
                }
            }
            Ok(())
        })
    }

    fn forget(&self, expired: &[&Backup], policy: &RetentionPolicy) -> Result<()> {
        let mut ids = Vec::new();
        for backup in expired {
            let time = backup.time.to_rfc3339();
            tracing::info!(
                backup.id,
                backup.replica,
                time,
                ?policy,
                "removing a backup: its series has enough newer ones"
            );
            ids.push(snapshot_id(backup)?);
        }
        self.run(|| self.library.delete_snapshots(&ids))
    }

    /// Removes the data that no backup needs. The caller must hold the exclusive lock.
    fn prune(&self, options: PruneOptions) -> Result<()> {
        // By default the library only marks packs, in a way that restic does not know. The lock makes that needless.
        let options = options.instant_delete(true);
        self.run(|| self.library.prune(&options, self.library.prune_plan(&options)?))
    }
}
