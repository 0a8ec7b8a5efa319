//! The last check of a rehearsal and of a drill: what keeps running in the source must do so in the fork. The managers
//! judge only tasks that replace others, and in a fork none has run before.

use super::names::own_name;
use super::planner::has_health_check;
use crate::requests::find_service;
use crate::wait::crash_watch::{MARGIN, lifetime};
use crate::wait::failure_report::report_failure;
use crate::wait::progress::{ServiceSnapshot, fetch_snapshot};
use crate::{Result, Session};
use skep_api_types::fork::{FORKS_PATH, Fork};
use skep_api_types::task::Task;
use skep_model::Timestamp;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Fails if the update of one of the [`Fork::servers`] would fail in production.
pub(crate) async fn require_rehearsed_servers(session: &dyn Session, stack: &str) -> Result {
    let servers = fetch_running_servers(session, stack).await?;
    for server in &servers {
        let Some(crashed) = last_crash(server) else { continue };
        let name = &server.service.spec.name;
        let mut others = servers.iter().filter(|other| other.service.id != server.service.id);
        let headline =
            format!("service {name} has crashed before it ran, which fails an update: {}", crashed.status.err);
        if others.all(|other| was_ready_for(other, crashed)) {
            return Err(report_failure(session, server, &headline).await);
        }
        session.notify(format!("WARNING: {headline}. It may only have started before the services that it needs"));
    }
    Ok(())
}

/// Fails unless each of the [`Fork::servers`] outlives its tasks that have crashed. `limit` bounds its restart.
pub(super) async fn require_restored_servers(session: &dyn Session, stack: &str, limit: Duration) -> Result {
    for first in fetch_running_servers(session, stack).await? {
        let Some(crashed) = last_crash(&first) else { continue };
        let name = &first.service.spec.name;
        let period = lifetime(crashed).unwrap_or_default().min(limit) + MARGIN;
        session.announce(format!("Watching service {name} for {} s, because it has crashed", period.as_secs()));
        let began = Instant::now();
        let mut running_since = began;
        while running_since.elapsed() < period {
            tokio::time::sleep(POLL_INTERVAL).await;
            let server = fetch_snapshot(session, name).await?;
            let is_down = server.progress.running == 0;
            if last_crash(&server).is_some_and(|last| last.id != crashed.id)
                || server.progress.ended.is_some()
                || (is_down && began.elapsed() > limit)
            {
                return Err(report_failure(session, &server, &format!("service {name} does not stay up")).await);
            }
            if is_down {
                running_since = Instant::now();
            }
        }
    }
    Ok(())
}

/// Fails if one has ended with exit code 0.
async fn fetch_running_servers(session: &dyn Session, stack: &str) -> Result<Vec<ServiceSnapshot>> {
    let mut servers = Vec::new();
    let Some(fork) = find_fork(session, stack).await? else { return Ok(servers) };
    for source in &fork.servers {
        let name = own_name(&fork, source);
        if find_service(session, stack, &name).await?.is_none_or(|service| service.spec.mode.is_job()) {
            continue;
        }
        let server = fetch_snapshot(session, &name).await?;
        if server.progress.over > 0 {
            let headline = format!("service {name} has exited, but {source} is a server");
            return Err(report_failure(session, &server, &headline).await);
        }
        servers.push(server);
    }
    Ok(servers)
}

pub(super) async fn find_fork(session: &dyn Session, name: &str) -> Result<Option<Fork>> {
    let forks: Vec<Fork> = session.get(FORKS_PATH).await?;
    Ok(forks.into_iter().find(|fork| fork.name == name))
}

pub(super) fn last_crash(server: &ServiceSnapshot) -> Option<&Task> {
    let failed = server.tasks.iter().filter(|task| task.status.state == "failed");
    failed.max_by_key(|task| Timestamp::parse_rfc3339(&task.meta.created_at))
}

/// Whether `other` is known to have served when the task `crashed` was created. A fork starts all services at once, and
/// its databases with a recovery, whereas production has them running.
fn was_ready_for(other: &ServiceSnapshot, crashed: &Task) -> bool {
    let created_at = Timestamp::parse_rfc3339(&crashed.meta.created_at);
    let ran_before =
        |task: &Task| task.status.state == "running" && Timestamp::parse_rfc3339(&task.status.timestamp) < created_at;
    has_health_check(&other.service.spec) && other.tasks.iter().any(ran_before)
}
