//! Groups a service's volumes by replica (Swarm's task slot), because the volumes of one replica are backed up at the
//! same instant.

use crate::VolumeBackupSeries;
use crate::context::BackupContext;
use skep_manager::VolumeBackupPlan;
use skep_manager::volumes::SlotVolumesToBackUp;
use skep_model::Timestamp;
use skep_model::id::{NodeId, VolumeId};
use skep_model::service::Service;
use skep_model::volume::Volume;
use skep_restic::IDENTITY_SERIES_SUFFIX;
use std::sync::Arc;

/// Who has asked for a backup. Each has its own series, so that a leaked key cannot push out the backups of the plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Requester {
    /// The schedule, or an administrator.
    Plan,
    Identity,
}

/// The volumes of one replica of a service, which are backed up together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ReplicaVolumes {
    /// The replica's name, such as `db.1`. The names of its containers and backups start with it.
    pub(crate) slot_name: String,
    pub(crate) node: NodeId,
    pub(crate) volumes: Vec<VolumeToBackUp>,
    /// The reason why these volumes cannot be backed up now, if any.
    pub(crate) problem: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VolumeToBackUp {
    pub(crate) name: String,
    pub(crate) id: VolumeId,
    /// The time at which this volume's backup history begins. Backups made up to this time belong to an earlier volume
    /// of the same name, and are never removed as expired; see [`VolumeBackupSeries::since`].
    pub(crate) backups_since: Timestamp,
}

impl ReplicaVolumes {
    /// Returns one [`VolumeBackupSeries`] per volume, which identifies the volume's backup files by their name prefix
    /// and the time after which they were made.
    pub(crate) fn backup_series(&self, requester: Requester) -> Vec<VolumeBackupSeries> {
        let suffix = if requester == Requester::Identity { IDENTITY_SERIES_SUFFIX } else { "" };
        // The files of one backup are of use only together, so replacing one volume keeps the earlier files of all.
        let since = self.volumes.iter().map(|volume| volume.backups_since).max().unwrap_or_default();
        let series = |volume: &VolumeToBackUp| VolumeBackupSeries {
            volume: volume.name.clone(),
            name: format!("{}.{}{suffix}", self.slot_name, volume.name),
            since,
        };
        self.volumes.iter().map(series).collect()
    }
}

/// Lists the replicas of a service that have volumes, each with the volumes that it uses and the node that holds them.
pub(crate) fn list_replica_volumes(context: &BackupContext, service: &Service) -> Vec<ReplicaVolumes> {
    let resumed_at = context.control.swarm_backup_status().resumed_at;
    let volume = |record: &Arc<Volume>| VolumeToBackUp {
        name: record.name.clone(),
        id: record.id.clone(),
        backups_since: record.backups_since.max(resumed_at),
    };
    let unit = |unit: SlotVolumesToBackUp| ReplicaVolumes {
        volumes: unit.volumes.iter().map(volume).collect(),
        slot_name: unit.slot_name,
        node: unit.node,
        problem: unit.problem,
    };
    context.control.backup_volumes_grouped_by_slot(service).into_iter().map(unit).collect()
}

/// Whether a replica's volumes have been backed up before, wherever that was.
pub(crate) fn was_backed_up(context: &BackupContext, service: &Service, unit: &ReplicaVolumes) -> bool {
    last_backed_up_at(context, service, unit).is_set()
}

pub(crate) fn last_backed_up_at(context: &BackupContext, service: &Service, unit: &ReplicaVolumes) -> Timestamp {
    let slots = context.control.backup_volumes_grouped_by_slot(service);
    let own = slots.iter().filter(|slot| slot.slot_name == unit.slot_name);
    own.flat_map(|slot| &slot.volumes).map(|record| record.backed_up_at).max().unwrap_or_default()
}

/// Records that all volumes of one replica of a service were backed up at `at`.
pub(crate) async fn record_backup(
    context: &BackupContext,
    plan: &VolumeBackupPlan,
    unit: &ReplicaVolumes,
    at: Timestamp,
) {
    let ids: Vec<VolumeId> = unit.volumes.iter().map(|volume| volume.id.clone()).collect();
    let node = plan.has_directory_destination().then_some(&unit.node);
    if let Err(error) = context.control.record_backup(&ids, at, node).await {
        tracing::warn!(slot = unit.slot_name, %error, "cannot record the time of a backup");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_series_begins_with_the_last_restore_of_any_volume_and_an_identity_has_its_own() {
        let volumes = [("data", 9), ("wal", 1)].map(|(name, since)| VolumeToBackUp {
            name: name.into(),
            id: name.into(),
            backups_since: Timestamp(since),
        });
        let slot =
            ReplicaVolumes { slot_name: "db.1".into(), node: "n1".into(), volumes: volumes.into(), problem: None };
        let since: Vec<Timestamp> = slot.backup_series(Requester::Plan).iter().map(|series| series.since).collect();
        assert_eq!(since, [Timestamp(9); 2]);

        let [of_plan, of_identity] = [Requester::Plan, Requester::Identity].map(|it| slot.backup_series(it).remove(0));
        assert!(!of_plan.includes_file(&of_identity.file_name(Timestamp(10))));
        assert!(!of_identity.includes_file(&of_plan.file_name(Timestamp(10))));
    }
}
