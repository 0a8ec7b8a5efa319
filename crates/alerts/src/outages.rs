//! Asks the nodes on which routes every request fails.

use futures_util::{StreamExt, stream};
use skep_manager::control::alerts::{Alert, AlertKind, Observation};
use skep_manager::{ControlApi, service_https_routes};
use skep_model::alerts::{ROUTE_OUTAGES_PATH, RouteOutage};
use skep_model::feature_level::FeatureLevel;
use skep_model::id::NodeId;
use skep_model::node::NodeState;
use skep_model::{Error, Result, Timestamp};
use skep_node_client::NodeClient;
use std::collections::BTreeMap;
use std::time::Duration;

/// Precedes the reason in the error of a node that has no proxy to ask.
pub const PROXY_IS_DOWN: &str = "the proxy is not running: ";
const PROXY_DOWN_DELAY: Duration = Duration::from_secs(30);
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
const NODES_AT_ONCE_MAX: usize = 16;

#[derive(Debug, Clone, Default)]
pub struct RouteOutages {
    /// The time to which the ages in the reports refer.
    asked_at: Timestamp,
    reports: BTreeMap<NodeId, Option<Vec<RouteOutage>>>,
    proxy_failures: BTreeMap<NodeId, String>,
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
        let mut outages = Self { asked_at, ..Self::default() };
        let mut responses = stream::iter(questions).buffer_unordered(NODES_AT_ONCE_MAX);
        while let Some((node, response)) = responses.next().await {
            if let Err(error) = &response
                && let Some((_, failure)) = error.message.split_once(PROXY_IS_DOWN)
            {
                outages.proxy_failures.insert(node.clone(), failure.to_owned());
                outages.reports.insert(node, Some(Vec::new()));
            } else {
                outages.reports.insert(node, response.ok());
            }
        }
        outages
    }

    pub fn observe(&self, control: &ControlApi, found: &mut Observation) {
        for (subject, node) in control.node_subjects() {
            if let Some(failure) = self.proxy_failures.get(&node.id) {
                let alert = Alert::new(
                    AlertKind::RouteFailing,
                    subject,
                    "cannot run its proxy",
                    failure.clone(),
                    "skep doctor".into(),
                );
                found.add(Alert { delay: PROXY_DOWN_DELAY, ..alert });
            } else if self.reports.get(&node.id).is_some_and(Option::is_none) {
                found.leave_undecided(AlertKind::RouteFailing, &subject);
            }
        }
        if !self.reports.is_empty() {
            control.observe_outages(&self.reports, self.asked_at, found);
        }
    }
}

/// A node that does not respond has its own alert.
async fn ask_node(control: ControlApi, node: NodeId) -> (NodeId, Result<Vec<RouteOutage>>) {
    let request = NodeClient::new(&control, &node).get(ROUTE_OUTAGES_PATH, &[]);
    let outages =
        tokio::time::timeout(NODE_TIMEOUT, request).await.unwrap_or_else(|_| Err(Error::unavailable("no response")));
    (node, outages)
}
