//! The problems that the store shows.

use super::ControlApi;
use skep_cluster::alerts::{self, Alert, Observation};
use skep_model::Timestamp;
use skep_model::alerts::RouteOutage;
use skep_model::id::NodeId;
use skep_model::node::Node;
use std::collections::BTreeMap;
use std::sync::Arc;

impl ControlApi {
    /// See [`alerts::observe`].
    pub fn observe_problems(&self, now: Timestamp) -> Observation {
        alerts::observe(&self.store_snapshot(), now)
    }

    /// See [`alerts::observe_outages`].
    pub fn observe_outages(
        &self,
        reports: &BTreeMap<NodeId, Option<Vec<RouteOutage>>>,
        now: Timestamp,
        found: &mut Observation,
    ) {
        alerts::observe_outages(&self.store_snapshot(), reports, now, found);
    }

    /// See [`alerts::explain`].
    pub fn explain_alert(&self, alert: &Alert, now: Timestamp) -> Alert {
        alerts::explain(&self.store_snapshot(), alert, now)
    }

    /// See [`alerts::node_subjects`].
    pub fn node_subjects(&self) -> Vec<(String, Arc<Node>)> {
        let store = self.store_snapshot();
        alerts::node_subjects(&store).into_iter().map(|(subject, node)| (subject, Arc::clone(node))).collect()
    }
}
