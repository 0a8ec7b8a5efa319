//! Notifications of changes to swarm objects other than tasks.

use super::ControlApi;
use crate::store_handle::StoreChangeEvent;
use skep_cluster::store_command::{ObjectKey, ObjectKind};
use std::collections::BTreeSet;
use std::future::pending;
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};

/// The objects that may have changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChangedObjects {
    /// The kinds and ids of the changed objects.
    These(BTreeSet<(ObjectKind, String)>),
    Anything,
}

/// A subscription returned by [`ControlApi::subscribe_to_changes`].
pub struct ObjectChangeReceiver(broadcast::Receiver<StoreChangeEvent>);

impl ControlApi {
    /// Lists the objects whose changes [`ControlApi::subscribe_to_changes`] reports.
    pub fn non_task_object_keys(&self) -> BTreeSet<(ObjectKind, String)> {
        self.replicator
            .store()
            .snapshot()
            .objects()
            .iter()
            .filter_map(|object| kind_and_id_unless_task(&object.key()))
            .collect()
    }

    /// Subscribes to changes of the store, except those of tasks, which are the most frequent.
    pub fn subscribe_to_changes(&self) -> ObjectChangeReceiver {
        ObjectChangeReceiver(self.replicator.store().subscribe_to_changes())
    }
}

impl ObjectChangeReceiver {
    /// Waits for the next change, and returns it merged with all others that are pending.
    pub async fn next(&mut self) -> ChangedObjects {
        let mut found = BTreeSet::new();
        loop {
            let notification = match self.0.try_recv() {
                Ok(notification) => notification,
                Err(TryRecvError::Empty) if found.is_empty() => match self.0.recv().await {
                    Ok(notification) => notification,
                    Err(RecvError::Lagged(_)) => StoreChangeEvent::All,
                    Err(RecvError::Closed) => pending().await,
                },
                Err(TryRecvError::Closed) if found.is_empty() => pending().await,
                Err(TryRecvError::Empty | TryRecvError::Closed) => return ChangedObjects::These(found),
                Err(TryRecvError::Lagged(_)) => StoreChangeEvent::All,
            };
            let StoreChangeEvent::Keys(_, keys, _) = notification else {
                self.0 = self.0.resubscribe();
                return ChangedObjects::Anything;
            };
            found.extend(keys.iter().filter_map(kind_and_id_unless_task));
        }
    }
}

fn kind_and_id_unless_task(key: &ObjectKey) -> Option<(ObjectKind, String)> {
    (key.kind != ObjectKind::Task).then(|| (key.kind, key.id.clone()))
}
