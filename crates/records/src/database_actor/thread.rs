//! Runs the [`DatabaseActor`] on a dedicated thread, because it blocks on disk I/O.

use super::{DatabaseActor, WRITES_MAX, notify_waiters};
use crate::{DatabaseRequest, OpenError};
use tokio::sync::{mpsc, watch};

pub(crate) fn spawn_actor(
    mut owner: DatabaseActor,
    mut receiver: mpsc::UnboundedReceiver<DatabaseRequest>,
) -> Result<watch::Receiver<()>, OpenError> {
    let (open, closed) = watch::channel(());
    let path = owner.path.clone();
    let run = move || {
        let mut requests = Vec::new();
        while receiver.blocking_recv_many(&mut requests, WRITES_MAX) > 0 {
            let (waiting, outcome) = owner.execute_batch(&mut requests);
            notify_waiters(waiting, &outcome);
        }
        drop(owner);
        drop(open);
    };
    let spawned = std::thread::Builder::new().name("skep-records".into()).spawn(run);
    spawned.map_err(|source| OpenError::Io { path, source })?;
    Ok(closed)
}
