//! Requests about the volumes of the swarm.

use super::Control;
use skep_cluster::volumes::{self, BackupUnit, ListedCopy, StaleMark};
use skep_cluster::{edit as decide, plan};
use skep_model::id::{NodeId, VolumeId};
use skep_model::service::{Service, ServiceSpec};
use skep_model::volume::{MovePhase, Volume, VolumeMove};
use skep_model::{Result, Timestamp};

impl Control {
    /// Lists the volumes on all nodes, each with the swarm's record of it, if any.
    pub fn volume_copies(&self) -> Vec<ListedCopy> {
        volumes::list(&self.store())
    }

    /// Explains why a volume cannot leave its drained node; see [`plan::drain_obstacle`].
    pub fn drain_obstacle(&self, record: &Volume) -> Option<String> {
        plan::drain_obstacle(&self.store(), record)
    }

    /// Returns warnings about what a service with this `spec` would do to its volumes, whether it is new or updates the
    /// service of the same name.
    pub fn volume_warnings(&self, spec: &ServiceSpec) -> Vec<String> {
        let store = self.store();
        let before = store.service_by_name(&spec.name).map(|service| &**service);
        [volumes::writer_warnings(&store, spec, before), plan::takeover_warnings(&store, spec, before)].concat()
    }

    pub fn backup_units(&self, service: &Service) -> Vec<BackupUnit> {
        volumes::backup_units(&self.store(), service)
    }

    pub fn stale_marks(&self) -> Vec<StaleMark> {
        volumes::stale_marks(&self.store())
    }

    /// Starts a volume move, which the leader then executes.
    pub async fn move_volume(&self, volume: &str, from: &NodeId, to: &NodeId) -> Result<VolumeMove> {
        self.edit(|store, _, ids| decide::move_volume(store, volume, from, to, ids)).await
    }

    /// Advances a volume move to its next phase; `None` deletes the move.
    pub async fn advance_move(
        &self,
        from: &NodeId,
        seen: &VolumeMove,
        next: Option<MovePhase>,
        error: &str,
    ) -> Result<()> {
        self.edit(|store, now, _| Ok(((), decide::advance_move(store, from, seen, (next, error), now)?))).await
    }

    /// Makes services use the copy of a volume that is on `node`; see [`decide::use_copy`].
    pub async fn use_copy(&self, volume: &str, from: Option<&str>, node: &NodeId) -> Result<()> {
        self.edit(|store, now, ids| Ok(((), decide::use_copy(store, (volume, from), node, now, ids)?))).await
    }

    /// Gives up a volume's data, so that its tasks start with an empty volume; see [`decide::abandon_volume`].
    pub async fn abandon_volume(&self, volume: &str, from: Option<&str>) -> Result<()> {
        self.edit(|store, now, ids| Ok(((), decide::abandon_volume(store, (volume, from), now, ids)?))).await
    }

    pub async fn note_backup(&self, volumes: &[VolumeId], at: Timestamp) -> Result<()> {
        self.edit(|store, _, _| Ok(((), decide::note_backup(store, volumes, at)))).await
    }
}
