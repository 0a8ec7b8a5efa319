//! Gives the store to the watchers of updates that requests judge.

use super::ControlApi;
use skep_cluster::request_watch::RequestWatcher;
use skep_model::Timestamp;
use skep_model::id::NodeId;
use skep_model::request_watch::{RequestSample, RequestWatch, SampleQuery};
use skep_model::service::Service;
use std::collections::BTreeMap;

/// A node's answer to a [`SampleQuery`].
pub struct NodeSamples {
    pub node: NodeId,
    pub samples: Vec<RequestSample>,
    pub received_at: Timestamp,
}

impl ControlApi {
    /// See [`RequestWatcher::next_queries`].
    pub fn next_sample_queries(
        &self,
        watcher: &mut RequestWatcher,
        service: &Service,
    ) -> BTreeMap<NodeId, SampleQuery> {
        watcher.next_queries(&self.store_snapshot(), service)
    }

    /// Gives `watcher` the nodes' answers, and returns [its decision](RequestWatcher::decide).
    pub fn judge_requests(
        &self,
        watcher: &mut RequestWatcher,
        service: &Service,
        answers: &[NodeSamples],
        now: Timestamp,
    ) -> Option<RequestWatch> {
        let store = self.store_snapshot();
        for answer in answers {
            watcher.record(&store, service, &answer.node, &answer.samples, answer.received_at);
        }
        watcher.decide(&store, service, now)
    }
}
