//! Runs the [`DatabaseActor`] as an async task in the simulation, so that the seed determines its timing. Syncs take
//! simulated time, so that a power cut can hit writes that are not yet durable.

use super::{DatabaseActor, WRITES_MAX, notify_waiters};
use crate::{DatabaseRequest, OpenError};
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// Maximum duration of a simulated sync, except for occasional stalls ten times as long.
const SYNC_MS_MAX: u64 = 6;
const STALLS_PER_MILLE: u32 = 10;

pub(crate) fn spawn_actor(
    mut owner: DatabaseActor,
    mut receiver: mpsc::UnboundedReceiver<DatabaseRequest>,
) -> Result<watch::Receiver<()>, OpenError> {
    let (open, closed) = watch::channel(());
    tokio::spawn(async move {
        let mut requests = Vec::new();
        while receiver.recv_many(&mut requests, WRITES_MAX).await > 0 {
            let waits = requests.iter().any(|request| matches!(request, DatabaseRequest::Write { done: Some(_), .. }));
            if waits && (owner.settings.acknowledges_early)() {
                for request in &mut requests {
                    if let DatabaseRequest::Write { done, .. } = request
                        && let Some(done) = done.take()
                    {
                        done(Ok(()));
                    }
                }
            }
            if waits {
                let stall = if rand::random_ratio(STALLS_PER_MILLE, 1000) { 10 } else { 1 };
                tokio::time::sleep(Duration::from_millis(rand::random_range(0..=SYNC_MS_MAX) * stall)).await;
            }
            let (waiting, outcome) = owner.execute_batch(&mut requests);
            notify_waiters(waiting, &outcome);
        }
        drop(owner);
        drop(open);
    });
    Ok(closed)
}
