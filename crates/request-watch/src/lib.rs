//! Collects the proxies' samples of requests during watched updates, and stores the verdicts. Runs on the leader. The
//! rules are in `skep_cluster::request_watch`.

use futures_util::future::join_all;
use skep_manager::ControlApi;
use skep_manager::control::{NodeSamples, RequestWatcher};
use skep_model::Timestamp;
use skep_model::id::{NodeId, ServiceId};
use skep_model::request_watch::{RequestWatch, SampleQuery};
use skep_model::service::Service;
use skep_node_client::NodeClient;
use skep_os::now;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

const LOOK_INTERVAL: Duration = Duration::from_millis(500);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often counts are stored that change no decision.
const COUNTS_INTERVAL: Duration = Duration::from_secs(3);

/// Runs until the future is dropped. It reacts to an update at once, because that is held until the first look.
pub async fn run(control: &ControlApi) {
    let mut changes = control.subscribe_to_changes();
    let mut running = BTreeMap::new();
    loop {
        let mut before = std::mem::take(&mut running);
        for service in control.services() {
            let Some(watch) = service.active_request_watch() else { continue };
            let update = WatchedUpdate { service: service.id.clone(), started_at: watch.update_started_at };
            let start = || AbortOnDropHandle::new(tokio::spawn(watch_update(control.clone(), update.clone())));
            let job = before.remove(&update).unwrap_or_else(start);
            running.insert(update, job);
        }
        drop(before);
        changes.next().await;
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct WatchedUpdate {
    service: ServiceId,
    started_at: Timestamp,
}

impl WatchedUpdate {
    /// Returns the service and its watch, until the update is over.
    fn read(&self, control: &ControlApi) -> Option<(Arc<Service>, RequestWatch)> {
        let service = control.service(self.service.as_str()).ok()?;
        let watch = service.active_request_watch().filter(|watch| watch.update_started_at == self.started_at)?.clone();
        Some((service, watch))
    }
}

async fn watch_update(control: ControlApi, update: WatchedUpdate) {
    let mut watcher = RequestWatcher::default();
    let mut stored_at = Instant::now();
    while let Some((service, _)) = update.read(&control) {
        let asked_at = now();
        let queries = control.next_sample_queries(&mut watcher, &service);
        let answers = join_all(queries.into_iter().map(|(node, query)| ask_node(&control, node, query))).await;
        let answers: Vec<NodeSamples> = answers.into_iter().flatten().collect();

        let Some((service, stored)) = update.read(&control) else { return };
        let Some(decided) = control.judge_requests(&mut watcher, &service, &answers, asked_at) else { return };
        let is_urgent =
            decided.holds_update != stored.holds_update || decided.verdict.outcome != stored.verdict.outcome;
        if is_urgent || (decided.began_at.is_set() && stored_at.elapsed() >= COUNTS_INTERVAL) {
            store_decision(&control, &service, &decided).await;
            stored_at = Instant::now();
        }
        sleep(LOOK_INTERVAL).await;
    }
}

async fn ask_node(control: &ControlApi, node: NodeId, query: SampleQuery) -> Option<NodeSamples> {
    let answer = timeout(RESPONSE_TIMEOUT, NodeClient::new(control, &node).request_samples(&query)).await;
    match answer {
        Ok(Ok(samples)) => return Some(NodeSamples { node, samples, received_at: now() }),
        Ok(Err(error)) => tracing::debug!(%error, "cannot read the requests of a node"),
        Err(_) => tracing::debug!(%node, "a node has not reported its requests in time"),
    }
    None
}

/// Stores nothing if the update has ended meanwhile. After a failure, the next look decides again.
async fn store_decision(control: &ControlApi, service: &Service, decided: &RequestWatch) {
    let note = |service: &mut Service| {
        if let Some(present) = service.active_request_watch()
            && present.update_started_at == decided.update_started_at
        {
            service.request_watch = Some(Box::new(RequestWatch { began_at: present.began_at, ..decided.clone() }));
        }
    };
    if let Err(error) = control.update_service_status(&service.id, &note).await {
        tracing::debug!(service = service.spec.name, %error, "cannot store the verdict of requests yet");
    }
}
