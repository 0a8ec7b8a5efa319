//! The problems that the store shows.

use super::ControlApi;
use skep_cluster::alerts::{self, Alert, Observation};
use skep_model::Timestamp;
use skep_model::node::Node;
use std::sync::Arc;

impl ControlApi {
    /// See [`alerts::observe`].
    pub fn observe_problems(&self, now: Timestamp) -> Observation {
        alerts::observe(&self.store_snapshot(), now)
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
