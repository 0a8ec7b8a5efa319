//! Has a replica's node write its volumes to the service's restic repository.

use super::WrittenBackup;
use crate::known_destinations::{WrittenDestination, knows_destinations, own_swarm_tag};
use crate::remedies::free_space_after_failure;
use crate::replica_volumes::ReplicaVolumes;
use crate::repository::RepositoryAction;
use crate::repository_access::RepositoryAccess;
use crate::{NodeBackupRequest, retention};
use skep_manager::{ControlApi, VolumeBackupPlan};
use skep_model::backup_status::KnownDestination;
use skep_model::service::Service;
use skep_model::{ErrorKind, Result};

pub(super) async fn back_up(
    control: &ControlApi,
    service: &Service,
    plan: &VolumeBackupPlan,
    unit: &ReplicaVolumes,
    backup: NodeBackupRequest,
) -> Result<WrittenBackup> {
    let access = RepositoryAccess::of_service(control, service, plan)?;
    let retention = retention::policy_after_volume_backup(plan, &backup);
    let swarm = own_swarm_tag(control)?;
    // The backups of other replicas may have taken a long time.
    let backup = NodeBackupRequest { at: backup.at.max(skep_os::now()), ..backup };
    let action = RepositoryAction::BackUp { backup, replica: unit.slot_name.clone(), swarm, retention };
    let outcome = access.run(control, &unit.node, action).await;
    let has_failed_to_write = outcome.as_ref().is_err_and(|error| error.kind == ErrorKind::Internal);
    if has_failed_to_write && knows_destinations(control, &unit.node) {
        free_space_after_failure(control, service, plan, &access, &unit.node).await;
    }
    let report = outcome?;
    let node = access.node_of_location(&unit.node);
    let place = KnownDestination { location: access.location, node, id: report.repository_id, ..Default::default() };
    let destination = Some(WrittenDestination { place, was_empty: report.was_empty });
    let snapshot_at = report.backups.first().map(|written| written.time);
    Ok(WrittenBackup { snapshot_at, destination, rotation_error: report.rotation_error })
}
