//! Waits for a container to exit or be removed.

use crate::container::index::ContainerStateSnapshot;
use crate::container::{ContainerIndex, WaitCondition, WaitResult};
use skep_model::Result;
use tokio::sync::watch;

/// Returns a future that resolves when the container meets `condition`, such as having exited. Watching starts with
/// this call, so a change before the future's first poll is not missed.
pub(crate) fn wait_for_container(
    registry: &ContainerIndex,
    name: &str,
    condition: WaitCondition,
) -> Result<impl Future<Output = WaitResult> + Send + 'static + use<>> {
    let container = registry.find(name)?;
    let snapshots = container.subscribe();
    let exits = snapshots.borrow().exits;
    Ok(wait_for_condition(snapshots, condition, exits))
}

async fn wait_for_condition(
    mut snapshots: watch::Receiver<ContainerStateSnapshot>,
    condition: WaitCondition,
    exits: u64,
) -> WaitResult {
    let met = |snapshot: &ContainerStateSnapshot| match condition {
        // An exit counts even if the restart policy starts the container again.
        WaitCondition::NotRunning => {
            snapshot.removed || !snapshot.info.state.status.is_running() || snapshot.exits > exits
        }
        WaitCondition::NextExit => snapshot.removed || snapshot.exits > exits,
        WaitCondition::Removed => snapshot.removed,
    };
    let result = |snapshot: &ContainerStateSnapshot| WaitResult {
        exit_code: snapshot.info.state.exit_code,
        // A failed start already returns its error, which clients would otherwise print twice.
        error: match snapshot.info.state.started_at.is_set() {
            true => snapshot.info.state.error.clone(),
            false => String::new(),
        },
    };
    if let Ok(snapshot) = snapshots.wait_for(met).await {
        return result(&snapshot);
    }
    // The container is gone, so use its last known state.
    let last = snapshots.borrow();
    result(&last)
}
