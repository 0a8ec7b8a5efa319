//! Which of the things that users made in the swarm have changed.

use super::Control;
use crate::store_handle::Changes;
use skep_cluster::command::Kind;
use std::collections::BTreeSet;
use std::future::pending;
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};

/// The kinds of objects that can be followed, in the order of their events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObjectKind {
    Config,
    Network,
    Node,
    Secret,
    Service,
}

/// The objects that may have changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Changed {
    /// With their ids.
    These(BTreeSet<(ObjectKind, String)>),
    Anything,
}

/// See [`Control::changes`].
pub struct ObjectChanges(broadcast::Receiver<Changes>);

impl Control {
    /// Changes of the store from now on, but for those of tasks, which are most.
    pub fn changes(&self) -> ObjectChanges {
        ObjectChanges(self.replicator.store().changes())
    }
}

impl ObjectChanges {
    /// Returns after the next change, with all that came meanwhile.
    pub async fn next(&mut self) -> Changed {
        let mut found = BTreeSet::new();
        loop {
            let news = match self.0.try_recv() {
                Ok(news) => news,
                Err(TryRecvError::Empty) if found.is_empty() => match self.0.recv().await {
                    Ok(news) => news,
                    Err(RecvError::Lagged(_)) => Changes::All,
                    Err(RecvError::Closed) => pending().await,
                },
                Err(TryRecvError::Closed) if found.is_empty() => pending().await,
                Err(TryRecvError::Empty | TryRecvError::Closed) => return Changed::These(found),
                Err(TryRecvError::Lagged(_)) => Changes::All,
            };
            let Changes::Keys(_, keys, _) = news else {
                self.0 = self.0.resubscribe();
                return Changed::Anything;
            };
            found.extend(keys.iter().filter_map(|key| Some((kind(key.kind)?, key.id.clone()))));
        }
    }
}

fn kind(kind: Kind) -> Option<ObjectKind> {
    match kind {
        Kind::Cluster | Kind::Task => None,
        Kind::Config => Some(ObjectKind::Config),
        Kind::Network => Some(ObjectKind::Network),
        Kind::Node => Some(ObjectKind::Node),
        Kind::Secret => Some(ObjectKind::Secret),
        Kind::Service => Some(ObjectKind::Service),
    }
}
