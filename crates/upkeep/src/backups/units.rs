//! The volumes of a service, grouped into those that are backed up at one instant.

use crate::context::Context;
use skep_api::Series;
use skep_manager::volumes::BackupUnit;
use skep_model::Timestamp;
use skep_model::id::{NodeId, VolumeId};
use skep_model::service::Service;
use skep_model::volume::Volume;
use std::sync::Arc;

/// The volumes of one slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Unit {
    /// Such as `db.1`. The names of the slot's containers and backups begin with it.
    pub(super) slot_name: String,
    pub(super) node: NodeId,
    pub(super) volumes: Vec<UnitVolume>,
    /// Why the current copy cannot be backed up.
    pub(super) problem: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct UnitVolume {
    pub(super) name: String,
    pub(super) id: VolumeId,
    /// See [`Series::since`].
    pub(super) backups_since: Timestamp,
}

impl Unit {
    /// Returns the series of each volume.
    pub(super) fn series(&self) -> Vec<Series> {
        let series = |volume: &UnitVolume| Series {
            volume: volume.name.clone(),
            name: format!("{}.{}", self.slot_name, volume.name),
            since: volume.backups_since,
        };
        self.volumes.iter().map(series).collect()
    }
}

/// Lists the slots of a service that have volumes, with their current copies.
pub(super) fn units(context: &Context, service: &Service) -> Vec<Unit> {
    let volume = |record: &Arc<Volume>| UnitVolume {
        name: record.name.clone(),
        id: record.id.clone(),
        backups_since: record.backups_since,
    };
    let unit = |unit: BackupUnit| Unit {
        volumes: unit.volumes.iter().map(volume).collect(),
        slot_name: unit.slot_name,
        node: unit.node,
        problem: unit.problem,
    };
    context.control.backup_units(service).into_iter().map(unit).collect()
}

/// Records that all volumes of a unit have a backup from the time `at`.
pub(super) async fn note_backed_up(context: &Context, unit: &Unit, at: Timestamp) {
    let ids: Vec<VolumeId> = unit.volumes.iter().map(|volume| volume.id.clone()).collect();
    if let Err(error) = context.control.note_backup(&ids, at).await {
        tracing::warn!(slot = unit.slot_name, %error, "cannot record the time of a backup");
    }
}
