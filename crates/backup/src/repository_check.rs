//! Reads a service's restic repository back on a schedule, and records a failure where `skep service why` shows it.

use crate::CHECK_TOPIC;
use crate::context::BackupContext;
use crate::node_connection::wait_for_node_connection;
use crate::replica_volumes::list_replica_volumes;
use crate::repository::RepositoryAction;
use crate::repository_access::RepositoryAccess;
use skep_jobs::record_job_outcome;
use skep_manager::VolumeBackupPlan;
use skep_model::id::NodeId;
use skep_model::service::Service;
use skep_model::{Result, Timestamp};
use skep_os::now;
use std::collections::BTreeSet;

/// Checks the repository if that is due. `checked_at` is the end of this leader's last check.
pub(crate) async fn check_if_due(
    context: &BackupContext,
    service: &Service,
    plan: &VolumeBackupPlan,
    checked_at: &mut Option<Timestamp>,
) {
    let has_failed = service.troubles.contains_key(CHECK_TOPIC);
    let backed_up_at = service.backup.as_ref().map_or(Timestamp::NEVER, |status| status.succeeded_at);
    if plan.repository.is_none() && has_failed {
        record_job_outcome(&context.control, &service.id, CHECK_TOPIC, &Ok(())).await;
    }
    if backed_up_at.is_set() && is_due(plan, *checked_at.get_or_insert(backed_up_at), backed_up_at, has_failed, now()) {
        let outcome = check(context, service, plan).await;
        record_job_outcome(&context.control, &service.id, CHECK_TOPIC, &outcome).await;
        *checked_at = Some(now());
    }
}

/// The time of a check is not stored. A new leader counts from the last backup instead, since a check that was due
/// earlier ran before that backup. A failed check is repeated after each backup, which may have begun a new repository.
fn is_due(
    plan: &VolumeBackupPlan,
    checked_at: Timestamp,
    backed_up_at: Timestamp,
    has_failed: bool,
    now: Timestamp,
) -> bool {
    let Some(schedule) = plan.repository.as_ref().and_then(|repository| repository.check.as_ref()) else {
        return false;
    };
    (has_failed && backed_up_at > checked_at) || schedule.next_run_after(checked_at).is_some_and(|time| time <= now)
}

async fn check(context: &BackupContext, service: &Service, plan: &VolumeBackupPlan) -> Result<()> {
    let access = RepositoryAccess::of_service(&context.control, service, plan)?;
    for node in nodes_that_read(context, &access, Some(service)) {
        wait_for_node_connection(&context.control, &node).await?;
        access.run(&context.control, &node, RepositoryAction::Check).await?;
    }
    Ok(())
}

/// Returns the nodes of the service's volumes for a directory, since each may have its own, and else this node.
pub(crate) fn nodes_that_read(
    context: &BackupContext,
    access: &RepositoryAccess,
    service: Option<&Service>,
) -> BTreeSet<NodeId> {
    let replicas = service.filter(|_| access.is_directory()).map(|service| list_replica_volumes(context, service));
    let nodes: BTreeSet<NodeId> = replicas.into_iter().flatten().map(|replica| replica.node).collect();
    if nodes.is_empty() { [context.control.node_id().clone()].into() } else { nodes }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_due_on(check: &str, days: [u32; 3], has_failed: bool) -> bool {
        let labels =
            [("backup", "@daily"), ("backup-to", "/mnt"), ("backup-password-secret", "key"), ("backup-check", check)];
        let labels = labels.map(|(key, value)| (format!("skep.{key}"), value.into())).into();
        let plan = skep_manager::backup_plan(&labels).unwrap().unwrap();
        let [checked_at, backed_up_at, now] =
            days.map(|day| Timestamp::parse_rfc3339(&format!("2027-01-{day:02}T03:00:00Z")).unwrap());
        is_due(&plan, checked_at, backed_up_at, has_failed, now)
    }

    #[test]
    fn a_check_runs_on_sundays_and_after_a_backup_while_it_fails() {
        assert!(!is_due_on("", [3, 9, 9], false));
        assert!(is_due_on("", [3, 9, 10], false));
        assert!(is_due_on("", [3, 4, 4], true));
        assert!(!is_due_on("", [5, 4, 6], true));
        assert!(is_due_on("@daily", [3, 3, 4], false));
        assert!(!is_due_on("off", [3, 20, 30], true));
    }
}
