//! State shared by all connections of the proxy.

use crate::routing_table::RoutingTable;
use crate::task_use::TasksInUse;
use skep_model::https_routing::{ProxyRoutingTable, RequestCounts};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

#[derive(Default)]
pub(crate) struct ProxyState {
    /// The current routing table. Do not keep a clone of it across an `await`, because the proxy reports a swarm task
    /// as in use for as long as any table that lists it exists.
    pub(crate) table: watch::Sender<Option<Arc<RoutingTable>>>,
    pub(crate) in_use: TasksInUse,
    pub(crate) retired: CancellationToken,
    pub(crate) connections: TaskTracker,
}

impl ProxyState {
    pub(crate) fn routing_table(&self) -> Option<Arc<RoutingTable>> {
        self.table.borrow().clone()
    }

    pub(crate) fn request_counts(&self) -> BTreeMap<String, RequestCounts> {
        let read = |table: Arc<RoutingTable>| {
            table.counts.iter().map(|(name, counts)| (name.clone(), counts.current_counts())).collect()
        };
        self.routing_table().map(read).unwrap_or_default()
    }

    pub(crate) fn replace_routing_table(&self, given: ProxyRoutingTable) {
        match RoutingTable::new(given, self.routing_table().as_deref(), &self.in_use) {
            Ok(table) => {
                self.table.send_replace(Some(Arc::new(table)));
            }
            Err(error) => tracing::error!(%error, "the proxy keeps its previous routes"),
        }
    }
}
