//! Changes deployed services before a release, so that the release cannot undo that when it fails.

use super::records::fetch_releases;
use crate::cmd::stack::list_objects::DeployedService;
use crate::{Client, CommandResult};
use anyhow::anyhow;
use skep_api_types::service::ServiceSpec;
use skep_rollout::requests::{Update, update_service};

/// Label of a service that is stopped for transfers. It lists them all, so that the next deploy can finish them.
pub(crate) const TRANSFERS_LABEL: &str = "skep-carry-over";

pub(crate) async fn require_no_release_in_progress(client: &Client, stack: &str) -> CommandResult {
    if fetch_releases(client, stack).await?.iter().any(|release| release.is_in_progress) {
        return Err(anyhow!("another release of stack {stack} is in progress: deploy again when it has ended").into());
    }
    Ok(())
}

pub(crate) async fn edit_service(
    client: &Client,
    service: &DeployedService,
    edit: impl Fn(&mut ServiceSpec) -> skep_rollout::Result,
) -> CommandResult {
    let updated = update_service(client, &service.id, |present| {
        let mut spec = present.editable_spec();
        edit(&mut spec)?;
        Ok(Some(Update { spec, ..Update::default() }))
    });
    Ok(updated.await?)
}

/// Whether an update would run the service again. The release itself gives such a service its volumes.
pub(crate) fn is_rerun_by_update(service: &DeployedService) -> bool {
    let never_restarts = service.spec.task_template.restart_policy.as_ref().is_some_and(|it| it.condition == "none");
    let has_ended = service.status.as_ref().is_some_and(|counts| counts.running_tasks == 0);
    service.spec.mode.is_job() || (never_restarts && has_ended && !service.spec.labels.contains_key(TRANSFERS_LABEL))
}
