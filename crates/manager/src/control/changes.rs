//! Notifications of changes to swarm objects other than tasks.

use super::Control;
use crate::store_handle::Changes;
use skep_cluster::command::{Key, Kind};
use std::collections::BTreeSet;
use std::future::pending;
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};

/// The objects that may have changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Changed {
    /// The kinds and ids of the changed objects.
    These(BTreeSet<(Kind, String)>),
    Anything,
}

/// A subscription returned by [`Control::changes`].
pub struct ObjectChanges(broadcast::Receiver<Changes>);

impl Control {
    /// Lists the objects whose changes [`Control::changes`] reports.
    pub fn watched(&self) -> BTreeSet<(Kind, String)> {
        self.replicator.store().snapshot().objects().iter().filter_map(|object| watched(&object.key())).collect()
    }

    /// Subscribes to changes of the store, except those of tasks, which are the most frequent.
    pub fn changes(&self) -> ObjectChanges {
        ObjectChanges(self.replicator.store().changes())
    }
}

impl ObjectChanges {
    /// Waits for the next change, and returns it merged with all others that are pending.
    pub async fn next(&mut self) -> Changed {
        let mut found = BTreeSet::new();
        loop {
            let notification = match self.0.try_recv() {
                Ok(notification) => notification,
                Err(TryRecvError::Empty) if found.is_empty() => match self.0.recv().await {
                    Ok(notification) => notification,
                    Err(RecvError::Lagged(_)) => Changes::All,
                    Err(RecvError::Closed) => pending().await,
                },
                Err(TryRecvError::Closed) if found.is_empty() => pending().await,
                Err(TryRecvError::Empty | TryRecvError::Closed) => return Changed::These(found),
                Err(TryRecvError::Lagged(_)) => Changes::All,
            };
            let Changes::Keys(_, keys, _) = notification else {
                self.0 = self.0.resubscribe();
                return Changed::Anything;
            };
            found.extend(keys.iter().filter_map(watched));
        }
    }
}

fn watched(key: &Key) -> Option<(Kind, String)> {
    (key.kind != Kind::Task).then(|| (key.kind, key.id.clone()))
}
