//! Requests about the volumes of the swarm.

use super::ControlApi;
use skep_cluster::volumes::{self, MarkVolumeStaleRequest, SlotVolumesToBackUp, VolumeListEntry};
use skep_cluster::{backups, bind_mounts, edit, plan, rollback};
use skep_model::backup_status::SwarmBackupStatus;
use skep_model::id::{NodeId, ServiceId, VolumeId};
use skep_model::service::{Service, ServiceSpec};
use skep_model::task::Task;
use skep_model::volume::{Volume, VolumeMove, VolumeMovePhase};
use skep_model::{Result, Timestamp};
use std::collections::BTreeMap;

impl ControlApi {
    /// Lists the volumes on all nodes, each with the swarm's record of it, if any.
    pub fn list_volume_copies(&self) -> Vec<VolumeListEntry> {
        volumes::list_volume_copies(&self.store_snapshot())
    }

    /// Explains why a volume cannot leave its drained node; see [`plan::drain_blocked_reason`].
    pub fn drain_blocked_reason(&self, record: &Volume) -> Option<String> {
        plan::drain_blocked_reason(&self.store_snapshot(), record)
    }

    /// See [`plan::tasks_after_move`].
    pub fn tasks_after_move(&self, from: &NodeId, moving: &VolumeMove) -> Vec<Task> {
        let store = self.store_snapshot();
        store.node(from.as_str()).map(|from| plan::tasks_after_move(&store, from, moving)).unwrap_or_default()
    }

    /// Returns warnings about what a service with this `spec` would do to its volumes, whether it is new or updates the
    /// service of the same name.
    pub fn volume_warnings(&self, spec: &ServiceSpec) -> Vec<String> {
        let store = self.store_snapshot();
        // A fork is meant to take over its copies, and its source has had the other warnings.
        if store.fork_of(&spec.labels).is_some() {
            return Vec::new();
        }
        let before = store.service_by_name(&spec.name).map(|service| &**service);
        let mut warnings = volumes::concurrent_writer_warnings(&store, spec, before);
        warnings.extend(plan::volume_reuse_warnings(&store, spec, before));
        warnings.extend(bind_mounts::bind_mount_warning(&store, spec, before));
        warnings
    }

    /// Maps the id of each node that has data in the service's bind mounts to its name. It may have left the swarm.
    pub fn bind_mount_nodes(&self, spec: &ServiceSpec) -> BTreeMap<String, String> {
        let store = self.store_snapshot();
        let homes = bind_mounts::present_homes(&store, spec);
        homes.into_iter().map(|home| (home.node.to_string(), home.hostname.clone())).collect()
    }

    /// Names the settings that a rollback of `service` leaves as they are; see [`rollback::spec_to_restore`].
    pub fn settings_kept_by_rollback(&self, service: &Service) -> Vec<&'static str> {
        rollback::spec_to_restore(&self.store_snapshot(), service).map(|(_, kept)| kept).unwrap_or_default()
    }

    /// Explains why the volumes of a service may be from different times, if a restore of it has not finished.
    pub fn unfinished_restore(&self, service: &ServiceId) -> Option<String> {
        backups::unfinished_restore::explain(&self.store_snapshot().service(service.as_str())?.spec)
    }

    pub fn swarm_backup_status(&self) -> SwarmBackupStatus {
        self.store_snapshot().cluster().map(|cluster| cluster.backups.clone()).unwrap_or_default()
    }

    /// After a version conflict, `change` is called again with the newer status.
    pub async fn update_swarm_backup_status(&self, change: &(dyn Fn(&mut SwarmBackupStatus) + Sync)) -> Result<()> {
        self.commit_user_request(|store, _, _| Ok(((), backups::swarm_plan::update_swarm_backup_status(store, change))))
            .await
    }

    pub fn backup_volumes_grouped_by_slot(&self, service: &Service) -> Vec<SlotVolumesToBackUp> {
        volumes::backup_volumes_grouped_by_slot(&self.store_snapshot(), service)
    }

    /// See [`volumes::removed_backup_node`].
    pub fn removed_backup_node<'a>(&self, record: &'a Volume) -> Option<&'a str> {
        volumes::removed_backup_node(&self.store_snapshot(), record)
    }

    pub fn pending_volume_stale_flag_updates(&self) -> Vec<MarkVolumeStaleRequest> {
        volumes::pending_volume_stale_flag_updates(&self.store_snapshot())
    }

    /// Starts a volume move, which the leader then executes.
    pub async fn start_volume_move(&self, volume: &str, from: &NodeId, to: &NodeId) -> Result<VolumeMove> {
        self.commit_user_request(|store, _, ids| edit::start_volume_move(store, volume, from, to, ids)).await
    }

    /// Advances a volume move to its next phase; `None` deletes the move.
    pub async fn advance_volume_move(
        &self,
        from: &NodeId,
        seen: &VolumeMove,
        next: Option<VolumeMovePhase>,
        error: &str,
    ) -> Result<()> {
        self.commit_user_request(|store, now, _| {
            Ok(((), edit::advance_volume_move(store, from, seen, (next, error), now)?))
        })
        .await
    }

    /// Makes services use the copy of a volume that is on `node`; see [`edit::set_current_volume_copy`].
    pub async fn set_current_volume_copy(&self, volume: &str, from: Option<&str>, node: &NodeId) -> Result<()> {
        self.commit_user_request(|store, now, ids| {
            Ok(((), edit::set_current_volume_copy(store, (volume, from), node, now, ids)?))
        })
        .await
    }

    /// Gives up a volume's data, so that its tasks start with an empty volume; see [`edit::abandon_volume`].
    pub async fn abandon_volume(&self, volume: &str, from: Option<&str>) -> Result<()> {
        self.commit_user_request(|store, now, ids| Ok(((), edit::abandon_volume(store, (volume, from), now, ids)?)))
            .await
    }

    /// See [`edit::record_backup`].
    pub async fn record_backup(&self, volumes: &[VolumeId], at: Timestamp, node: Option<&NodeId>) -> Result<()> {
        self.commit_user_request(|store, _, _| Ok(((), edit::record_backup(store, volumes, at, node)))).await
    }
}
