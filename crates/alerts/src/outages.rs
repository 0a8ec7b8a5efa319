//! Asks the nodes on which routes every request fails.

use futures_util::{StreamExt, stream};
use skep_manager::control::alerts::Observation;
use skep_manager::{ControlApi, service_https_routes};
use skep_model::Timestamp;
use skep_model::alerts::{ROUTE_OUTAGES_PATH, RouteOutage};
use skep_model::feature_level::FeatureLevel;
use skep_model::id::NodeId;
use skep_model::node::NodeState;
use skep_node_client::NodeClient;
use std::collections::BTreeMap;
use std::time::Duration;

const NODE_TIMEOUT: Duration = Duration::from_secs(5);
const NODES_AT_ONCE_MAX: usize = 16;

#[derive(Debug, Clone, Default)]
pub struct RouteOutages {
    /// The time to which the ages in the reports refer.
    asked_at: Timestamp,
    reports: BTreeMap<NodeId, Option<Vec<RouteOutage>>>,
}

impl RouteOutages {
    pub async fn collect(control: &ControlApi) -> Self {
        let asked_at = skep_os::now();
        let has_routes = control.services().iter().any(|service| !service_https_routes(service).is_empty());
        let mut questions = Vec::new();
        for node in control.nodes() {
            let reports =
                node.status.state != NodeState::Down && node.feature_level() >= Some(FeatureLevel::ALERT_ROUTING);
            if has_routes && reports && control.is_ingress_node(&node) {
                questions.push(Box::pin(ask_node(control.clone(), node.id.clone())));
            }
        }
        Self { asked_at, reports: stream::iter(questions).buffer_unordered(NODES_AT_ONCE_MAX).collect().await }
    }

    pub(crate) fn observe(&self, control: &ControlApi, found: &mut Observation) {
        if !self.reports.is_empty() {
            control.observe_outages(&self.reports, self.asked_at, found);
        }
    }
}

/// A node that does not respond has its own alert.
async fn ask_node(control: ControlApi, node: NodeId) -> (NodeId, Option<Vec<RouteOutage>>) {
    let request = NodeClient::new(&control, &node).get(ROUTE_OUTAGES_PATH, &[]);
    let outages = tokio::time::timeout(NODE_TIMEOUT, request).await.ok().and_then(Result::ok);
    (node, outages)
}
