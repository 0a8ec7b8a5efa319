//! Notices that a failover has taken a database back to before its migration.

use super::{Change, Plan};
use crate::requests::find_service;
use crate::wait::progress::fetch_tasks;
use crate::{Error, Result, Session};
use serde_json::json;
use skep_api_types::service::Service;
use skep_api_types::task::Task;
use skep_api_types::volume::{LastFailover, VolumeCopy};
use skep_model::Timestamp;

/// Fails the release if its code would run on the schema of the previous one.
pub(super) async fn require_migrations_intact(session: &dyn Session, plan: &Plan) -> Result {
    for migration in &plan.completions {
        let Some(change) = plan.change(&migration.needed) else { continue };
        let Some(job) = find_service(session, &plan.stack, &migration.needed).await? else { continue };
        if let Some(loss) = find_lost_run(session, &job, change).await? {
            return Err(Error::new(format!("{loss}: deploy again, which runs it again")));
        }
    }
    Ok(())
}

/// Describes a failover that may have lost what the last run of `job` wrote. `change` names what it depends on.
///
/// # Errors
/// The daemon returns an error.
pub async fn find_lost_run(session: &dyn Session, job: &Service, change: &Change) -> Result<Option<String>> {
    let Some(status) = &job.job_status else { return Ok(None) };
    let volumes: Vec<VolumeCopy> = match session.get("/skep/volumes").await {
        // A manager of 0.4 may not show them to a limited identity.
        Err(error) if error.is_refusal() => return Ok(None),
        listed => listed?,
    };
    for volume in volumes.iter().filter(|volume| volume.services.iter().any(|user| may_write_to(change, user))) {
        let Some(failover) = &volume.last_failover else { continue };
        let tasks: Vec<Task> = fetch_tasks(session, json!({"service": [job.id]})).await?;
        let mut completed = tasks.iter().filter(|task| task.status.state == "complete");
        if completed.any(|task| is_in_lost_period(failover, &status.last_execution, &task.status.timestamp)) {
            return Ok(Some(format!(
                "volume {} has failed over to a copy from before the end of migration {}",
                volume.name, job.spec.name
            )));
        }
    }
    Ok(None)
}

/// A migration that names no dependency may use any service of its stack.
fn may_write_to(migration: &Change, service: &str) -> bool {
    let stack = migration.spec.labels.get(skep_settings::STACK_LABEL);
    match &migration.dependencies[..] {
        [] => stack.is_some_and(|stack| service.starts_with(&format!("{stack}_"))),
        named => service == migration.spec.name || named.iter().any(|dependency| dependency.needed == service),
    }
}

fn is_in_lost_period(failover: &LastFailover, began_at: &str, ended_at: &str) -> bool {
    let time = Timestamp::parse_rfc3339;
    time(began_at) < time(&failover.at) && time(ended_at) > time(&failover.snapshot_at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_is_lost_if_any_of_it_falls_between_the_snapshot_and_the_failover() {
        let at = |minute: u32| format!("2026-01-01T00:{minute}:00Z");
        let failover = LastFailover { snapshot_at: at(20), at: at(30), ..LastFailover::default() };
        for (began, ended, is_lost) in
            [(10, 19, false), (10, 21, true), (22, 23, true), (29, 31, true), (31, 32, false)]
        {
            assert_eq!(is_in_lost_period(&failover, &at(began), &at(ended)), is_lost, "{began} to {ended}");
        }
    }
}
