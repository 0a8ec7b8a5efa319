//! Collects the samples of one update on the leader, and turns them into the service's stored watch.

use super::comparison::Request;
use super::disturbance::{awaits_proof, has_lost_node};
use super::{decision, watch_length};
use crate::plan::is_task_up_to_date;
use crate::store::Store;
use skep_model::Timestamp;
use skep_model::feature_level::FeatureLevel;
use skep_model::id::{NodeId, TaskId};
use skep_model::node::NodeState;
use skep_model::request_watch::{
    RequestOutcome, RequestSample, RequestVerdict, RequestWatch, SAMPLES_PER_PROXY_MAX, SampleQuery, printable_path,
};
use skep_model::service::{FailureAction, Service};
use skep_model::task::{Task, TaskState};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Older requests are forgotten. These are at least those of the last 40 s.
const REQUESTS_PER_NODE_MAX: usize = 2 * SAMPLES_PER_PROXY_MAX;

#[derive(Debug, Default)]
pub struct RequestWatcher {
    requests: Vec<Request>,
    /// The number of each node's last sample.
    last_numbers: BTreeMap<NodeId, u64>,
    /// The nodes that have not answered their last query.
    awaited: BTreeSet<NodeId>,
}

impl RequestWatcher {
    /// Returns a query for each node on which the service has or had a task.
    pub fn next_queries(&mut self, store: &Store, service: &Service) -> BTreeMap<NodeId, SampleQuery> {
        let mut queries = BTreeMap::new();
        let began_at = service.last_request_watch().map(|watch| watch.update_started_at).unwrap_or_default();
        for task in store.tasks_of_service(service.id.as_str()) {
            let Some(node) = store.node(task.node_id.as_str()) else { continue };
            let has_served = task.status.state == TaskState::Running || task.ended_at >= began_at;
            if has_served && node.status.state != NodeState::Down && !is_too_old(store, &node.id) {
                let after = self.last_numbers.get(&node.id).copied().unwrap_or(0);
                queries.insert(node.id.clone(), SampleQuery { service: service.spec.name.clone(), after });
            }
        }
        self.awaited = queries.keys().cloned().collect();
        queries
    }

    /// Takes in a node's answer, which arrived at the time `at`.
    pub fn record(
        &mut self,
        store: &Store,
        service: &Service,
        node: &NodeId,
        samples: &[RequestSample],
        at: Timestamp,
    ) {
        self.awaited.remove(node);
        // A node can blame only its own tasks.
        let own = store.tasks_of_service(service.id.as_str()).filter(|task| task.node_id == *node);
        let versions: BTreeMap<&TaskId, bool> =
            own.map(|task| (&task.id, is_task_up_to_date(store, service, task))).collect();
        let began_at = service.last_request_watch().map(|watch| watch.update_started_at).unwrap_or_default();
        for sample in samples.iter().take(SAMPLES_PER_PROXY_MAX) {
            self.last_numbers.insert(node.clone(), sample.number);
            // The tasks of an earlier release, such as one that was just rolled back, belong to neither version.
            let has_ended_earlier = store
                .task(sample.task.as_str())
                .is_some_and(|task| task.status.state.is_terminal() && task.ended_at < began_at);
            let Some(&is_new) = versions.get(&sample.task).filter(|_| !has_ended_earlier) else { continue };
            let at = Timestamp(at.0 - i64::from(sample.age_ms) * 1_000_000);
            if is_new && at < began_at {
                continue;
            }
            let failed_path = sample.failed_path.as_deref().map(printable_path);
            self.requests.push(Request { at, is_new, visitor: sample.visitor, url: sample.url, failed_path });
        }
        self.requests.sort_by_key(|request| request.at);
        let excess = self.requests.len().saturating_sub(REQUESTS_PER_NODE_MAX * self.last_numbers.len());
        self.requests.drain(..excess);
    }

    /// Returns the service's watch as it should be now, or `None` if it is over.
    pub fn decide(&self, store: &Store, service: &Service, now: Timestamp) -> Option<RequestWatch> {
        let stored = service.active_request_watch()?;
        let tasks: Vec<_> = store.tasks_of_service(service.id.as_str()).filter(|task| task.is_active()).collect();
        let has_served = |task: &Task| !task.status.state.is_terminal() || task.ended_at >= stored.update_started_at;
        if store.tasks_of_service(service.id.as_str()).any(|task| has_served(task) && is_too_old(store, &task.node_id))
        {
            return Some(RequestWatch { holds_update: false, verdict: RequestVerdict::default(), ..stored.clone() });
        }
        let judgement = decision::judge(&self.requests);
        let elapsed = if stored.began_at.is_set() { now.duration_since(stored.began_at) } else { Duration::ZERO };
        let length = watch_length(service).unwrap_or_default();
        let started_at = stored.update_started_at;
        let is_disturbed =
            !stored.is_stop_first && awaits_proof(&self.requests, started_at, has_lost_node(store, started_at));
        let needs_more = judgement.needs_more(&self.requests, elapsed, length, now)
            || (is_disturbed && judgement.may_await_proof(elapsed, length));
        // A node's silence, as after a change of leader, does not mean that it has no traffic.
        let is_incomplete = !self.awaited.is_empty();
        let has_old_task = tasks.iter().any(|task| !is_task_up_to_date(store, service, task));
        let mut holds_update =
            (needs_more || (is_incomplete && stored.holds_update)) && (has_old_task || stored.is_stop_first);

        let continues = service.spec.update.as_ref().is_some_and(|it| it.failure_action == FailureAction::Continue);
        let mut verdict = judgement.verdict;
        match verdict.outcome {
            RequestOutcome::Worse | RequestOutcome::WorseThanBefore if stored.is_stop_first => {
                verdict.outcome = RequestOutcome::WorseButKept;
            }
            RequestOutcome::Worse if continues => verdict.outcome = RequestOutcome::WorseButKept,
            RequestOutcome::Worse => {}
            // The requests that led to the stored verdict may be out of reach, or forgotten.
            _ if stored.verdict.outcome == RequestOutcome::WorseButKept => verdict.clone_from(&stored.verdict),
            RequestOutcome::TooFew if is_incomplete || stored.verdict.outcome == RequestOutcome::NotWorse => {
                verdict.clone_from(&stored.verdict);
            }
            _ => {}
        }
        holds_update &= verdict.outcome != RequestOutcome::WorseButKept;
        Some(RequestWatch { holds_update, verdict, ..stored.clone() })
    }
}

fn is_too_old(store: &Store, node: &NodeId) -> bool {
    store.node(node.as_str()).is_some_and(|node| node.feature_level() < Some(FeatureLevel::REQUEST_SAMPLES))
}
