//! Has a replica's node write its volumes as tars to one of its directories.

use super::WrittenBackup;
use crate::known_destinations::{WrittenDestination, destinations_of_service};
use crate::replica_volumes::ReplicaVolumes;
use crate::repository_access::mentions_lack_of_room;
use crate::{NodeBackupRequest, StoredBackupResponse, older_nodes};
use skep_manager::{ControlApi, VolumeBackupPlan};
use skep_model::Result;
use skep_model::backup_status::KnownDestination;
use skep_model::service::Service;
use skep_node_client::NodeClient;

pub(super) async fn back_up(
    control: &ControlApi,
    service: &Service,
    plan: &VolumeBackupPlan,
    unit: &ReplicaVolumes,
    mut backup: NodeBackupRequest,
) -> Result<WrittenBackup> {
    if !older_nodes::supports_multi_volume_backups(control, &unit.node) {
        let rotation_error = older_nodes::back_up_to_directory(control, &unit.node, &backup).await?;
        return Ok(WrittenBackup { snapshot_at: None, destination: None, rotation_error });
    }
    let location = format!("{}/{}", plan.to.trim_end_matches('/'), unit.slot_name);
    backup.directory_id = destinations_of_service(control, service).id_at(&location, &unit.node).map(str::to_owned);
    let response = NodeClient::new(control, &unit.node).post("/skep/backups/store", &backup).await;
    let response = response.map_err(|mut error| {
        if mentions_lack_of_room(&error.message) {
            error.message += &format!("; if {} is full, make room there or lower --backup-keep", plan.to);
        }
        error
    })?;
    let StoredBackupResponse { rotation_error, directory_id, was_empty } = response;
    let place = KnownDestination { location, node: unit.node.clone(), id: directory_id, ..Default::default() };
    let destination = (!place.id.is_empty()).then_some(WrittenDestination { place, was_empty });
    Ok(WrittenBackup { snapshot_at: None, destination, rotation_error })
}
