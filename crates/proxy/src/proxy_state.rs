//! State shared by all connections of the proxy.

use crate::access_log::writer::AccessLogs;
use crate::budget::limits::Amounts;
use crate::budget::{AUDIT_INTERVAL, Budget};
use crate::fronts;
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
    pub(crate) budget: Arc<Budget>,
    untrusted_fronts: KeyedLogLimiter<&'static str>,
}

impl ProxyState {
    pub(crate) fn new(access_logs: Arc<AccessLogs>, limits: Amounts) -> Self {
        Self {
            table: watch::Sender::default(),
            in_use: TasksInUse::default(),
            held: HeldRequests::default(),
            retired: CancellationToken::new(),
            connections: TaskTracker::new(),
            access_logs,
            budget: Budget::new(limits),
            untrusted_fronts: KeyedLogLimiter::default(),
        }
    }

    /// Frees at intervals what no new request would make the proxy look at. Never returns.
    pub(crate) async fn keep_within_budget(self: Arc<Self>, release_memory: fn()) {
        loop {
            tokio::time::sleep(AUDIT_INTERVAL).await;
            if let Some(table) = self.routing_table() {
                table.close_stale_connections();
            }
            let was_tight = self.budget.is_tight();
            self.budget.audit();
            // Each thread has its own heap, and cannot use what another has freed.
            if was_tight {
                release_memory();
            }
        }
    }

    pub(crate) fn routing_table(&self) -> Option<Arc<RoutingTable>> {
        self.table.borrow().clone()
    }

    pub(crate) fn is_front(&self, address: IpAddr) -> bool {
        self.routing_table().is_some_and(|table| fronts::is_in_ranges(address, &table.fronts))
    }

    /// Returns a status with the request counts, the load and the errors of each service.
    pub(crate) fn request_statistics(&self) -> ProxyStatus {
        let mut status = ProxyStatus { notices: self.budget.notices.recent(), ..ProxyStatus::default() };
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
