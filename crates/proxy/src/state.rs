//! State shared by all connections of the proxy.

use crate::backend::BackendUseCounts;
use crate::table::RoutingTable;
use skep_model::https::{ProxyTable, RequestCounts};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

#[derive(Default)]
pub(crate) struct State {
    /// The current routing table. Do not keep a clone of it across an `await`, because the proxy reports a swarm task
    /// as in use for as long as any table that lists it exists.
    pub(crate) table: watch::Sender<Option<Arc<RoutingTable>>>,
    pub(crate) in_use: BackendUseCounts,
    pub(crate) retired: CancellationToken,
    pub(crate) connections: TaskTracker,
}

impl State {
    pub(crate) fn table(&self) -> Option<Arc<RoutingTable>> {
        self.table.borrow().clone()
    }

    pub(crate) fn requests(&self) -> BTreeMap<String, RequestCounts> {
        let read = |table: Arc<RoutingTable>| {
            table.counts.iter().map(|(name, counts)| (name.clone(), counts.read())).collect()
        };
        self.table().map(read).unwrap_or_default()
    }

    pub(crate) fn take(&self, given: ProxyTable) {
        match RoutingTable::new(given, self.table().as_deref(), &self.in_use) {
            Ok(table) => {
                self.table.send_replace(Some(Arc::new(table)));
            }
            Err(error) => tracing::error!(%error, "the proxy keeps its previous routes"),
        }
    }
}
