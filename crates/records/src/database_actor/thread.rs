//! Runs the [`DatabaseActor`] on a dedicated thread, because it blocks on disk I/O.

use super::{DatabaseActor, WRITES_MAX, notify_waiters};
use crate::{DatabaseRequest, OpenError};
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// How long writes that nobody waits for are held back to share a flush with the next request. Raft makes such a write
/// after every commit, and the next entry would otherwise wait for that flush before its own.
const UNAWAITED_WRITE_DELAY: Duration = Duration::from_millis(2);

pub(crate) fn spawn_actor(
    mut owner: DatabaseActor,
    mut receiver: mpsc::UnboundedReceiver<DatabaseRequest>,
) -> Result<watch::Receiver<()>, OpenError> {
    let (open, closed) = watch::channel(());
    let path = owner.path.clone();
    let (started, start) = std::sync::mpsc::channel();
    let run = move || {
        let timer = match tokio::runtime::Builder::new_current_thread().enable_time().build() {
            Ok(timer) => timer,
            // The receiver waits for this.
            Err(error) => return drop(started.send(error)),
        };
        drop(started);
        let mut requests = Vec::new();
        while timer.block_on(receive_batch(&mut receiver, &mut requests)) {
            let (waiting, outcome) = owner.execute_batch(&mut requests);
            notify_waiters(waiting, &outcome);
        }
        drop(owner);
        drop(open);
    };
    let spawned = std::thread::Builder::new().name("skep-records".into()).spawn(run);
    match spawned.err().or_else(|| start.recv().ok()) {
        Some(source) => Err(OpenError::Io { path, source }),
        None => Ok(closed),
    }
}

/// Appends the next requests. Returns false once all senders are gone and nothing is left.
async fn receive_batch(
    receiver: &mut mpsc::UnboundedReceiver<DatabaseRequest>,
    requests: &mut Vec<DatabaseRequest>,
) -> bool {
    if receiver.recv_many(requests, WRITES_MAX).await == 0 {
        return false;
    }
    if requests.iter().all(|request| matches!(request, DatabaseRequest::Write { done: None, .. })) {
        tokio::select! {
            _ = receiver.recv_many(requests, WRITES_MAX) => {}
            () = tokio::time::sleep(UNAWAITED_WRITE_DELAY) => {}
        }
    }
    true
}
