//! Keeps a rehearsal open for the migrations that no service awaits. A release does not wait for those, and the fork
//! would be removed before they fail.

use super::names::own_name;
use super::planner::may_be_migration;
use super::servers::{find_fork, last_crash};
use crate::requests::list_of_stack;
use crate::wait::dependencies::{Condition, DependencyWait, wait_for_dependency};
use crate::wait::failure_report::report_failure;
use crate::wait::progress::fetch_snapshot;
use crate::{Result, Session};
use skep_api_types::fork::REHEARSAL;
use skep_api_types::service::Service;
use std::time::Duration;

/// How long a new service is watched if the release has no progress timeout.
const WATCH_PERIOD_DEFAULT: Duration = Duration::from_secs(120);

/// Does nothing unless `stack` is a rehearsal. `limit` is the progress timeout.
pub(crate) async fn await_rehearsed_migrations(session: &dyn Session, stack: &str, limit: Duration) -> Result {
    let Some(fork) = find_fork(session, stack).await?.filter(|fork| fork.purpose == REHEARSAL) else { return Ok(()) };
    let services: Vec<Service> = list_of_stack(session, "services", stack).await?;
    for Service { spec, .. } in services.iter().filter(|service| may_be_migration(&service.spec)) {
        let is_among = |sources: &[String]| sources.iter().any(|source| own_name(&fork, source) == spec.name);
        if is_among(&fork.completed) {
            wait_for_dependency(session, &completion_of(&spec.name), limit).await?;
        } else if !is_among(&fork.servers) {
            watch_new_service(session, &spec.name, limit).await?;
        }
    }
    Ok(())
}

fn completion_of(name: &str) -> DependencyWait {
    DependencyWait {
        needed: name.into(),
        condition: Condition::Completed,
        is_required: true,
        ..DependencyWait::default()
    }
}

/// Nothing tells a new migration from a new worker, so it may still run at the end.
async fn watch_new_service(session: &dyn Session, name: &str, limit: Duration) -> Result {
    let period = if limit.is_zero() { WATCH_PERIOD_DEFAULT } else { limit };
    let earlier_crash = last_crash(&fetch_snapshot(session, name).await?).map(|task| task.id.clone());
    if let Ok(ended) = tokio::time::timeout(period, wait_for_dependency(session, &completion_of(name), limit)).await {
        return ended;
    }
    let snapshot = fetch_snapshot(session, name).await?;
    if let Some(crashed) = last_crash(&snapshot).filter(|task| Some(&task.id) != earlier_crash.as_ref()) {
        let headline = format!("service {name} has failed: {}", crashed.status.err);
        return Err(report_failure(session, &snapshot, &headline).await);
    }
    session.notify(format!(
        "WARNING: the new service {name} still runs after {} s. If it is a migration, its result is unknown: let a \
         service depend on it with service_completed_successfully. Otherwise give it restart: always",
        period.as_secs()
    ));
    Ok(())
}
