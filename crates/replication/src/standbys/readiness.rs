//! Finds out what a standby's node has and whether it could run the tasks, and brings their images there.

use super::StandbyContext;
use crate::older_nodes::has_mirror_checks;
use crate::target_checks::requirements_only;
use skep_manager::control::standbys::IMAGES_JOB;
use skep_model::id::NodeId;
use skep_model::standby::Standby;
use skep_model::task::Task;
use skep_model::volume_mirror::TaskCheck;
use skep_model::{Error, Result};
use skep_node_client::{NodeClient, node_hostname};
use skep_recurring::Backoff;
use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const PATH_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));
/// How often a node is asked again to fetch images that it does not report as missing. One of version 0.4 never does.
const FETCH_INTERVAL: Duration = Duration::from_secs(3600);
/// An attempt that has not failed after this time is taken to be transferring the image.
const SLOW_FETCH: Duration = Duration::from_secs(3);

/// Keeps the store's facts about the standby's nodes current.
pub(super) async fn keep_ready(context: &StandbyContext<'_>) {
    tokio::join!(
        Box::pin(keep_nodes_checked(context)),
        Box::pin(keep_images_fetched(context)),
        Box::pin(keep_path_checked(context))
    );
}

/// Stores the time of the node's last snapshot. A store that was restored has one from long before, or none.
pub(super) async fn read_snapshot_time(context: &StandbyContext<'_>) {
    let mut backoff = RETRY_BACKOFF;
    while let Err(error) = try_read_snapshot_time(context).await {
        tracing::debug!(%error, "cannot ask a standby's node for the time of its snapshot");
        sleep(backoff.next_delay()).await;
    }
    // No snapshot arrives while the primary node is lost, and this job is stopped when it returns.
    std::future::pending().await
}

async fn try_read_snapshot_time(context: &StandbyContext<'_>) -> Result<()> {
    let standby = context.standby;
    let status = context.on_node(&standby.node).status_with_content().await?;
    let Some(content) = status.content.filter(|content| content.is_complete) else { return Ok(()) };
    if standby.volumes.iter().all(|(name, created)| content.volumes.get(name) == Some(created)) {
        context.update(|standby| standby.advance_snapshot(status.taken_at)).await?;
    }
    Ok(())
}

/// Checks the nodes that have a copy, and those that have rejected the tasks, which may have been repaired.
async fn keep_nodes_checked(context: &StandbyContext<'_>) {
    while let Some(standby) = context.control.standby(context.id()) {
        let mut nodes: BTreeSet<NodeId> = standby.rejections.keys().map(|node| node.as_str().into()).collect();
        nodes.insert(standby.node.clone());
        nodes.extend(standby.previous.iter().map(|previous| previous.node.clone()));
        for node in nodes.iter().filter(|node| !context.control.is_node_down(node)) {
            if let Err(error) = check_node(context, node).await {
                tracing::debug!(%node, %error, "cannot ask a node whether it could run a standby's tasks");
            }
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Notes whether the witness's renewals depend on a manager.
async fn keep_path_checked(context: &StandbyContext<'_>) {
    let Standby { primary, node, .. } = context.standby;
    let witness = node_hostname(context.control, node);
    loop {
        let checked = async {
            let path = NodeClient::new(context.control, primary).link_path_to(&witness).await?;
            match path.as_deref() {
                // No path responds for a moment while a pair changes it.
                Some("none") => Ok(()),
                path => context.update(|standby| standby.is_relayed = path == Some("relayed")).await,
            }
        };
        if let Err(error) = checked.await {
            tracing::debug!(%error, "cannot ask a node for its path to a standby");
        }
        sleep(PATH_INTERVAL).await;
    }
}

/// The lost node may be the only one that has an image, and a pull would lengthen the outage.
async fn keep_images_fetched(context: &StandbyContext<'_>) {
    let node = &context.standby.node;
    let mut backoff = RETRY_BACKOFF;
    let mut fetch_at = Instant::now();
    loop {
        let has_failed = context.control.standby(context.id()).is_some_and(|now| now.errors.contains_key(IMAGES_JOB));
        // A node that cannot be asked cannot fetch either, and the standby's updates report that.
        let is_due = match ask_node(context, node).await {
            Ok(check) => check.lacks_image || has_failed || fetch_at <= Instant::now(),
            Err(_unreachable) => false,
        };
        if is_due && fetch_and_record(context).await.is_err() {
            sleep(backoff.next_delay()).await;
            continue;
        }
        if is_due {
            fetch_at = Instant::now() + FETCH_INTERVAL;
            backoff.reset();
        }
        sleep(if fetch_at <= Instant::now() { backoff.next_delay() } else { CHECK_INTERVAL }).await;
    }
}

async fn fetch_and_record(context: &StandbyContext<'_>) -> Result<()> {
    let mut fetched = pin!(fetch_images(context, &context.standby.node));
    let outcome = match timeout(SLOW_FETCH, &mut fetched).await {
        Ok(outcome) => outcome,
        Err(_still_running) => {
            // An earlier attempt's error no longer describes the situation.
            context.record_outcome(IMAGES_JOB, &Ok(())).await;
            context.update(|standby| standby.awaits_image = true).await?;
            fetched.await
        }
    };
    context.record_outcome(IMAGES_JOB, &outcome).await;
    context.update(|standby| standby.awaits_image = false).await?;
    outcome
}

/// Fails unless `node` could start the tasks now. An automatic failover must not give up writes for nothing.
pub(super) async fn require_tasks_can_run(context: &StandbyContext<'_>, node: &NodeId) -> Result<()> {
    if check_node(context, node).await?.lacks_image {
        fetch_images(context, node).await?;
    }
    let obstacle = context.control.standby_work(context.id()).and_then(|work| work.run_obstacle);
    obstacle.map_or(Ok(()), |reason| Err(Error::conflict(reason)))
}

/// Asks a node about the tasks, and stores whether it would reject one.
async fn check_node(context: &StandbyContext<'_>, node: &NodeId) -> Result<TaskCheck> {
    let check = ask_node(context, node).await?;
    let store = |standby: &mut Standby| match &check.rejection {
        Some(reason) => _ = standby.rejections.insert(node.0.clone(), super::shortened(reason)),
        None => _ = standby.rejections.remove(node.as_str()),
    };
    context.update(store).await?;
    Ok(check)
}

async fn ask_node(context: &StandbyContext<'_>, node: &NodeId) -> Result<TaskCheck> {
    let mut all = TaskCheck::default();
    for task in current_tasks(context).iter().filter(|_| has_mirror_checks(context.control, node)) {
        let check = context.on_node(node).check_task(task).await?;
        all.rejection = all.rejection.or(check.rejection);
        all.lacks_image |= check.lacks_image;
    }
    Ok(all)
}

async fn fetch_images(context: &StandbyContext<'_>, node: &NodeId) -> Result<()> {
    for task in current_tasks(context) {
        context.on_node(node).fetch_images(&task).await?;
    }
    Ok(())
}

fn current_tasks(context: &StandbyContext<'_>) -> Vec<Task> {
    let tasks = context.control.standby_work(context.id()).into_iter().flat_map(|work| work.tasks);
    tasks.map(|task| requirements_only(&task)).collect()
}
