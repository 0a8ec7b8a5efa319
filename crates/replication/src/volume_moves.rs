//! Executes the phases of a volume move. Each phase can be repeated safely, by this leader or the next.
//!
//! A move sends changed blocks through a [`Mirror`]. If a node is of version 0.3, or the source has no room for a
//! snapshot, it sends whole files through the leader instead.

use crate::mirror::{Mirror, confirm_copy};
use crate::target_checks::prepare_target_of_move;
use skep_fs::disk_space::DiskSpace;
use skep_jobs::TICK;
use skep_manager::ControlApi;
use skep_model::feature_level::FeatureLevel;
use skep_model::id::NodeId;
use skep_model::node::NodeState;
use skep_model::task::Task;
use skep_model::volume::{VolumeMove, VolumeMovePhase};
use skep_model::volume_mirror::{PromotionNames, SnapshotMode};
use skep_model::volume_mounts::SlotVolumeMounts;
use skep_model::{Error, ErrorKind, Result};
use skep_node_client::{FilePass, FreeSpace, NodeClient, node_hostname};
use skep_units::size::format_binary;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of attempts to copy a volume to the target node. The growing delays between them add up to more than
/// a daemon restart takes, so that a move survives one.
const ATTEMPTS: u32 = 4;
/// How long a volume move waits for the source node to report that it has removed its copies. The wait is limited
/// because no such report comes if a volume was recreated or the node is gone.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);
/// Rounds are sent while the tasks run until one is smaller than this, because the last round lengthens their stop.
const SMALL_ROUND_BYTES: u64 = 16 << 20;
const ROUNDS_WHILE_RUNNING_MAX: usize = 3;
const CLEANUP_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Executes the current phase of the volume move `id` from the node `from`, then records in the cluster state that the
/// move has reached its next phase.
pub async fn run_move_phase(control: &ControlApi, from: &NodeId, id: &str) {
    let Some(moving) =
        control.node(from.as_str()).ok().and_then(|node| node.moves.iter().find(|moving| moving.id == id).cloned())
    else {
        return;
    };
    tracing::debug!(volumes = ?moving.volumes, to = %moving.to, phase = ?moving.phase, "starting a phase of a move");
    let outcome = match moving.phase {
        VolumeMovePhase::Copying => begin_move(control, from, &moving).await.map(|()| Some(VolumeMovePhase::Stopping)),
        VolumeMovePhase::Stopping => {
            finish_move(control, from, &moving).await.map(|()| Some(VolumeMovePhase::Removing))
        }
        VolumeMovePhase::Removing => {
            let removed = remove_leftover_copies(control, from, &moving).await;
            // Wait until the node reports the removal, so that the removed copy is not mistaken for a live one. A copy
            // that stays listed is in use again.
            let is_reported = || Ok(control.node(from.as_str())?.volumes.is_disjoint(&removed));
            if !matches!(
                tokio::time::timeout(REPORT_TIMEOUT, wait_for_store_condition(control, &[], is_reported)).await,
                Ok(Ok(_))
            ) {
                tracing::debug!("the source node has not reported the removal of its copies");
            }
            Ok(None)
        }
        VolumeMovePhase::Failed => {
            remove_leftover_copies(control, from, &moving).await;
            return std::future::pending().await;
        }
    };
    let (next, error) =
        outcome.map_or_else(|error| (Some(VolumeMovePhase::Failed), error.message), |next| (next, String::new()));
    if control.advance_volume_move(from, &moving, next, &error).await.is_ok() {
        let volumes = &moving.volumes;
        tracing::info!(?volumes, %from, to = %moving.to, phase = ?next, error, "a volume move has advanced");
    }
}

async fn begin_move(control: &ControlApi, from: &NodeId, moving: &VolumeMove) -> Result<()> {
    let prepare_target = || with_retries(|| prepare_target_of_move(control, from, moving));
    prepare_target().await?;
    Box::pin(copy_while_tasks_run(control, from, moving)).await?;
    // The services may have been updated during a long copy.
    prepare_target().await
}

async fn copy_while_tasks_run(control: &ControlApi, from: &NodeId, moving: &VolumeMove) -> Result<()> {
    let Some(mirror) = find_mirror(control, from, moving) else {
        return copy_volumes(control, from, moving, false).await;
    };
    let is_standby = mirror.id != moving.id;
    if !is_standby {
        with_retries(|| check_target_disk_space(control, from, moving)).await?;
    }
    // A standby must stay fit for a failover, in case the source is lost during the move.
    let mode = if is_standby { SnapshotMode::Paused } else { SnapshotMode::Running };
    for _ in 0..ROUNDS_WHILE_RUNNING_MAX {
        match with_retries(|| send_round(&mirror, moving, mode)).await? {
            None => return copy_volumes(control, from, moving, false).await,
            Some(bytes) if bytes < SMALL_ROUND_BYTES => break,
            Some(_) => {}
        }
    }
    Ok(())
}

/// Returns the mirror for a move: the volumes' standby if it is on the target node, and otherwise one of its own.
/// Returns `None` if one of the nodes has no mirrors.
fn find_mirror<'a>(control: &'a ControlApi, from: &NodeId, moving: &VolumeMove) -> Option<Mirror<'a>> {
    let target = control.node(moving.to.as_str()).ok()?;
    let source = control.node(from.as_str()).ok()?;
    if source.feature_level().min(target.feature_level()) < Some(FeatureLevel::STANDBYS) {
        return None;
    }
    let mut volumes = BTreeMap::new();
    for name in &moving.volumes {
        volumes.insert(name.clone(), source.copies.get(name)?.created);
    }
    let standby = control.find_standby_on_node(from, &moving.volumes, &moving.to);
    Some(Mirror {
        control,
        id: standby.map_or_else(|| moving.id.clone(), |standby| standby.id.0.clone()),
        source: from.clone(),
        target: moving.to.clone(),
        volumes,
    })
}

/// Sends one round, and returns its size. Returns `None` if the source cannot make a snapshot.
async fn send_round(mirror: &Mirror<'_>, moving: &VolumeMove, mode: SnapshotMode) -> Result<Option<u64>> {
    match mirror.make_snapshot(mode, true).await {
        Ok(snapshot) => {
            if snapshot.is_behind(&mirror.status().await?) {
                mirror.keep_newer_round_aside().await?;
            }
            mirror.send(&snapshot).await.map(Some)
        }
        Err(error) if matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Conflict) => Err(error),
        Err(reason) => {
            tracing::warn!(volumes = ?moving.volumes, %reason, "a move has no snapshot, and sends whole files");
            if mirror.id == moving.id {
                let reason = "its move sends whole files instead";
                mirror.on_target().remove(reason).await?;
            }
            Ok(None)
        }
    }
}

/// Sends the last round, and has the target make volumes of it. Returns `false` if the move must send whole files.
async fn finish_mirror(mirror: &Mirror<'_>, moving: &VolumeMove) -> Result<bool> {
    let status = mirror.status().await?;
    // The previous leader may have got as far as the promotion.
    if status.promotion != moving.id
        && (!status.taken_at.is_set() || send_round(mirror, moving, SnapshotMode::Stopped).await?.is_none())
    {
        return Ok(false);
    }
    let promoted = mirror.promote(&moving.id, PromotionNames::Own).await?;
    wait_for_store_condition(mirror.control, &[&moving.to], || mirror.has_reported(&promoted)).await?;
    Ok(true)
}

/// Checks that the volumes being moved fit on the destination node's disk, without using the space that this node must
/// keep free.
async fn check_target_disk_space(control: &ControlApi, from: &NodeId, moving: &VolumeMove) -> Result<()> {
    if moving.volumes.is_empty() {
        return Ok(());
    }
    let mut bytes = 0;
    for volume in &moving.volumes {
        bytes += NodeClient::new(control, from).volume_size_bytes(volume).await?;
    }
    let FreeSpace { free_bytes, reserve_bytes } = NodeClient::new(control, &moving.to).space_for_move(moving).await?;
    if (DiskSpace { free_bytes, reserve_bytes }).has_room_for(bytes) {
        return Ok(());
    }
    let [needed, free, reserve] = [bytes, free_bytes, reserve_bytes].map(|bytes| format_binary(bytes as f64));
    Err(Error::conflict(format!(
        "node {} has too little disk space: the move needs {needed}, and {free} are free, of which {reserve} must stay \
         free: free some space there, or choose another node",
        node_hostname(control, &moving.to)
    )))
}

async fn finish_move(control: &ControlApi, from: &NodeId, moving: &VolumeMove) -> Result<()> {
    let have_stopped =
        || Ok(tasks_using_volumes(control, from, moving).iter().all(|task| task.status.state.is_terminal()));
    wait_for_store_condition(control, &[from, &moving.to], have_stopped).await?;
    let mut stopped = BTreeSet::new();
    for task in tasks_using_volumes(control, from, moving) {
        if task.status.state.is_terminal() {
            stopped.insert(task.id.clone());
        }
    }
    let is_mirrored = match find_mirror(control, from, moving) {
        Some(mirror) => with_retries(|| finish_mirror(&mirror, moving)).await?,
        None => false,
    };
    if !is_mirrored {
        copy_volumes(control, from, moving, true).await?;
    }
    // The scheduler must know of the new copy before the old one stops counting.
    wait_for_store_condition(control, &[&moving.to], || {
        Ok(moving.volumes.is_subset(&control.node(moving.to.as_str())?.volumes))
    })
    .await?;
    // A scheduling plan computed before this phase began may have been committed afterwards.
    if tasks_using_volumes(control, from, moving).iter().all(|task| stopped.contains(&task.id)) {
        Ok(())
    } else {
        Err(Error::conflict("a task started while the rest was being copied"))
    }
}

/// Lists the tasks on `node` that mount a volume of this move. Other moves may be stopping its other tasks meanwhile.
fn tasks_using_volumes(control: &ControlApi, node: &NodeId, moving: &VolumeMove) -> Vec<Arc<Task>> {
    let mut tasks = control.tasks_of_node(node);
    tasks.retain(|task| !SlotVolumeMounts::for_task(task).volume_names().is_disjoint(&moving.volumes));
    tasks
}

/// Waits until `holds` returns `true`, rechecking on every store change. Fails if one of `nodes` is down.
pub(crate) async fn wait_for_store_condition(
    control: &ControlApi,
    nodes: &[&NodeId],
    holds: impl Fn() -> Result<bool>,
) -> Result<()> {
    let mut changes = control.watch_store_version();
    while !holds()? {
        for id in nodes {
            let node = control.node(id.as_str())?;
            if node.status.state == NodeState::Down {
                return Err(Error::unavailable(format!("node {} is down", node.description.hostname)));
            }
        }
        changes.changed().await.map_err(|_| Error::unavailable("the manager has stopped"))?;
    }
    Ok(())
}

/// Copies each volume once from the source node to the target node, relaying the data through the leader's connections
/// to both. A move takes several such passes, and `is_last` marks the final one.
async fn copy_volumes(control: &ControlApi, from: &NodeId, moving: &VolumeMove, is_last: bool) -> Result<()> {
    let source = control.node(from.as_str())?;
    for volume in &moving.volumes {
        let created = source.copies.get(volume).map(|copy| copy.created);
        let pass = FilePass { volume, created, move_id: &moving.id, is_last };
        with_retries(|| NodeClient::new(control, from).send_files(&pass, NodeClient::new(control, &moving.to))).await?;
    }
    Ok(())
}

/// Runs `step`, and retries it if it fails. A conflict error from a node is returned without retrying.
async fn with_retries<T, F: Future<Output = Result<T>>>(step: impl Fn() -> F) -> Result<T> {
    let mut attempt = 1;
    loop {
        match Box::pin(step()).await {
            Err(error) if attempt < ATTEMPTS && error.kind != ErrorKind::Conflict => {
                tokio::time::sleep(TICK * attempt).await;
            }
            outcome => return outcome,
        }
        attempt += 1;
    }
}

/// Removes the copies that a move has left behind: on the source after a success, and on the target after a failure.
/// Retries while a node is unreachable. Returns the volumes whose copy was removed.
async fn remove_leftover_copies(control: &ControlApi, from: &NodeId, moving: &VolumeMove) -> BTreeSet<String> {
    let node = if moving.phase == VolumeMovePhase::Failed { &moving.to } else { from };
    let mut removed = BTreeSet::new();
    for volume in &moving.volumes {
        loop {
            match Box::pin(remove_leftover_copy(control, from, moving, (node, volume))).await {
                Ok(is_removed) => removed.extend(is_removed.then(|| volume.clone())),
                Err(error) if error.kind == ErrorKind::Unavailable && control.node(node.as_str()).is_ok() => {
                    tokio::time::sleep(CLEANUP_RETRY_DELAY).await;
                    continue;
                }
                Err(error) => tracing::warn!(volume, %node, %error, "cannot remove a copy that a move left behind"),
            }
            break;
        }
    }
    removed
}

/// Removes the copy of `volume` on `node` if the other node of the move confirms its own. Returns whether it did.
async fn remove_leftover_copy(
    control: &ControlApi,
    from: &NodeId,
    moving: &VolumeMove,
    (node, volume): (&NodeId, &str),
) -> Result<bool> {
    let has_failed = moving.phase == VolumeMovePhase::Failed;
    let client = NodeClient::new(control, node);
    if has_failed {
        // Under an id that no move has, the node discards only what it has received of an incomplete volume.
        client.discard_received_volume(volume, "incomplete").await?;
    }
    let is_confirmed = match control.find_copy_kept_by_move(from, moving, volume) {
        Some(kept) => confirm_copy(control, &kept, &moving.id, node).await?,
        None => false,
    };
    let has_copy = control.node(node.as_str())?.volumes.contains(volume);
    let host = node_hostname(control, node);
    if !is_confirmed {
        if has_copy {
            tracing::warn!(volume, node = host, "a move leaves a copy behind, because no newer one is confirmed");
        }
        return Ok(false);
    }
    if has_failed {
        // The node deletes its volume, and logs that, only if this move has created it.
        client.discard_received_volume(volume, &moving.id).await?;
    } else {
        client.remove_moved_volume(volume, &moving.id).await?;
        tracing::info!(
            volume,
            node = host,
            "the old copy of a moved volume is deleted, because the new one is confirmed"
        );
    }
    Ok(true)
}
