//! Starts updates that requests judge, and gives their watchers the store.

use super::ControlApi;
use skep_cluster::request_watch::{RequestWatcher, add_watch};
use skep_cluster::{edit, plan};
use skep_model::id::NodeId;
use skep_model::request_watch::{RequestSample, RequestWatch, SampleQuery};
use skep_model::service::{Service, ServiceSpec};
use skep_model::{Result, Timestamp};
use std::collections::BTreeMap;

/// A node's answer to a [`SampleQuery`].
pub struct NodeSamples {
    pub node: NodeId,
    pub samples: Vec<RequestSample>,
    pub received_at: Timestamp,
}

impl ControlApi {
    /// Updates a service, and lets the update fail if its new tasks fail more requests than the old ones.
    pub async fn update_service_and_watch_requests(&self, name: &str, version: u64, spec: ServiceSpec) -> Result<()> {
        self.commit_user_request(|store, now, _| {
            let id = self.seen_service(store, name)?.id.clone();
            let mut writes = edit::update_service(store, &id, version, spec.clone(), false, now)?;
            add_watch(store, &mut writes);
            plan::add_image_download(store, &mut writes);
            Ok(((), writes))
        })
        .await
    }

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
