//! Turns the nodes' cumulative figures into the current load of each service.

use crate::store::Store;
use skep_model::Timestamp;
use skep_model::autoscaling::{NodeLoad, SAMPLE_INTERVAL};
use skep_model::id::{NodeId, TaskId};
use skep_model::node::NodeState;
use skep_model::service::Service;
use skep_model::task::TaskState;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A node whose last report is older has an unknown load.
const REPORT_AGE_MAX: Duration = SAMPLE_INTERVAL.saturating_mul(4);
/// Rates over a shorter time would mostly be noise.
const RATE_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The load of one service, summed over all nodes.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub(super) struct ServiceLoad {
    pub(super) running_tasks: u64,
    /// The running tasks that `cpus` covers.
    pub(super) measured_tasks: u64,
    pub(super) cpus: f64,
    pub(super) concurrent_requests: f64,
    /// Whether a request has begun since the previous sample, is in flight or is held.
    pub(super) has_requests: bool,
    /// Whether every node that is up has reported.
    pub(super) is_complete: bool,
}

#[derive(Debug, Default)]
pub(super) struct NodeSamples(BTreeMap<NodeId, NodeRates>);

#[derive(Debug, Default)]
struct NodeRates {
    received_at: Timestamp,
    /// The report against which the next rates are computed.
    base: NodeLoad,
    has_rates: bool,
    cpus: BTreeMap<TaskId, f64>,
    concurrent_requests: BTreeMap<String, f64>,
    requested: BTreeSet<String>,
    awaited: BTreeSet<String>,
}

impl NodeSamples {
    pub(super) fn record(&mut self, node: NodeId, load: NodeLoad, now: Timestamp) {
        let rates = self.0.entry(node).or_default();
        rates.received_at = now;
        rates.awaited.clone_from(&load.awaited);
        let elapsed = load.at.duration_since(rates.base.at);
        if !rates.base.at.is_set() || load.at < rates.base.at {
            rates.has_rates = false;
            rates.base = load;
        } else if elapsed >= RATE_INTERVAL_MIN {
            rates.advance(load, elapsed);
        }
    }

    pub(super) fn forget_removed_nodes(&mut self, store: &Store) {
        self.0.retain(|node, _| store.node(node.as_str()).is_some());
    }

    pub(super) fn load_of_service(&self, store: &Store, service: &Service, now: Timestamp) -> ServiceLoad {
        let name = &service.spec.name;
        let current =
            |node: &NodeId| self.0.get(node).filter(|rates| now.duration_since(rates.received_at) <= REPORT_AGE_MAX);
        let mut load = ServiceLoad { is_complete: true, ..ServiceLoad::default() };
        for node in store.nodes().filter(|node| node.status.state != NodeState::Down) {
            let rates = current(&node.id);
            load.is_complete &= rates.is_some_and(|rates| rates.has_rates);
            let Some(rates) = rates else { continue };
            load.concurrent_requests += rates.concurrent_requests.get(name).unwrap_or(&0.0);
            load.has_requests |= rates.requested.contains(name) || rates.awaited.contains(name);
        }
        // A task that is still starting is left out, because starting takes CPU without serving anyone.
        let tasks = store.tasks_of_service(service.id.as_str());
        for task in tasks.filter(|task| task.is_active() && task.status.state == TaskState::Running) {
            load.running_tasks += 1;
            if let Some(cpus) = current(&task.node_id).and_then(|rates| rates.cpus.get(&task.id)) {
                load.measured_tasks += 1;
                load.cpus += cpus;
            }
        }
        load
    }
}

impl NodeRates {
    /// A sum that has fallen belongs to a restarted process, and counts as no load.
    fn advance(&mut self, load: NodeLoad, elapsed: Duration) {
        let seconds = elapsed.as_secs_f64();
        let cpus = |(task, total_ns): (&TaskId, &u64)| {
            let used_ns = total_ns.saturating_sub(*self.base.cpu_ns.get(task)?);
            Some((task.clone(), used_ns as f64 / 1e9 / seconds))
        };
        self.cpus = load.cpu_ns.iter().filter_map(cpus).collect();
        self.concurrent_requests.clear();
        self.requested.clear();
        for (service, requests) in &load.requests {
            let before = self.base.requests.get(service).copied().unwrap_or_default();
            let busy_us = requests.busy_us.saturating_sub(before.busy_us);
            self.concurrent_requests.insert(service.clone(), busy_us as f64 / 1e6 / seconds);
            if requests.open > 0 || (requests.started != before.started && requests.started > 0) {
                self.requested.insert(service.clone());
            }
        }
        self.has_rates = true;
        self.base = load;
    }
}
