//! Collects the nodes' load for the autoscaler, and carries out its decisions. Runs on the leader while a service is
//! autoscaled, or a fork may have to sleep or wake.

use skep_manager::ControlApi;
use skep_manager::control::autoscaling::Autoscaler;
use skep_model::autoscaling::{NodeLoad, SAMPLE_INTERVAL};
use skep_model::id::NodeId;
use skep_model::node::NodeState;
use skep_node_client::NodeClient;
use skep_os::now;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

const REPORTS_QUEUED_MAX: usize = 256;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const DECISION_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Keeps a node that responds at once from occupying the leader.
const REQUEST_PAUSE: Duration = Duration::from_millis(10);

/// Runs until the future is dropped.
pub async fn run(control: &ControlApi) {
    let (sender, mut reports) = mpsc::channel(REPORTS_QUEUED_MAX);
    let mut pollers = BTreeMap::<NodeId, AbortOnDropHandle<()>>::new();
    let mut scaler = Autoscaler::default();
    let mut ticks = interval(DECISION_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            Some((node, load)) = reports.recv() => {
                let load: NodeLoad = load;
                let holds_requests = !load.awaited.is_empty();
                scaler.record_load(node, load, now());
                if !holds_requests {
                    continue;
                }
            }
            _ = ticks.tick() => {
                let nodes = control.nodes().into_iter().filter(|node| node.status.state != NodeState::Down);
                let nodes: BTreeSet<NodeId> = nodes.map(|node| node.id.clone()).collect();
                pollers.retain(|node, _| nodes.contains(node));
                for node in nodes {
                    let polling = poll_node(control.clone(), node.clone(), sender.clone());
                    pollers.entry(node).or_insert_with(|| AbortOnDropHandle::new(tokio::spawn(polling)));
                }
            }
        }
        scale(control, &mut scaler).await;
        if let Err(error) = control.sleep_and_wake_forks(&scaler).await {
            tracing::debug!(%error, "cannot stop or start forks yet");
        }
    }
}

async fn scale(control: &ControlApi, scaler: &mut Autoscaler) {
    let decisions = control.decide_on_replica_counts(scaler, now());
    if let Err(error) = control.scale_services(&decisions).await {
        return tracing::debug!(%error, "cannot store new replica counts yet");
    }
    for (id, decision) in decisions {
        if let Ok(service) = control.service(id.as_str()) {
            let name = &service.spec.name;
            tracing::info!("service {name} is scaled from {} to {}: {}", decision.from, decision.to, decision.reason);
        }
    }
}

/// Keeps a request open on `node`, which responds after [`SAMPLE_INTERVAL`], or as soon as it holds a client's request.
async fn poll_node(control: ControlApi, node: NodeId, reports: mpsc::Sender<(NodeId, NodeLoad)>) {
    let mut known = String::new();
    loop {
        let request = NodeClient::new(&control, &node).next_load(&known);
        match timeout(SAMPLE_INTERVAL + RESPONSE_TIMEOUT, request).await {
            Ok(Ok(load)) => {
                known = Vec::from_iter(load.awaited.iter().map(String::as_str)).join(",");
                if reports.send((node.clone(), load)).await.is_err() {
                    return;
                }
                sleep(REQUEST_PAUSE).await;
            }
            Ok(Err(error)) => {
                tracing::debug!(%error, "cannot read the load of a node");
                sleep(RETRY_PAUSE).await;
            }
            Err(_) => tracing::debug!(%node, "a node has not reported its load in time"),
        }
    }
}
