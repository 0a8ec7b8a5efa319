//! The ways out of a locked or full repository of a service.

use crate::BackupRemedies;
use crate::context::BackupContext;
use crate::known_destinations::own_swarm_tag;
use crate::repository::RepositoryAction;
use crate::repository_access::RepositoryAccess;
use crate::repository_check::nodes_that_read;
use crate::retention::{may_free_space_after_failure, retention_policy};
use skep_manager::{ControlApi, VolumeBackupPlan};
use skep_model::backup_status::KnownDestinations;
use skep_model::id::NodeId;
use skep_model::service::Service;
use skep_model::{ErrorKind, Result};

pub(crate) const ACCEPTED: &str = "The destination is accepted as it is.";

pub(crate) fn describe_unlock(location: &str, count: usize) -> String {
    format!("Locks removed from {location}: {count}")
}

pub(crate) fn describe_prune(location: &str, count: usize) -> String {
    format!("Unused data is removed from {location}. Expired backups removed: {count}")
}

/// Does what a user has asked for before a backup, and says what that was.
pub(crate) async fn apply_remedies(
    context: &BackupContext,
    service: &Service,
    plan: &VolumeBackupPlan,
    remedies: BackupRemedies,
) -> Result<Vec<String>> {
    let control = &context.control;
    let mut done = Vec::new();
    if remedies.unlocks || remedies.prunes {
        let mut access = RepositoryAccess::of_service(control, service, plan)?;
        if remedies.accepts_destination {
            access.known = KnownDestinations::default();
        }
        for node in nodes_that_read(context, &access, Some(service)) {
            if remedies.unlocks {
                let report = access.run(control, &node, RepositoryAction::Unlock).await?;
                done.push(describe_unlock(&access.location, report.removed_count));
            }
            if remedies.prunes {
                let report = access.run(control, &node, free_space_action(control, plan, true)?).await?;
                done.push(describe_prune(&access.location, report.removed_count));
            }
        }
    }
    if remedies.accepts_destination {
        let forget = |service: &mut Service| {
            if let Some(status) = &mut service.backup {
                status.destinations = Some(KnownDestinations::default());
            }
        };
        control.update_service_status(&service.id, &forget).await?;
        done.push(ACCEPTED.to_owned());
    }
    Ok(done)
}

/// Removes what a failed backup has left, and what exceeds a lowered limit, so that a full destination recovers.
pub(crate) async fn free_space_after_failure(
    control: &ControlApi,
    service: &Service,
    plan: &VolumeBackupPlan,
    access: &RepositoryAccess,
    node: &NodeId,
) {
    if !may_free_space_after_failure(service) {
        return;
    }
    let freed = async { access.run(control, node, free_space_action(control, plan, false)?).await };
    match freed.await {
        Err(error) if error.kind != ErrorKind::NotFound => {
            tracing::warn!(service = service.spec.name, %error, "cannot clean up after a failed backup");
        }
        Ok(_) | Err(_) => {}
    }
}

fn free_space_action(
    control: &ControlApi,
    plan: &VolumeBackupPlan,
    removes_all_unused: bool,
) -> Result<RepositoryAction> {
    Ok(RepositoryAction::FreeSpace {
        swarm: own_swarm_tag(control)?,
        retention: retention_policy(plan),
        removes_all_unused,
    })
}
