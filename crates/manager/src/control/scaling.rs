//! Gives the leader's autoscaler the store, and commits its decisions.

use super::ControlApi;
use skep_cluster::autoscaling::{Autoscaler, apply_decision};
use skep_model::autoscaling::ScalingDecision;
use skep_model::id::ServiceId;
use skep_model::{Result, Timestamp};

impl ControlApi {
    pub fn decide_on_replica_counts(
        &self,
        scaler: &mut Autoscaler,
        now: Timestamp,
    ) -> Vec<(ServiceId, ScalingDecision)> {
        scaler.decide(&self.store_snapshot(), now)
    }

    /// Stores the new replica counts, except those of services that have changed meanwhile.
    pub async fn scale_services(&self, decisions: &[(ServiceId, ScalingDecision)]) -> Result<()> {
        self.commit_user_request(|store, _, _| {
            Ok(((), decisions.iter().flat_map(|(id, decision)| apply_decision(store, id, decision)).collect()))
        })
        .await
    }
}
