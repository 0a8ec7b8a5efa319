//! State shared by all connections of the proxy.

use crate::access_log::writer::AccessLogs;
use crate::routing_table::RoutingTable;
use crate::service_load::HeldRequests;
use crate::task_use::TasksInUse;
use skep_model::https_routing::{ProxyRoutingTable, ProxyStatus};
use skep_recurring::KeyedLogLimiter;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub(crate) struct ProxyState {
    /// The current routing table. Do not keep a clone of it across an `await`, because the proxy reports a swarm task
    /// as in use for as long as any table that lists it exists.
    pub(crate) table: watch::Sender<Option<Arc<RoutingTable>>>,
    pub(crate) in_use: TasksInUse,
    pub(crate) held: HeldRequests,
    pub(crate) retired: CancellationToken,
    pub(crate) connections: TaskTracker,
    pub(crate) access_logs: Arc<AccessLogs>,
    untrusted_fronts: KeyedLogLimiter<&'static str>,
}

impl ProxyState {
    pub(crate) fn new(access_logs: Arc<AccessLogs>) -> Self {
        Self {
            table: watch::Sender::default(),
            in_use: TasksInUse::default(),
            held: HeldRequests::default(),
            retired: CancellationToken::new(),
            connections: TaskTracker::new(),
            access_logs,
            untrusted_fronts: KeyedLogLimiter::default(),
        }
    }

    pub(crate) fn routing_table(&self) -> Option<Arc<RoutingTable>> {
        self.table.borrow().clone()
    }

    /// Returns a status with the request counts, the load and the errors of each service.
    pub(crate) fn request_statistics(&self) -> ProxyStatus {
        let mut status = ProxyStatus::default();
        for (service, counters) in self.routing_table().iter().flat_map(|table| &table.counts) {
            status.requests.insert(service.clone(), counters.current_counts());
            status.outages.extend(counters.outages.current(service));
            let load = counters.load.current();
            status.load.extend((load.started > 0).then(|| (service.clone(), load)));
            let errors = counters.recent_errors();
            status.errors.extend((!errors.is_empty()).then(|| (service.clone(), errors)));
        }
        status
    }

    /// Logs that `address` has sent what only a trusted front may.
    pub(crate) fn warn_of_untrusted_front(&self, address: IpAddr, sent: &'static str) {
        if self.untrusted_fronts.record_failure(&sent, sent, Instant::now()).is_some() {
            let advice = "if it is your front, add it to swarm update --https-fronts";
            tracing::warn!(%address, "a client has sent {sent}: {advice}");
        }
    }

    pub(crate) fn replace_routing_table(&self, given: ProxyRoutingTable) {
        match RoutingTable::new(given, self.routing_table().as_deref(), &self.in_use, &self.access_logs) {
            Ok(table) => {
                self.table.send_replace(Some(Arc::new(table)));
            }
            Err(error) => tracing::error!(%error, "the proxy keeps its previous routes"),
        }
    }
}
