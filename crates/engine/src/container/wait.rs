//! Waiting for what becomes of a container.

use crate::container::registry::Snapshot;
use crate::container::{Registry, WaitCondition, WaitResult};
use skep_model::Result;
use tokio::sync::watch;

/// Registers now, so that nothing between the call and the first poll is missed.
pub(crate) fn wait(
    registry: &Registry,
    name: &str,
    condition: WaitCondition,
) -> Result<impl Future<Output = WaitResult> + Send + 'static + use<>> {
    let container = registry.find(name)?;
    let snapshots = container.subscribe();
    let exits = snapshots.borrow().exits;
    Ok(wait_for(snapshots, condition, exits))
}

async fn wait_for(mut snapshots: watch::Receiver<Snapshot>, condition: WaitCondition, exits: u64) -> WaitResult {
    let met = |snapshot: &Snapshot| match condition {
        // An end counts, also where the policy starts it again.
        WaitCondition::NotRunning => {
            snapshot.removed || !snapshot.info.state.status.is_running() || snapshot.exits > exits
        }
        WaitCondition::NextExit => snapshot.removed || snapshot.exits > exits,
        WaitCondition::Removed => snapshot.removed,
    };
    let result = |snapshot: &Snapshot| WaitResult {
        exit_code: snapshot.info.state.exit_code,
        // The call that started it answers with the reason: clients would print it twice.
        error: match snapshot.info.state.started_at.is_set() {
            true => snapshot.info.state.error.clone(),
            false => String::new(),
        },
    };
    if let Ok(snapshot) = snapshots.wait_for(met).await {
        return result(&snapshot);
    }
    // The container is gone; what was last known of it holds.
    let last = snapshots.borrow();
    result(&last)
}
