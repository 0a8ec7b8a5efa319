//! Keeps one job running for each stored operation while this manager is the leader.

use crate::LeaderApi;
use crate::operation_job::run_operation;
use skep_model::Timestamp;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::task::AbortOnDropHandle;

/// A new operation starts at once. This is how soon a change of this node's role is noticed.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const MIGRATION_INTERVAL: Duration = Duration::from_secs(2);

/// Carries out the swarm's rollouts and restores whenever this node is the leader. Runs until the future is dropped.
pub async fn run_operations(api: Arc<dyn LeaderApi>) -> Infallible {
    let mut jobs = BTreeMap::<(String, Timestamp), AbortOnDropHandle<()>>::new();
    let mut migrated_at = Instant::now();
    loop {
        let Some(control) = api.control_as_leader() else {
            jobs.clear();
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        };
        let mut version = control.watch_store_version();
        version.mark_unchanged();
        let mut previous = std::mem::take(&mut jobs);
        for operation in control.operations() {
            let key = (operation.id.clone(), operation.meta.created_at);
            let start = || AbortOnDropHandle::new(tokio::spawn(run_operation(api.clone(), control.clone(), operation)));
            let job = previous.remove(&key).filter(|job| !job.is_finished()).unwrap_or_else(start);
            jobs.insert(key, job);
        }
        drop(previous);
        if migrated_at.elapsed() >= MIGRATION_INTERVAL {
            if let Err(error) = control.migrate_releases().await {
                tracing::debug!(%error, "cannot move releases out of secrets; trying again");
            }
            migrated_at = Instant::now();
        }
        // The handle would keep the log of a stopped manager open.
        drop(control);
        tokio::select! {
            Ok(()) = version.changed() => {}
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}
