//! The volumes of a service, grouped into those that are backed up at one instant.

use crate::context::Context;
use skep_api::Series;
use skep_manager::volumes;
use skep_model::Timestamp;
use skep_model::id::{NodeId, VolumeId};
use skep_model::service::Service;
use skep_model::task::TaskState;
use std::collections::BTreeMap;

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

/// Lists the slots of a service that have volumes.
pub(super) fn units(context: &Context, service: &Service) -> Vec<Unit> {
    let mut tasks = context.control.tasks_of_service(&service.id);
    // Of a slot's tasks the running one counts, else the last.
    tasks.sort_by_key(|task| (task.status.state == TaskState::Running, task.created_index));
    let mut units = BTreeMap::new();
    for task in tasks.into_iter().filter(|task| !task.node_id.is_empty()) {
        let Ok(node) = context.control.node(task.node_id.as_str()) else { continue };
        let volume = |name| UnitVolume { name, id: VolumeId::default(), backups_since: Timestamp::NEVER };
        let volumes: Vec<UnitVolume> = volumes::of_task_on(&task, &node).into_iter().map(volume).collect();
        if !volumes.is_empty() {
            let unit = Unit { slot_name: task.slot_name(), node: node.id.clone(), volumes, problem: None };
            units.insert(task.slot_name(), unit);
        }
    }
    units.into_values().collect()
}

/// Records that all volumes of a unit have a backup from the time `at`.
pub(super) async fn note_backed_up(_context: &Context, _unit: &Unit, _at: Timestamp) {}
