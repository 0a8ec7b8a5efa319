//! Backs up all volumes of one service replica together.

use crate::context::BackupContext;
use crate::destination::{Destination, WrittenBackup};
use crate::known_destinations::{WrittenDestination, has_earlier_backups, new_beginning_warning, record_destination};
use crate::node_connection::wait_for_node_connection;
use crate::replica_volumes::{ReplicaVolumes, Requester, record_backup, was_backed_up};
use crate::{NodeBackupRequest, older_nodes};
use skep_manager::VolumeBackupPlan;
use skep_model::service::Service;
use skep_model::{Error, Result, Timestamp};

/// Backs up all volumes of one replica of a service, then removes their oldest backups. Returns warnings for the user.
pub(super) async fn back_up_replica_volumes(
    context: &BackupContext,
    service: &Service,
    plan: &VolumeBackupPlan,
    unit: &ReplicaVolumes,
    (at, requester): (Timestamp, Requester),
) -> Result<Vec<String>> {
    if let Some(problem) = &unit.problem {
        return Err(Error::unavailable(problem.clone()));
    }
    let control = &context.control;
    let node = &unit.node;
    wait_for_node_connection(control, node).await?;
    if let Some(reason) = context.restore_against_backup(&service.id) {
        return Err(Error::conflict(reason));
    }
    let backup = NodeBackupRequest {
        series: unit.backup_series(requester),
        command: plan.command.clone(),
        container_prefix: format!("{}.", unit.slot_name),
        at,
        directory: if plan.has_directory_destination() { plan.to.clone().into() } else { Default::default() },
        keep: plan.keep,
        refuses_long_pause: !plan.allows_long_pause,
        is_of_identity: requester == Requester::Identity,
        directory_id: None,
    };
    let version_warning = older_nodes::separate_instants_warning(control, unit);
    let WrittenBackup { snapshot_at, destination, rotation_error } =
        Destination::of_plan(plan).write_and_expire(context, service, plan, unit, backup).await?;
    let mut notes = Vec::new();
    if let Some(WrittenDestination { place, was_empty }) = destination {
        if was_empty && has_earlier_backups(service) && was_backed_up(context, service, unit) {
            notes.push(new_beginning_warning(control, &plan.to, &place.node));
        }
        let recorded = record_destination(context, service, &place).await;
        recorded.map_err(|error| error.context("the backup is written, but its destination cannot be recorded"))?;
    }
    notes.extend(rotation_error.map(|reason| format!("backups are written, but old ones are not removed: {reason}")));
    notes.extend(version_warning);
    record_backup(context, plan, unit, snapshot_at.unwrap_or(at)).await;
    Ok(notes)
}
